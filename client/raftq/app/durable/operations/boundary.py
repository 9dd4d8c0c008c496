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
        """Note an error of raftq's own, and whether the error is unwinding a run that has ended."""
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_outcome(error):
            self._state.on_raftq_error(error)
        if self._state.has_ended:
            self._on_unwinding()

    def _on_unwinding(self) -> None:
        """Handle an exception, usually `Suspended`, that is raised after the run has ended.

        In the task's function, note it, so that the worker can warn if the function swallows it.
        Another asyncio task may never be awaited now, which asyncio would log as an error.
        """
        task = asyncio.current_task() if running_loop() else None
        if task is None or task is self._attempt.caller:
            self._state.has_unwound_caller = True
        else:
            task.add_done_callback(_retrieve_exception)

    def _is_outcome(self, error: RaftqError) -> bool:
        """Return whether every replay raises this error too, so that a handler may act on it.

        A step's failure may be raftq's own error, but `Performer` has then noted that.
        """
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or error in self._signals.errors.values()
            or any(failure.error is error for failure in reversed(self._failures.received))
        )


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging that nothing has retrieved the exception of a task."""
    if not task.cancelled():
        task.exception()
