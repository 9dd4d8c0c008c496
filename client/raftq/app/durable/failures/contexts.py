"""Keeps the `__context__` with which an exception left an asyncio task.

If the coroutine that awaits the task is handling another exception, Python overwrites that
attribute. It would then no longer show in which handler the exception was raised.
"""

import asyncio
from contextvars import Context
from functools import partial
from types import FrameType
from typing import Any, Final, NamedTuple

from raftq.app.durable.failures.exceptions.interpreter_internals import calling_frames
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors.frozen import set_context


class SavedException(NamedTuple):
    """An exception that has ended an asyncio task, or the cancellation of an operation."""

    error: BaseException
    original_context: BaseException | None
    """Its `__context__` when it ended the asyncio task. It is None for a cancelled operation."""
    waiting_frames: list[FrameType]
    """The frames that were waiting for it. A TaskGroup or a timeout raises another one in them."""


class ExceptionContexts:
    """Collects the exceptions that end a run's asyncio tasks, with their original `__context__`."""

    def __init__(self) -> None:
        self._watched_tasks: Final[set[asyncio.Task[Any]]] = set()
        self.saved_exceptions: Final[list[SavedException]] = []
        """Those of the whole run, in order. A handler may have caught them instead of a failure."""

    def save_cancellation(self, error: BaseException) -> None:
        """Save the cancellation of an operation, with the frames that are awaiting it."""
        saved = SavedException(error, original_context=None, waiting_frames=calling_frames())
        self.saved_exceptions.append(saved)

    def save_exception_when_done(self, task: asyncio.Task[Any]) -> None:
        """Arrange to save the exception of an asyncio task, if it ends with one."""
        if task in self._watched_tasks:
            return
        self._watched_tasks.add(task)
        # The new callback must precede the one that wakes a coroutine which awaits `task`, and so
        # may overwrite `__context__`. asyncio only appends, so remove and re-add the others.
        other_callbacks = asyncio_internals.done_callbacks(task)
        save_exception = partial(self._save_exception_if_any, asyncio_internals.group_parent(task))
        for callback, _ in other_callbacks:
            task.remove_done_callback(callback)
        task.add_done_callback(save_exception, context=Context())
        for callback, context_variables in other_callbacks:
            task.add_done_callback(callback, context=context_variables)

    def _save_exception_if_any(
        self, group_parent: asyncio.Task[Any] | None, task: asyncio.Task[Any]
    ) -> None:
        """Save the exception of a finished asyncio task, before Python overwrites its context.

        `group_parent` is the asyncio task that is in the `async with` block of its TaskGroup, if
        any. That receives an ExceptionGroup instead, so its frames are kept to link the two later.
        """
        if (error := asyncio_internals.peek_exception(task)) is not None:
            frames = () if group_parent is None else asyncio_internals.waiting_frames(group_parent)
            self.saved_exceptions.append(SavedException(error, error.__context__, list(frames)))

    def restore(self) -> None:
        """Undo Python's overwriting of `__context__` in exceptions that have left asyncio tasks.

        An exception that has passed through several of them gets the earliest context that it had.
        """
        for saved in reversed(self.saved_exceptions):  # The earliest entry is applied last.
            # If it had no context, then nothing was overwritten, so it keeps its current one.
            set_context(saved.error, saved.original_context or saved.error.__context__)

    def clear(self) -> None:
        self._watched_tasks.clear()
        self.saved_exceptions.clear()
