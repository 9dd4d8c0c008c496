"""Requeues the tasks that need newer nodes, which uses up none of their attempts.

Such a task is leased again every few seconds. Running it each time would repeat whatever it does
before it needs the feature, so it is requeued at once until its lease shows an upgrade. A lease
does not show every upgrade, such as that of another group, so the task also runs at long intervals.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from raftq.app.durable.run.stops import UPGRADE_POLL_SECONDS, stop_for_upgrade
from raftq.app.execution.outcomes import RequeueTask, RunStopped
from raftq.app.execution.run import Run
from raftq.client.arguments.times import milliseconds
from raftq.protocol.commands import RequeueItem
from raftq.protocol.error_texts import ErrorReason, reason_in
from raftq.protocol.replies import SettledTask

_log: Final = logging.getLogger(__name__)
RERUN_SECONDS: Final = 300.0
TASKS_MAX: Final = 100_000


class UpgradeWaits:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.tasks: Final = OrderedDict[tuple[bytes, bool], float]()
        """When each task runs again, by its id and whether its lease was from upgraded nodes."""

    def is_waiting(self, run: Run) -> bool:
        while self.tasks and next(iter(self.tasks.values())) <= self._clock():
            self.tasks.popitem(last=False)
        return (run.task_id, run._keeps_feeds) in self.tasks

    def check(self, run: Run) -> None:
        """Raise RequeueTask if a task would only find again that the nodes are too old."""
        if self.is_waiting(run):
            raise RequeueTask("it needs newer nodes", UPGRADE_POLL_SECONDS, is_known=True)

    def after_error(self, run: Run, error: BaseException) -> RequeueItem | None:
        """Return the outcome of a handler that has raised, if it needs newer nodes."""
        is_stopped = isinstance(error, RunStopped) and error.waits_for_upgrade
        return self._wait(run, str(error)) if is_stopped or stop_for_upgrade(error) else None

    def after_rejection(self, run: Run, reply: SettledTask) -> RequeueItem | None:
        """Return what replaces a rejected outcome, if that needs newer nodes."""
        code, message = reply.error_code, reply.error_message
        is_too_new = ErrorReason.NEEDS_UPGRADE in (code, reason_in(code, message))
        return self._wait(run, message) if is_too_new else None

    def _wait(self, run: Run, reason: str) -> RequeueItem:
        advice = f"the task waits for newer nodes: {run.secrets.text(reason)}"
        _log.warning("nodes_too_old", extra={**run._log_fields, "advice": advice})
        if len(self.tasks) < TASKS_MAX:
            self.tasks[run.task_id, run._keeps_feeds] = self._clock() + RERUN_SECONDS
        return RequeueItem(run.token, milliseconds(UPGRADE_POLL_SECONDS))
