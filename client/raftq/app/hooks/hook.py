"""The base class of hooks, and the types in the signatures of its methods."""

import inspect
from collections.abc import Awaitable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    nullcontext,
)
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias
from uuid import UUID

from raftq.app.context import Context
from raftq.app.tasks.drafts import Outgoing
from raftq.client.arguments.user_warnings import warn_caller

Place: TypeAlias = Literal["worker", "child"]
AnyContext: TypeAlias = AbstractContextManager[object] | AbstractAsyncContextManager[object]


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed or crashed attempt that the cluster has recorded."""

    __module__ = "raftq.app.hooks"  # Stored values contain this module name.

    task_id: UUID
    name: str
    """The task's name, or "" if an App did not enqueue the task."""
    queue: str
    attempt: int
    reason: str
    """The exception's type, message and traceback, or how the process died."""
    is_crash: bool
    """Whether the process that ran the attempt died."""
    is_last: bool
    """Whether this was the last attempt, so that the task is now dead."""


class Hook:
    """The base class of hooks. Override the methods that you need.

    An App calls its hooks in order and exits their context managers in reverse order.

    Example:
        >>> class AddTenant(Hook):
        ...     def enqueuing(self, outgoing: Outgoing) -> None:
        ...         outgoing.headers["tenant"] = "acme"
        >>> app = App(hooks=[AddTenant()])
        >>> @app.task
        ... def tenant() -> str:
        ...     return current().headers["tenant"]
        >>> with app.testing() as testing:
        ...     _ = tenant.enqueue()
        ...     testing.run_one().result
        'acme'
    """

    def attach(self, app: Any) -> None:
        """Called once when an App is created with this hook."""

    def enqueuing(self, outgoing: Outgoing) -> None:
        """Called on the caller's thread before a task is sent. It must not block.

        It cannot be `async def`, because the blocking `enqueue` calls it too.
        If it raises, nothing is sent and the caller of `enqueue` receives the exception.
        """

    def sending(self, queue: str | None, count: int) -> AbstractContextManager[object]:
        """Return a context manager that surrounds the request that sends `count` tasks.

        It is entered in the caller of `enqueue` and also surrounds `enqueuing`, unless the tasks
        were drafted earlier. It sees exceptions but cannot suppress them. `queue` is None if the
        tasks go to several queues.
        """
        del queue, count
        return nullcontext()

    def working(self, place: Place) -> AnyContext:
        """Return a context manager that stays open while a process runs tasks, for pools or models.

        `place` is "worker" in a worker process and "child" in its child processes. An async context
        manager is entered on the event loop of the `async def` tasks; child processes have no loop
        and skip it. If it raises, at the start or later, the process drains and is restarted with a
        growing delay.
        Start shared subprocesses here, because those of a task end when it is interrupted.
        """
        del place
        return nullcontext()

    def running(self, context: Context) -> AbstractContextManager[object]:
        """Return a context manager that surrounds the task's function, on the same thread.

        For an `async def` task it runs on the event loop, so it must not block. It sees the
        function's exception but cannot suppress it. An exception of its own fails the attempt.
        """
        del context
        return nullcontext()

    def failed(self, failure: Failure) -> Awaitable[None] | None:
        """Called after the cluster has recorded a failed or crashed attempt.

        It runs on a separate thread of the worker process and may block. If it is `async def`, it
        is awaited on the event loop of the async tasks. It is not called if the whole worker
        process dies; the task's events report that case.
        """
        del failure
        return None


def warn_of_async_methods(hook: object) -> None:
    """Warn about the methods of a hook that are `async def`, but that nothing can await."""
    for name in ("attach", "enqueuing"):
        if inspect.iscoroutinefunction(getattr(hook, name, None)):
            warn_caller(
                f"{type(hook).__name__}.{name} is async def, so it never runs: make it a plain def"
            )
