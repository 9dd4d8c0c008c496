"""Ends the function of a stopped run, whose exception may have reached only a background task."""

import asyncio
from typing import Any, Final

from raftq.app.durable import stalls
from raftq.app.durable.attempt import Attempt
from raftq.app.errors import Suspended

_ADVICE: Final = (
    "a background task has stopped the run while the function was awaiting something else, so the "
    "function was cancelled; await that task itself, and move I/O into steps"
)


class Unwinding:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt: Final = attempt
        self._timer: asyncio.TimerHandle | None = None
        self._cancelled: asyncio.Task[Any] | None = None
        self._is_finished = False
        self.has_reached_caller = False
        """Whether an operation has raised outside of the function's other asyncio tasks."""

    def note_raise(self) -> None:
        """Call this when an operation raises because the run has ended."""
        loop, root = asyncio._get_running_loop(), self._attempt.caller
        if loop is None or (task := asyncio.current_task()) is None or task is root:
            self.has_reached_caller = True
            return
        # Otherwise asyncio logs that nothing has retrieved the exception.
        task.add_done_callback(lambda task: task.cancelled() or task.exception())
        is_same_loop = isinstance(root, asyncio.Task) and root.get_loop() is loop
        if not (self._timer or self._is_finished) and is_same_loop:
            self._timer = loop.call_later(
                stalls.OVERDUE_SECONDS, self._cancel, self._attempt.caller
            )

    def _cancel(self, root: Any) -> None:
        """The function may be waiting for an `asyncio.Event` that its listener will never set."""
        if not self.has_reached_caller:
            self._attempt.warn("function_not_unwound", advice=_ADVICE)
            self._cancelled = root
            root.cancel()

    def finish(self, error: BaseException | None) -> BaseException | None:
        """Return the function's exception, with `Suspended` in place of that cancellation."""
        self._is_finished = True
        if self._timer is not None:
            self._timer.cancel()
        is_only_cause = self._cancelled is not None and not self._cancelled.uncancel()
        return Suspended() if is_only_cause and not self._attempt.is_interrupted else error
