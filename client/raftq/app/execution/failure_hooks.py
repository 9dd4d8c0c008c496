"""Calls the `failed` hooks once the cluster has recorded a failure."""

import logging
from collections.abc import Sequence
from uuid import UUID

from raftq.app.execution.context_variables import isolated_context
from raftq.app.execution.run import Run
from raftq.app.hooks import Failure, Hook
from raftq.protocol.commands import FailItem

_log = logging.getLogger(__name__)


def call_failed_hooks(hooks: Sequence[Hook], run: Run, item: FailItem, is_last: bool) -> None:
    """Call the hooks in order. An exception from one of them is only logged."""
    task_id, name = UUID(bytes=run.task_id), run.name or ""
    failure = Failure(task_id, name, run.queue, run.attempt, item.error, item.is_crash, is_last)
    variables = isolated_context()
    for hook in hooks:
        try:
            variables.run(hook.failed, failure)
        except Exception:
            _log.exception("hook_failed", extra={"task_id": str(task_id), "task_name": name})
