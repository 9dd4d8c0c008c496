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


class Thrown(NamedTuple):
    """An exception that has left an asyncio task, or the cancellation of an operation."""

    error: BaseException
    context: BaseException | None
    """Its `__context__` when it left the task. It is None for a cancelled operation."""
    waiting_frames: list[FrameType]
    """The frames that a TaskGroup or a timeout may reach with another exception in its place."""


class ExceptionContexts:
    """Collects the exceptions that end a run's asyncio tasks, with their original `__context__`."""

    def __init__(self) -> None:
        self._watched: Final[set[asyncio.Task[Any]]] = set()
        self.thrown: Final[list[Thrown]] = []
        """Those of the whole run, in order. A handler may have caught them instead of a failure."""

    def add_cancellation(self, error: BaseException) -> None:
        """Add the cancellation of an operation, with the frames that are awaiting the operation."""
        self.thrown.append(Thrown(error, None, calling_frames()))

    def save_exception_when_done(self, task: asyncio.Task[Any]) -> None:
        """Add the exception of an asyncio task to `thrown`, if it ends with one."""
        if task in self._watched:
            return
        self._watched.add(task)
        # The new callback must precede the one that wakes a coroutine which awaits the task, and
        # so may overwrite `__context__`. asyncio only appends, so remove and re-add the others.
        earlier = asyncio_internals.done_callbacks(task)
        on_done = partial(self._on_task_done, asyncio_internals.group_parent(task))
        for callback, _ in earlier:
            task.remove_done_callback(callback)
        task.add_done_callback(on_done, context=Context())
        for callback, context in earlier:
            task.add_done_callback(callback, context=context)

    def _on_task_done(
        self, group_parent: asyncio.Task[Any] | None, task: asyncio.Task[Any]
    ) -> None:
        """Add a finished task's exception to `thrown`, before Python overwrites its context.

        `group_parent` is the task that runs its TaskGroup, if any. That task receives an
        ExceptionGroup instead of this exception, so its frames are kept to link the two later.
        """
        if (error := asyncio_internals.peek_exception(task)) is not None:
            frames = () if group_parent is None else asyncio_internals.waiting_frames(group_parent)
            self.thrown.append(Thrown(error, error.__context__, list(frames)))

    def restore(self) -> None:
        """Undo Python's overwriting of `__context__` in exceptions that have left asyncio tasks.

        An exception that has passed through several tasks gets the earliest context that it had.
        """
        for error, context, _ in reversed(self.thrown):  # The earliest entry is applied last.
            set_context(error, context or error.__context__)

    def clear(self) -> None:
        self._watched.clear()
        self.thrown.clear()
