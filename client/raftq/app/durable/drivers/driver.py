"""The difference between `step` and `astep`: how to call a function and send a request.

Every operation is written once, as a coroutine that takes a driver. With the blocking driver that
coroutine never yields, so `run_blocking` completes it without an event loop.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Coroutine
from enum import Enum
from typing import Any, Final, TypeAlias, TypeVar

from raftq.app.durable.drivers import step_calls
from raftq.app.durable.ordering.tickets import Turn
from raftq.app.durable.ordering.turns import Turns
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.jobs.connections import Connections
from raftq.app.jobs.helper_calls import Call
from raftq.app.jobs.job import Job
from raftq.app.jobs.run_control import WAITS_FOR_CAPACITY, WAITS_FOR_GROUP, RunControl
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.outages import OUTAGE
from raftq.client.direct_calls import Inline
from raftq.client.groups import shared_views
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol.errors import (
    DiskFull,
    ErrorReason,
    LeaseLost,
    QueueFull,
    RaftqError,
    RateLimited,
)

T = TypeVar("T")
Request: TypeAlias = Callable[[AsyncClient], Coroutine[Any, Any, T]]
CallFunction: TypeAlias = Callable[
    [str, Call, float | None], Awaitable[tuple[object, Exception | None]]
]
"""The signature of `StepDriver.call`."""
_log: Final = logging.getLogger("raftq.app.durable.drivers")  # Log configurations may name it.
_RETRY_SECONDS: Final = 0.2
NO_CAPACITY: Final = (DiskFull, QueueFull, RateLimited)


class _ReasonToFreeSlot(Enum):
    """Why the worker may run another task in the concurrency slot of a task that is retrying.

    The values are the reserved ids that `RunControl.wait_for` takes in place of a task's id.
    """

    LEADER_IS_SHORT_OF_MEMORY = WAITS_FOR_CAPACITY
    OWN_RAFT_GROUP_IS_DOWN = WAITS_FOR_GROUP


class StepDriver:
    """Calls functions and sends requests for an operation, either blocking or on an event loop.

    Args:
        access: The application's connections to the cluster, through which requests are sent.
        control: The worker's state of this attempt. During an outage, it shows whether the lease is
            lost, and lets other tasks use the attempt's concurrency slot.
        turns: Schedules the concurrent async operations, so that a replay repeats their order.
            None makes this the blocking driver, whose coroutines block instead of yielding.
    """

    def __init__(
        self, access: Connections, control: RunControl, turns: Turns | None = None
    ) -> None:
        self._connections: Final = access
        self._control: Final = control
        self.turns: Final = turns
        """None in the blocking driver, whose operations continue in the order of their calls."""
        self.is_blocking: Final = turns is None

    async def wait_to_begin(self, operation: DurableOperation) -> None:
        """Hold a new async operation back until the replay has no more records to return.

        In `gather(a(), b())`, if only step b has a record, it returns before step a starts.
        """
        if self.turns is not None and not self.turns.try_begin():
            await self.turns.wait(operation, Turn.BEGIN)

    async def wait_to_return(self, operation: DurableOperation, position: int) -> None:
        """Give an outcome its position, and wait until the earlier outcomes have returned."""
        if position == 0:  # Workers of older releases recorded no positions.
            return
        operation.position = position
        if self.turns is not None and not self.turns.try_return(operation):
            await self.turns.wait(operation, Turn.RETURN)

    async def call(
        self, name: str, call: Call, timeout_seconds: float | None
    ) -> tuple[object, Exception | None]:
        """Call the function of the step `name`, and return (value, None) or (None, exception).

        The exception is returned, because Python would turn a StopIteration that leaves this
        coroutine into a RuntimeError.
        """
        try:
            if self.is_blocking:
                return step_calls.call(name, call, timeout_seconds), None
            return await step_calls.acall(name, call, timeout_seconds), None
        except Exception as error:
            return None, error

    async def result(self, job: Job[T]) -> T:
        """Wait for the result of a job."""
        return job.result() if self.is_blocking else await job.aresult()

    async def send(self, request: Request[T]) -> T:
        """Send an idempotent request, and retry it during an outage until the lease is lost.

        A retrying task does no work. If other tasks can make progress despite the outage, the task
        frees its concurrency slot for them until the request has ended.
        """
        has_freed_slot = False
        try:
            while True:
                try:
                    with allow_slow_transfers():
                        if self.is_blocking:
                            return self._connections.run(Inline(request))
                        return await request(await self._connections.client())
                except OUTAGE as error:
                    self._check_may_retry(error)
                    _log.warning("step_delayed", extra={"error": str(error)})
                    reason_to_free_slot = _reason_to_free_slot(error)
                if reason_to_free_slot is not None and not has_freed_slot:
                    has_freed_slot = True
                    self._free_slot(reason_to_free_slot)
                await self._pause_before_retry()
        finally:
            if has_freed_slot:
                self._take_slot_back()

    def _free_slot(self, reason: _ReasonToFreeSlot) -> None:
        """Let the worker run another task in this task's concurrency slot.

        `wait_for` does not block. It reports this task as waiting, and that frees the slot.
        """
        self._control.wait_for([reason.value])

    def _take_slot_back(self) -> None:
        """Occupy a concurrency slot again, by reporting that the task waits for nothing."""
        self._control.wait_for(())

    async def _pause_before_retry(self) -> None:
        if self.is_blocking:
            threading.Event().wait(_RETRY_SECONDS)  # Unlike a sleep, it can be interrupted.
        else:
            await asyncio.sleep(_RETRY_SECONDS)

    def _check_may_retry(self, error: RaftqError) -> None:
        """Raise if a request that failed in an outage cannot succeed later either."""
        if self._control.is_lost:
            raise LeaseLost("the lease was lost while the cluster was unavailable") from None
        if not self._connections.is_live:
            raise error  # Testing mode has no real cluster that could recover.


def _reason_to_free_slot(error: RaftqError) -> _ReasonToFreeSlot | None:
    """Return why a task whose request met an outage should free its concurrency slot, or None.

    A free slot helps only if the task that the worker starts in it can make progress.
    """
    if error.has_reason(ErrorReason.MEMORY_SHORT):
        # Other tasks must run to free that memory, and the leader limits how many of them start.
        return _ReasonToFreeSlot.LEADER_IS_SHORT_OF_MEMORY
    if isinstance(error, NO_CAPACITY):
        # At any other limit, the worker would start task after task, and each would get stuck too.
        return None
    # This task's Raft group is down, so only the tasks of other groups can run.
    return _ReasonToFreeSlot.OWN_RAFT_GROUP_IS_DOWN if _has_several_raft_groups() else None


def _has_several_raft_groups() -> bool:
    return not shared_views.is_empty()  # Only a cluster that has had extra groups has a view.


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses the blocking driver, without an event loop, and return its result.

    Such a coroutine never yields, so the first `send` runs it to its end.
    """
    try:
        work.send(None)
    except StopIteration as finished:
        result: T = finished.value
        return result
    work.close()
    raise AssertionError("a blocking operation has yielded")
