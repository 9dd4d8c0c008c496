"""What an App's owner can do around every enqueue and every run: `App(hooks=[…])`."""

from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    nullcontext,
)
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias
from uuid import UUID

from raftq.worker.tasks.context import Context
from raftq.worker.tasks.enqueue_hooks import Outgoing as Outgoing
from raftq.worker.tasks.enqueue_hooks import entered as entered

Place: TypeAlias = Literal["worker", "child"]
AnyContext: TypeAlias = AbstractContextManager[object] | AbstractAsyncContextManager[object]


@dataclass(frozen=True, slots=True)
class Failure:
    """An attempt that did not succeed, as the cluster has recorded it."""

    task_id: UUID
    name: str
    """The task's name; empty if no App wrote the task."""
    queue: str
    attempt: int
    """Counts from 1."""
    reason: str
    """The exception's type and text, and its traceback; or how the process died."""
    is_crash: bool
    """Whether the process that ran it died."""
    is_last: bool
    """Whether there is no other attempt: the task is dead."""


class Hook:
    """Base of hooks: override what you need.

    Hooks are called in the order in which the App has them, and contexts are left in reverse.
    """

    def attach(self, app: Any) -> None:
        """Called once, by the App that is made with this hook."""

    def enqueuing(self, outgoing: Outgoing) -> None:
        """Called before a task is sent, on the caller's thread; must not block.

        What it raises, the caller of `enqueue` gets, and nothing is sent.
        """

    def sending(self, queue: str | None, count: int) -> AbstractContextManager[object]:
        """Return a context manager that is entered around the call that sends tasks.

        It is entered where the caller of `enqueue` is, and surrounds `enqueuing` too, unless the
        tasks were drafted before. It sees what the call raises, and cannot swallow it.

        Args:
            queue: Where they go; None if to several.
            count: How many they are.
        """
        del queue, count
        return nullcontext()

    def working(self, place: Place) -> AnyContext:
        """Return a context manager that is entered before a process runs its first task.

        It is left when the process ends. This is the place for pools and models. One that is async
        is entered on the loop of `async def` tasks; child processes have none and leave it out.
        If it raises, the process ends and is started again, later each time.

        Args:
            place: `worker` in each worker process, `child` in each of its child processes.
        """
        del place
        return nullcontext()

    def running(self, context: Context) -> AbstractContextManager[object]:
        """Return a context manager that is entered around the function, where it runs.

        For a task that is `async def` that is the event loop, so it must not block. It sees the
        function's exception; one that it raises itself fails the run; it cannot swallow any.
        """
        del context
        return nullcontext()

    def failed(self, failure: Failure) -> None:
        """Called when an attempt has failed or crashed, and the cluster has recorded it.

        It is called in the worker process, on a thread of hooks, and may wait. If a whole worker
        process dies, nobody is left to call it: the task's events tell of that.
        """
