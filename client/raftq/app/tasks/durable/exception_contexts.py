"""Keeps the `__context__` with which an exception left an asyncio task.

If the coroutine that awaits the task is handling another exception, Python overwrites that
attribute. It would then no longer show in which handler the exception was raised.
"""

import asyncio
from contextvars import Context
from typing import Any, Final


class ExceptionContexts:
    def __init__(self) -> None:
        self._watched: Final[set[asyncio.Task[Any]]] = set()
        self._contexts: Final[list[tuple[BaseException, BaseException]]] = []
        """Exceptions with their contexts, in the order in which their tasks ended."""

    def watch(self, task: "asyncio.Task[Any]") -> None:
        if task not in self._watched:
            self._watched.add(task)
            # This callback must precede the one that wakes a coroutine which awaits the task.
            earlier: list[tuple[Any, Context]] = [*(getattr(task, "_callbacks", None) or [])]
            for callback, _ in earlier:
                task.remove_done_callback(callback)
            task.add_done_callback(self._keep, context=Context())
            for callback, context in earlier:
                task.add_done_callback(callback, context=context)

    def _keep(self, task: "asyncio.Task[Any]") -> None:
        # `task.exception()` would suppress asyncio's warning that nothing has retrieved it.
        error: BaseException | None = getattr(task, "_exception", None)
        if error is not None and error.__context__ is not None:
            self._contexts.append((error, error.__context__))

    def restore(self) -> None:
        """Give each exception the context that it had in the first task that it left."""
        for error, context in reversed(self._contexts):
            error.__context__ = context
