"""Chooses how to end the lease of an attempt, and acts on the cluster's reply."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final
from uuid import UUID

from raftq.app.errors import InvalidStep
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.outcomes import RequeueTask, RunStopped
from raftq.app.execution.run import Run, failure
from raftq.app.hooks import Failure, Hook
from raftq.app.jobs.thread_contexts import isolated_context
from raftq.client.arguments.times import milliseconds
from raftq.client.consuming.leases import Settlement
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, AgainItem, FailItem, RequeueItem, SuspendItem
from raftq.protocol.errors import (
    LeaseLost,
    OutcomeUnknown,
    PayloadTooLarge,
    TaskCancelled,
)
from raftq.protocol.replies import SettledTask
from raftq.protocol.steps import REPAIR_SIGNAL

_log = logging.getLogger(__name__)
_LEASE_CODES: Final = frozenset({LeaseLost.code, TaskCancelled.code})
"""Rejections that concern the lease itself rather than the outcome."""


def outcome_of(run: Run, error: BaseException) -> Settlement:
    """Return the outcome for a handler that raised: a suspension, a requeue or a failure."""
    if isinstance(error, RunStopped) and error.suspension is not None:
        return error.suspension
    if not isinstance(error, RequeueTask):
        return failure(run, error)
    if not error.is_known:
        _log.warning("run_given_back", extra={**run._log_fields, "reason": str(error)})
    return RequeueItem(run.token, milliseconds(error.delay_seconds))


def outcome_after_feed(run: Run, outcome: Settlement) -> Settlement:
    """Fail an attempt whose feed items the cluster has rejected, so that they are emitted again."""
    error = None if run._feed is None else run._feed.error
    if error is None or isinstance(error, LeaseLost) or isinstance(outcome, FailItem | RequeueItem):
        return outcome
    return failure(run, error)


def failure_for_rejection(item: Settlement, reply: SettledTask) -> FailItem | None:
    """Return the failure to record if the cluster has rejected an outcome, and otherwise None.

    When the cluster rejects follow-ups or a wait, it changes nothing and the lease is still held.
    Nothing is recorded if the lease has ended, or if a wait or `run.again` may have succeeded.
    """
    code = reply.error_code
    if not code or code in _LEASE_CODES:
        return None
    if isinstance(item, AckItem) and item.follow_ups:
        return FailItem(item.token, f"{code}: the cluster rejected a follow-up of this attempt")
    if isinstance(item, AgainItem) and code != OutcomeUnknown.code:
        error = InvalidStep(f"the cluster rejected run.again: {reply.error_message or code}")
        is_final = code == PayloadTooLarge.code
        return FailItem(item.token, RemoteError.of(error).text, is_final=is_final)
    if isinstance(item, SuspendItem) and code != OutcomeUnknown.code:
        # A retry would only be rejected again.
        return FailItem(item.token, RemoteError.of(rejected_wait(item, reply)).text, is_final=True)
    return None


def rejected_wait(item: SuspendItem, reply: SettledTask) -> InvalidStep:
    """Return the error of a task whose wait the cluster has rejected."""
    code = reply.error_code
    reason = reply.error_message or (
        f"the cluster rejected it ({code}). A task is limited to {limits.STEPS_MAX} steps with "
        f"{limits.STEP_BYTES_MAX} bytes in all, and a wait to {limits.STEP_CHILDREN_MAX} tasks"
    )
    return InvalidStep(f"the task cannot wait at step {item.name!r}: {reason}")


def log_unread_signals(run: Run, reply: SettledTask) -> None:
    """Warn about the signals that were discarded when a task succeeded."""
    if names := [name for name in reply.unread_signals if name != REPAIR_SIGNAL]:
        fields = {
            "signals": ", ".join(dict.fromkeys(names)),
            "count": len(names),
            "advice": "the task finished without waiting for these signals, so they are lost",
        }
        _log.warning("signals_unread", extra={**run._log_fields, **fields})


def call_failed_hooks(
    hooks: Sequence[Hook],
    run: Run,
    item: FailItem,
    is_last: bool,
    complete: Callable[[Coroutine[Any, Any, object]], object],
) -> None:
    """Call the hooks in order once a failure is recorded. Their exceptions are only logged.

    `complete` runs the coroutine of an async hook, and blocks until it has finished.
    """
    task_id, name = UUID(bytes=run.task_id), run.name or ""
    failure = Failure(task_id, name, run.queue, run.attempt, item.error, item.is_crash, is_last)
    variables = isolated_context()
    for hook in hooks:
        try:
            if inspect.isawaitable(result := variables.run(hook.failed, failure)):
                variables.run(complete, _awaited(result))
        except Exception, asyncio.CancelledError:
            _log.exception("hook_failed", extra={"task_id": str(task_id), "task_name": name})


async def _awaited(result: Awaitable[object]) -> object:
    return await result
