"""Separates raftq's own errors from the outcomes of operations, where they reach the task's code.

A handler may act on an *outcome*, because every replay repeats it: the exception of a step's
function, a child's invalid arguments or taken unique key, a timeout, a failed child or a malformed
signal. Any other error, such as a limit, does not show whether the step has had its effect.
"""

import asyncio
from typing import Any, Final

from raftq.app.durable.failures.received import Failures
from raftq.app.durable.operations.signal_values import SignalValues
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidArguments, TaskFailed, WaitTimeout
from raftq.common.asyncio_internals import running_loop
from raftq.protocol.errors import RaftqError


class Boundary:
    """A context manager around each call that the task makes of an operation."""

    def __init__(
        self, attempt: DurableAttempt, state: RunState, failures: Failures, signals: SignalValues
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._failures: Final = failures
        self._signals: Final = signals

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        """Report an error of raftq's own, such as a limit, before the task can catch it."""
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_outcome(error):
            self._state.mark_fatal_or_warn(error)
        if self._state.is_ending:  # The error, usually `Suspended`, is unwinding the task's code.
            self._on_unwinding()

    def _on_unwinding(self) -> None:
        """Prepare for an exception that unwinds the task's function, or one of its branches."""
        task = asyncio.current_task() if running_loop() else None
        if task is None or task is self._attempt.function_thread_or_task:
            self._state.was_suspended_raised_in_function = (
                True  # The worker warns if the function swallows it.
            )
        else:  # Nothing may await this branch any more, which asyncio would log as an error.
            task.add_done_callback(_retrieve_exception)

    def _is_outcome(self, error: RaftqError) -> bool:
        """Return whether an error is an operation's outcome, on which a handler may act.

        Every failure of a step counts. If raftq itself has caused one, `Performer` has already
        reported that.
        """
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or error in self._signals.errors_by_wait_name.values()
            or any(failure.error is error for failure in reversed(self._failures.received))
        )


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging that nothing has retrieved the exception of a task."""
    if not task.cancelled():
        task.exception()
