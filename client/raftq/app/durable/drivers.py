"""The difference between `step` and `astep`: how to call a function and send a request.

Every operation is written once, as a coroutine that takes a driver. With the blocking driver that
coroutine never yields, so `run_blocking` completes it without an event loop.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias, TypeVar
from uuid import UUID

from msgspec import Struct

from raftq.app.durable import step_calls
from raftq.app.durable.step_calls import Call
from raftq.app.durable.turns import Turns
from raftq.app.jobs.connections import Connections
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
_log: Final = logging.getLogger(__name__)
_RETRY_SECONDS: Final = 0.2
NO_CAPACITY: Final = (DiskFull, QueueFull, RateLimited)


class StepDriver(Struct):
    _access: Connections
    _control: RunControl
    turns: Turns | None = None
    """None in the blocking driver, whose operations continue in the order of their calls."""

    async def call(
        self, name: str, call: Call, timeout_seconds: float | None
    ) -> tuple[object, Exception | None]:
        """Return a function's value or its exception. A coroutine cannot raise StopIteration."""
        try:
            if self.turns is None:
                return step_calls.call(name, call, timeout_seconds), None
            return await step_calls.acall(name, call, timeout_seconds), None
        except Exception as error:
            return None, error

    async def result(self, job: Job[T]) -> T:
        return job.result() if self.turns is None else await job.aresult()

    async def send(self, request: Request[T]) -> T:
        """Send an idempotent request until it is answered, or raise LeaseLost once the lease is.

        While the request's group is down, other groups may use the task's slot. While the leader's
        memory is short, any task may, and the leader limits how many start.
        """
        has_lent_slot = False
        try:
            while True:
                try:
                    with allow_slow_transfers():
                        if self.turns is None:
                            return self._access.run(Inline(request))
                        return await request(await self._access.client())
                except OUTAGE as error:
                    self._check_may_retry(error)
                    awaited = _awaited_after(error)
                if awaited is not None and not has_lent_slot:
                    has_lent_slot = True
                    self._control.wait_for([awaited])
                if self.turns is None:
                    threading.Event().wait(_RETRY_SECONDS)  # Unlike a sleep, it can be interrupted.
                else:
                    await asyncio.sleep(_RETRY_SECONDS)
        finally:
            if has_lent_slot:
                self._control.wait_for(())

    def _check_may_retry(self, error: RaftqError) -> None:
        if self._control.is_lost:
            raise LeaseLost("the lease was lost while the cluster was unavailable") from None
        if not self._access.is_live:
            raise error  # Nothing changes by itself in testing mode.
        _log.warning("step_delayed", extra={"error": str(error)})


def _awaited_after(error: RaftqError) -> UUID | None:
    """Return what an attempt lends its slot for, or None if it keeps the slot."""
    if error.has_reason(ErrorReason.MEMORY_SHORT):
        return WAITS_FOR_CAPACITY
    # A group that is otherwise full grants any number of leases, which would all wait too.
    return None if isinstance(error, NO_CAPACITY) or shared_views.is_empty() else WAITS_FOR_GROUP


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that uses the blocking driver."""
    try:
        work.send(None)
    except StopIteration as finished:
        result: T = finished.value
        return result
    work.close()
    raise AssertionError("a blocking operation has yielded")
