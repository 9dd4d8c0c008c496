"""Spreads synchronous code over several event-loop iterations.

A job runs in its own greenlet. When it calls `pause`, control returns to the event loop until the
job is resumed. Nothing runs concurrently.
"""

from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeVar

from greenlet import getcurrent, greenlet

Result = TypeVar("Result")


class PausableJob(Generic[Result]):
    """Runs one pausable function at a time."""

    def __init__(self) -> None:
        self._stack: _Stack | None = None
        """The greenlet is reused, because creating one costs forty times a small log entry."""
        self._do: Callable[[], Result] | None = None
        self._results: list[Result] = []
        self.is_idle = True
        """Whether no function is partly executed."""

    def resume(self, do: Callable[[], Result]) -> bool:
        """Resume the paused function, or else start `do`. Return whether it has finished.

        An exception from the function propagates and finishes it.
        """
        if self._stack is None:
            self._stack = _Stack(_serve)
            self._stack.switch()  # It runs until it waits for its first function.
        if self.is_idle:
            self._do, self.is_idle = do, False
        self._stack.parent = getcurrent()  # The caller may itself be a pausable job.
        try:
            results: list[Result] | None = self._stack.switch(self._do)
        except BaseException:
            self.abandon()
            raise
        if results is None:
            return False
        self._do, self.is_idle = None, True
        self._results = results
        return True

    def take(self) -> Result:
        """Return the result of the function that just finished."""
        return self._results.pop()

    def abandon(self) -> None:
        """Abandon the paused function."""
        self._do = self._stack = None
        self.is_idle = True


class _Stack(greenlet):
    """Distinguishes our greenlets from those of other libraries."""


def _serve() -> NoReturn:
    """Run one function after another, keeping no reference to them or their callers.

    The first one is not an argument, because a greenlet keeps its arguments until it ends.
    """
    results: list[object] = []
    while True:
        do: Callable[[], object] = _switch_back(results)
        results = [do()]  # `take` empties this list.
        del do


def _switch_back(results: list[object] | None) -> Any:
    """Switch to the caller of `resume`, with the result or with None for a pause."""
    parent = getcurrent().parent
    assert parent is not None, "the event loop has no stack"
    return parent.switch(results)


def pause() -> None:
    """Yield to the event loop, if the caller runs inside a `PausableJob`."""
    if isinstance(getcurrent(), _Stack):
        _switch_back(None)
