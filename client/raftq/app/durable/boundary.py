"""Separates raftq's own errors from the outcomes of operations, on their way to the task's code.

A handler may act on an *outcome*, because every replay repeats it: the exception of a step's
function, a taken unique key, a timeout, a failed child or a malformed signal. Any other error, such
as a limit or a value that cannot be stored, does not show whether the step has had its effect.
"""

from raftq.app.durable.journal import StepJournal
from raftq.app.errors import TaskFailed, WaitTimeout
from raftq.protocol.errors import RaftqError


class Boundary:
    """Surrounds each call of an operation."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_outcome(error):
            self._journal.state.reject(error)
        if self._journal.state.has_ended:
            self._journal.unwinding.note_raise()

    def _is_outcome(self, error: RaftqError) -> bool:
        """`rules` has already reported the failures that did not come from a step's function."""
        return (
            isinstance(error, WaitTimeout | TaskFailed)
            or self._journal.signals.has_raised(error)
            or any(failure.error is error for failure in reversed(self._journal.failures.received))
        )
