"""Stops a task's code by raising an exception in its thread or in its coroutine."""

import asyncio
from collections.abc import Coroutine, Generator
from types import TracebackType
from typing import Any, Final, TypeVar

from raftq.app.durable.drivers.step_calls import acall, call
from raftq.app.errors import LimitReached
from raftq.app.execution.perform import aperform, perform
from raftq.app.tasks.batch import BatchCall
from raftq.client.interrupts import interrupt_thread

R = TypeVar("R")

TASK_CALLERS: Final = (
    perform.__code__,
    aperform.__code__,
    call.__code__,
    acall.__code__,
    BatchCall.run.__code__,
    BatchCall.complete.__code__,
)
"""The functions that call task code."""


def interrupt_run(thread_id: int, kind: type[BaseException]) -> bool:
    """Raise an exception in a thread's task if that is safe, and return whether it was."""
    return interrupt_thread(thread_id, kind, TASK_CALLERS)


class Limited(Generator[Any, None, R]):
    """Wraps a coroutine, and converts the cancellation at its time limit into `LimitReached`."""

    def __init__(self, work: Coroutine[Any, None, R]) -> None:
        self.work: Final = work
        self.is_at_limit = False
        """Whether the next cancellation is for the time limit."""

    def __await__(self) -> Generator[Any, None, R]:
        return self

    def __next__(self) -> Any:
        return self.work.send(None)

    def send(self, value: None, /) -> Any:
        return self.work.send(value)

    def throw(self, kind: Any, value: Any = None, calls: TracebackType | None = None, /) -> Any:
        error = kind if value is None else value
        if self.is_at_limit and isinstance(error, asyncio.CancelledError):
            self.is_at_limit = False
            task = asyncio.current_task()
            if task is not None:
                task.uncancel()  # Later awaits must not see a pending cancellation.
            error = LimitReached()
        try:
            return self.work.throw(error)
        finally:
            del error, kind, value  # The exception's traceback refers to this frame.
