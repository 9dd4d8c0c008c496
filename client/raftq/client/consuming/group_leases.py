"""Fills one set of slots from several Raft groups, however few the slots are.

Only one group at a time is asked for leases, and those that have tasks take turns. The others are
watched with a call that grants nothing and so needs no slot. A group that is slow to answer loses
its turn: its request continues in the background, and the tasks that it brings are requeued if no
slot is free by then.

A watch costs an extra round of replication, because the lease cannot join the log entry of the
enqueue. So while no group has a backlog, a worker with many free slots reserves some of them for a
long poll on each group that has recently had tasks.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.outages import OUTAGE
from raftq.protocol.commands import RequeueItem
from raftq.protocol.errors import RaftqError, RequestError
from raftq.protocol.replies import LeasedTask

_log = logging.getLogger(__name__)

TURN_SECONDS: Final = 1.0
"""How long a group that does not answer keeps the slots from the others."""
_STAY_SECONDS: Final = 0.025
"""The long poll on the only group with recent tasks. Its leases share entries with enqueues."""
_POLL_SECONDS: Final = 1.0
"""The long poll with reserved slots. It bounds how long a backlog elsewhere cannot use them."""
_HANDOVER_SECONDS: Final = 0.1
"""How long leases for reserved slots wait while the worker starts those of another group."""
_WATCH_SECONDS: Final = 20.0
_RETRY_SECONDS: Final = 0.5
_CLOSE_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True)
class LeaseTerms:
    """What all lease calls of one worker have in common."""

    worker: str
    lease_seconds: float
    takes_steps: bool
    clock: Callable[[], float]
    takes_failures: bool = False


@dataclass(slots=True)
class Demand:
    """The arguments of one lease request, and then its result."""

    count: int
    prefetch: int
    may_wait: bool
    linger_ms: int
    leases: list[LeasedTask] = field(default_factory=list[LeasedTask])
    requested_at: float = 0.0


@dataclass(slots=True, eq=False)
class _Source:
    client: AsyncClient
    queues: Sequence[str]
    may_have_tasks: bool = False
    was_productive: bool = False
    """Whether its previous lease call was granted any tasks."""
    has_backlog: bool = False
    """Whether its previous lease call was granted as many tasks as it asked for."""
    call: asyncio.Task[None] | None = None
    turn_ends_at: float = -math.inf
    reserved: int = 0
    """The slots that its lease call may fill, until `reserved_until`."""
    reserved_until: float = -math.inf


class GroupLeases:
    """Leases from one list of queues in several groups, for one caller at a time.

    Args:
        sources: Returns the queues to lease from in each group, by the group's number.
    """

    def __init__(
        self,
        client: AsyncClient,
        terms: LeaseTerms,
        sources: Callable[[], Mapping[int, Sequence[str]]],
    ) -> None:
        self._client = client
        self._terms = terms
        self._wanted_sources = sources
        self._sources: dict[int, _Source] = {}
        """In the order of their turns."""
        self._demand: Demand | None = None
        self._changed = asyncio.Event()
        self._demanded = asyncio.Event()
        self._error: BaseException | None = None
        self._calls: set[asyncio.Task[None]] = set()
        self._requeues: set[asyncio.Task[None]] = set()

    async def lease(self, demand: Demand) -> list[LeasedTask]:
        """Return leases from one group. Raises RequestError if a group rejects a request."""
        loop = asyncio.get_running_loop()
        self._demand = demand
        self._demanded.set()
        try:
            while not demand.leases:
                if self._error is not None:
                    raise self._error
                self._changed.clear()
                wake_at = self._start_calls(demand, loop.time())
                if wake_at is None and not demand.may_wait:
                    break
                # The timer also picks up new groups.
                timer = loop.call_at(wake_at or loop.time() + TURN_SECONDS, self._changed.set)
                try:
                    await self._changed.wait()
                finally:
                    timer.cancel()
        except BaseException:
            self._requeue_later(demand.leases)
            raise
        finally:
            self._demand = None
        return demand.leases

    async def close(self) -> None:
        """End all calls. A cancelled lease call requeues whatever it was granted."""
        for source in self._sources.values():
            if source.call is not None:
                source.call.cancel()
        for tasks in (self._calls, self._requeues):  # A call that ends may start a requeue.
            if pending := set(tasks):
                _, late = await asyncio.wait(pending, timeout=_CLOSE_SECONDS)
                for each in late:
                    each.cancel()
                await asyncio.wait(pending)

    def _start_calls(self, demand: Demand, now: float) -> float | None:
        """Start the next lease call and any missing watch. Return when the current turn ends."""
        self._update_sources()
        sources = self._sources.values()
        free = demand.count - sum([x.reserved for x in sources if x.reserved_until > now])
        part = (demand.count - demand.prefetch) // (len(sources) + 1)
        may_split = demand.may_wait and not demand.linger_ms  # A batch comes from one group.
        may_poll = may_split and not any([each.has_backlog for each in sources])
        for source in [each for each in sources if each.call is None]:
            if not source.may_have_tasks:
                self._start(source, self._watch(source, demand))
            elif may_poll and source.was_productive and 1 < part < free - demand.prefetch:
                free -= part
                source.reserved = part
                source.reserved_until = now + _POLL_SECONDS + TURN_SECONDS
                self._start(source, self._lease(source, demand, 0, _POLL_SECONDS))
        turn_ends_at = max([each.turn_ends_at for each in sources])
        if turn_ends_at > now:
            return turn_ends_at
        ready = [number for number, each in self._sources.items() if each.call is None]
        if not ready or free <= 0:
            return None
        source = self._sources[ready[0]] = self._sources.pop(ready[0])
        stays = demand.may_wait and len(ready) == 1 and not demand.linger_ms
        source.reserved = free
        source.reserved_until = source.turn_ends_at = now + TURN_SECONDS
        prefetch = min(demand.prefetch, free)
        self._start(source, self._lease(source, demand, prefetch, _STAY_SECONDS if stays else 0))
        return source.turn_ends_at

    def _update_sources(self) -> None:
        wanted = self._wanted_sources()
        if wanted.keys() == self._sources.keys():
            return
        for number in sorted(self._sources.keys() - wanted.keys()):
            if (call := self._sources.pop(number).call) is not None:
                call.cancel()
        for number in sorted(wanted.keys() - self._sources.keys()):
            self._sources[number] = _Source(self._client.group(number), wanted[number])

    def _start(self, source: _Source, call: Coroutine[Any, Any, None]) -> None:
        def on_done(task: "asyncio.Task[None]") -> None:
            self._calls.discard(task)
            source.call, source.turn_ends_at = None, -math.inf
            if not task.cancelled():
                self._error = self._error or task.exception()
            self._changed.set()

        source.call = asyncio.create_task(call)
        source.call.add_done_callback(on_done)
        self._calls.add(source.call)

    async def _watch(self, source: _Source, demand: Demand) -> None:
        while True:
            try:
                await source.client.watch(
                    source.queues,
                    worker=self._terms.worker,
                    count=max(demand.count - demand.prefetch, 1),
                    wait=_WATCH_SECONDS,
                    linger=demand.linger_ms / 1_000,
                )
            except RaftqError as error:
                await _after_failure(error)
            else:
                source.may_have_tasks = True
                return

    async def _lease(self, source: _Source, demand: Demand, prefetch: int, wait: float) -> None:
        terms, count = self._terms, source.reserved
        request_id, requested_at = self._client.new_id().hex(), terms.clock()
        while True:  # A failed call may have been granted, so it is repeated until it is answered.
            try:
                leases = await source.client.lease(
                    source.queues,
                    worker=terms.worker,
                    count=count,
                    lease=terms.lease_seconds,
                    wait=wait,
                    request_id=request_id,
                    prefetch=prefetch,
                    takes_steps=terms.takes_steps,
                    takes_failures=terms.takes_failures,
                )
                break
            except RaftqError as error:
                source.has_backlog = False
                await _after_failure(error)
        try:
            is_in_time = asyncio.get_running_loop().time() < source.reserved_until
            if leases and is_in_time and (self._demand is None or self._demand.leases):
                await self._wait_for_demand()
        except asyncio.CancelledError:
            self._requeue_later(leases)
            raise
        self._deliver(leases, demand, is_in_time, requested_at)
        source.reserved, source.has_backlog = 0, len(leases) >= count
        was_useless = not (leases or wait or source.was_productive)
        source.was_productive = bool(leases)
        # A batch must fill up again, which only a watch waits for.
        source.may_have_tasks = bool(leases) and not demand.linger_ms
        if was_useless:  # Another worker was faster, or this one cannot take the ready tasks.
            source.turn_ends_at = -math.inf
            self._changed.set()
            await asyncio.sleep(_STAY_SECONDS)

    async def _wait_for_demand(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_HANDOVER_SECONDS):
                while self._demand is None or self._demand.leases:
                    self._demanded.clear()
                    await self._demanded.wait()

    def _deliver(
        self, leases: list[LeasedTask], asked: Demand, is_in_time: bool, requested_at: float
    ) -> None:
        demand, taken = self._demand, 0
        if demand is not None and not demand.leases:
            # Late leases may include more tasks that cannot be prefetched than can start now.
            taken = demand.count - (0 if is_in_time or demand is asked else demand.prefetch)
            demand.leases, demand.requested_at = leases[:taken], requested_at
        self._requeue_later(leases[taken:])

    def _requeue_later(self, leases: Sequence[LeasedTask]) -> None:
        if leases:
            task = asyncio.create_task(self._requeue([RequeueItem(x.token) for x in leases]))
            self._requeues.add(task)
            task.add_done_callback(self._requeues.discard)

    async def _requeue(self, items: Sequence[RequeueItem]) -> None:
        with suppress(RaftqError):  # The leases then expire.
            while True:
                try:
                    await self._client.requeue_many(items)
                    return
                except OUTAGE as error:
                    await _after_failure(error)


async def _after_failure(error: RaftqError) -> None:
    """Pause before a retry, or raise an error that a retry cannot fix."""
    if isinstance(error, RequestError):
        raise error
    _log.warning("lease_failed", extra={"error": str(error)})
    await asyncio.sleep(_RETRY_SECONDS)
