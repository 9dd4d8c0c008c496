"""Keeps the `__context__` with which an exception left an asyncio task.

If the coroutine that awaits the task is handling another exception, Python overwrites that
attribute. It would then no longer show in which handler the exception was raised.
"""

import asyncio
import contextvars
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, Final, NamedTuple

from raftq.app.durable.failures.exceptions.interpreter_internals import calling_frames
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors.frozen import set_context


class SavedException(NamedTuple):
    """An exception that has ended an asyncio task, or the cancellation of an operation."""

    error: BaseException
    waiting_frames: list[FrameType]
    """The frames in which a TaskGroup or a timeout may raise another exception in its place."""
    original_context: BaseException | None = None
    """Its `__context__` when it ended the asyncio task. It is None for a cancelled operation."""


class ExceptionContexts:
    """Collects the exceptions that end a run's asyncio tasks, with their original `__context__`."""

    def __init__(self) -> None:
        self._watched_tasks: Final[set[asyncio.Task[Any]]] = set()
        self.asyncio_exceptions: Final[list[SavedException]] = []
        """The exceptions that have ended asyncio tasks or cancelled operations, oldest first."""

    def save_cancellation(self, error: BaseException) -> None:
        """Save an operation's CancelledError, with the frames that are awaiting the operation.

        `asyncio.timeout` may replace `error` with a TimeoutError in one of these frames. The saved
        frames then link the `except TimeoutError` block to the cancelled operation.
        """
        self.asyncio_exceptions.append(SavedException(error, waiting_frames=calling_frames()))

    def save_exception_when_done(self, task: asyncio.Task[Any]) -> None:
        """Arrange to save the exception of an asyncio task, if it ends with one."""
        if task in self._watched_tasks:
            return
        self._watched_tasks.add(task)
        # The owner is found through the task's done callbacks, which asyncio clears when it ends.
        task_group_owner = asyncio_internals.group_parent(task)
        # Another callback may wake a coroutine that overwrites the exception's `__context__`.
        _prepend_done_callback(task, partial(self._save_exception_if_any, task_group_owner))

    def _save_exception_if_any(
        self, task_group_owner: asyncio.Task[Any] | None, task: asyncio.Task[Any]
    ) -> None:
        """Save the exception of a finished asyncio task, before Python overwrites its context.

        Args:
            task_group_owner: If `task` is in a TaskGroup, the asyncio task that has entered it.
        """
        error = asyncio_internals.peek_exception(task)
        if error is None:
            return
        owner_frames: list[FrameType] = []
        if task_group_owner is not None:
            # The owner receives a new ExceptionGroup, so the traceback of `error` will lack the
            # owner's frames. They are needed to find the `except*` block that handles `error`.
            owner_frames = list(asyncio_internals.waiting_frames(task_group_owner))
        self.asyncio_exceptions.append(
            SavedException(error, owner_frames, original_context=error.__context__)
        )

    def restore_original_contexts(self) -> None:
        """Give each exception the `__context__` with which it first left an asyncio task.

        If `await subtask` raises inside an `except` block, Python overwrites the `__context__` of
        the subtask's exception with the exception that this block is handling.
        """
        # An exception may have left several asyncio tasks. Apply its oldest entry last, so it wins.
        for saved in reversed(self.asyncio_exceptions):
            set_context(saved.error, saved.original_context or saved.error.__context__)

    def clear(self) -> None:
        self._watched_tasks.clear()
        self.asyncio_exceptions.clear()


def _prepend_done_callback(task: asyncio.Task[Any], first_callback: Callable[[Any], None]) -> None:
    """Add a done callback before all others. asyncio only appends, so this re-adds the others."""
    other_callbacks = asyncio_internals.done_callbacks(task)
    for callback, _ in other_callbacks:
        task.remove_done_callback(callback)
    task.add_done_callback(first_callback, context=contextvars.Context())
    for callback, context_variables in other_callbacks:
        task.add_done_callback(callback, context=context_variables)
