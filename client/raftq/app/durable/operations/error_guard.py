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


class OperationErrorGuard:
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
        if isinstance(error, RaftqError) and not self._may_task_handle(error):
            self._state.mark_fatal_or_warn(error)
        if self._state.is_ending:  # The error, usually `Suspended`, is unwinding the task's code.
            self._prepare_for_unwinding()

    def _prepare_for_unwinding(self) -> None:
        """Prepare for an exception that ends the run to leave the task's function or a subtask."""
        subtask = self._current_subtask()
        if subtask is None:
            # The worker warns if the task's function then swallows the exception.
            self._state.was_suspended_raised_in_function = True
        else:
            # The subtask may never be awaited now, and asyncio would then log its exception.
            subtask.add_done_callback(_retrieve_exception)

    def _current_subtask(self) -> asyncio.Task[Any] | None:
        """Return the running asyncio task, unless there is none or it is the task's function."""
        asyncio_task = asyncio.current_task() if running_loop() else None
        return None if asyncio_task is self._attempt.function_thread_or_task else asyncio_task

    def _may_task_handle(self, error: RaftqError) -> bool:
        """Return whether an `except` block may act on an error, because every replay repeats it."""
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or self._is_from_malformed_signal(error)
            or self._is_step_failure(error)
        )

    def _is_from_malformed_signal(self, error: RaftqError) -> bool:
        """Return whether a wait has raised this error because it could not decode its signal."""
        return error in self._signals.errors_by_wait_name.values()

    def _is_step_failure(self, error: RaftqError) -> bool:
        """Return whether a step or a spawn of this run has failed with this very exception.

        That includes failures that raftq has caused. Those were reported when the step ended, and
        need no second report.
        """
        return any(failure.error is error for failure in reversed(self._failures.received))


def _retrieve_exception(subtask: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging that nothing has retrieved the exception of a subtask."""
    if not subtask.cancelled():
        subtask.exception()
