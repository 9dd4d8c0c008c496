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
        """Inspect the exception that an operation raises, and let it propagate to the task."""
        if error is None:
            return
        if isinstance(error, RaftqError) and not self._is_repeated_by_every_replay(error):
            # If the task handled this error, such as a limit, a replay could take another path.
            self._state.mark_fatal_or_warn(error)
        if self._state.is_ending:
            self._prepare_for_unwinding()

    def _prepare_for_unwinding(self) -> None:
        """Prepare for `Suspended` or a fatal error to unwind the task's function or a subtask."""
        subtask = self._current_subtask()
        if subtask is None:
            # This flag makes the worker warn if the task's function swallows the error.
            self._state.was_suspended_raised_in_function = True
        else:
            # The subtask may never be awaited now, and asyncio would then log the error.
            subtask.add_done_callback(_silence_never_retrieved_log)

    def _current_subtask(self) -> asyncio.Task[Any] | None:
        """Return the subtask that is running, or None in the task's function or in a thread."""
        asyncio_task = asyncio.current_task() if running_loop() else None
        is_task_function = asyncio_task is self._attempt.function_thread_or_task
        return None if is_task_function else asyncio_task

    def _is_repeated_by_every_replay(self, error: RaftqError) -> bool:
        """Return whether every replay repeats an error, so that an `except` block may act on it."""
        return (
            isinstance(error, WaitTimeout | TaskFailed | InvalidArguments)
            or self._is_from_malformed_signal(error)
            or self._is_step_failure(error)
        )

    def _is_from_malformed_signal(self, error: RaftqError) -> bool:
        """Return whether a wait has raised this error because it could not decode its signal."""
        return error in self._signals.errors_by_wait_name.values()

    def _is_step_failure(self, error: RaftqError) -> bool:
        """Return whether a step or a spawn of this run has failed with this exception object."""
        # This also matches a step that has failed with an error of raftq itself. `Performer` has
        # already marked that error as fatal, so it needs no second report.
        return any(failure.error is error for failure in reversed(self._failures.received))


def _silence_never_retrieved_log(subtask: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging that nothing has retrieved the exception of a subtask."""
    if not subtask.cancelled():
        subtask.exception()
