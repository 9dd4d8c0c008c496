"""Separates raftq's own errors from the outcomes of operations, on their way to the task's code.

A handler may act on an *outcome*, because every replay repeats it: the exception of a step's
function, a child's invalid arguments or taken unique key, a timeout, a failed child or a malformed
signal. Any other error, such as a limit, does not show whether the step has had its effect.
"""

import asyncio

from msgspec import Struct

from raftq.app.durable.journal import StepJournal
from raftq.app.durable.state import Milestone
from raftq.app.errors import InvalidArguments, TaskFailed, WaitTimeout
from raftq.protocol.errors import RaftqError


class Boundary(Struct):
    """Surrounds each call of an operation."""

    _journal: StepJournal

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_outcome(error):
            self._journal.state.reject(error)
        if self._journal.state.has_ended:
            task = asyncio.current_task() if asyncio._get_running_loop() else None
            if task is None or task is self._journal.attempt.caller:
                self._journal.state.reach(Milestone.CALLER_UNWOUND)
            else:  # Otherwise asyncio logs that nothing has retrieved the exception.
                task.add_done_callback(lambda task: task.cancelled() or task.exception())

    def _is_outcome(self, error: RaftqError) -> bool:
        """`rules` has already reported the failures that did not come from a step's function."""
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or self._journal.signals.has_raised(error)
            or any(failure.error is error for failure in reversed(self._journal.failures.received))
        )
