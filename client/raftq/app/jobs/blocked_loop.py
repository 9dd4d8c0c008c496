"""Ends a blocking wait that keeps its own task from running.

A blocking wait in an `async def` task stops the event loop of all async tasks. That is only slow as
long as another process or a thread runs the awaited task. It is a deadlock once the worker has
leased that task for this loop.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import Any, Final, Protocol, TypeAlias, TypeVar
from uuid import UUID

from raftq.app.errors import ResultTimeout
from raftq.client.async_client import AsyncClient
from raftq.client.transport.clock import monotonic
from raftq.common.asyncio_internals import running_loop
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.fields import TaskState

T = TypeVar("T")
_Wait: TypeAlias = Callable[[AsyncClient], Coroutine[Any, Any, T]]
_CHECK_SECONDS: Final = 0.05
_REPLY_SECONDS: Final = 0.5
"""The grace period of any wait. The cluster may have an outcome already, such as a cancellation."""
EARLIER_ITEMS_SECONDS: Final = 10.0
"""The grace period of a feed's reader. Earlier items may still be on their way."""


class LoopAttempts(Protocol):
    """The attempts that a worker has passed to one event loop."""

    def report_finished(self) -> None:
        """Pass on the outcomes of finished attempts now, because the loop is about to block."""
        ...

    def unfinished_ids(self) -> Collection[bytes]:
        """Return the task ids of the other attempts. This is thread-safe."""
        ...


attempts_by_loop: Final[dict[asyncio.AbstractEventLoop, LoopAttempts]] = {}


def blocked_attempts() -> LoopAttempts | None:
    """Return the attempts that cannot run while this thread blocks, if there are any."""
    loop = running_loop() if attempts_by_loop else None
    return None if loop is None else attempts_by_loop.get(loop)


def without_deadlock(
    wait: _Wait[T],
    alternatives: Callable[[], Iterable[Iterable[UUID]]],
    grace_seconds: float = _REPLY_SECONDS,
) -> _Wait[T]:
    """Make a wait raise `ResultTimeout` once it cannot end while this thread's loop is blocked.

    `alternatives` returns groups of tasks. The wait ends when any one group has finished.
    """
    if (attempts := blocked_attempts()) is None:
        return wait
    attempts.report_finished()

    async def wait_and_check(client: AsyncClient) -> T:
        fails_at = monotonic() + grace_seconds
        waiting = asyncio.create_task(wait(client))
        try:
            while not (await asyncio.wait([waiting], timeout=_CHECK_SECONDS))[0]:
                blocked = {UUID(bytes=task_id) for task_id in attempts.unfinished_ids()}
                stuck = [blocked.intersection(needed) for needed in alternatives()]
                if stuck and all(stuck) and monotonic() >= fails_at:
                    raise _deadlock(min(stuck[0]))
            return waiting.result()
        finally:
            await cancel_and_wait(waiting)

    return wait_and_check


def _deadlock(task_id: UUID) -> ResultTimeout:
    message = (
        f"task {task_id} cannot finish, because this wait blocks the event loop that must run it: "
        "in an async task, use `await job.aresult()`, `await app.agather(jobs)` or `async for`"
    )
    return ResultTimeout(message, task_id, TaskState.LEASED)
