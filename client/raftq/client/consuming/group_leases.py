"""Fills one set of slots from several Raft groups, however few the slots are.

Only one group at a time is asked for leases, and those that have tasks take turns. The others are
watched with a call that grants nothing and so needs no slot. A group that is slow to answer loses
its turn: its request continues in the background, and the tasks that it brings are requeued if no
slot is free by then.

A watch costs an extra round of replication, because the lease cannot join the log entry of the
enqueue. So while no group has a backlog, a worker with many free slots reserves some of them for a
long poll on each group that has recently had tasks.

The worker's queues form *tiers* in its order of preference. Each tier of each group is watched on
its own, and only the earliest tier that may have tasks takes turns. One queue is one tier.

A busy worker is assigned some of the groups, and leaves the others to their own workers. Its watch
on such a *foreign* group lingers, so that it reports only tasks that are overdue. This applies only
to the last tier that has tasks, because an earlier one must be empty everywhere before that.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.leases import LeaseTerms
from raftq.client.consuming.outages import OUTAGE
from raftq.client.consuming.own_groups import OwnGroups
from raftq.client.transport.connection import standby
from raftq.protocol import limits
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
_TIER: Final = attrgetter("tier")


@dataclass(slots=True)
class Demand:
    """The arguments of one lease request, and then its result."""

    count: int
    prefetch: int
    may_wait: bool
    linger_ms: int
    leases: list[LeasedTask] = field(default_factory=list[LeasedTask])
    requested_at: float = 0.0
    needs_free_slot: bool = False
    """Whether the next task in the order of the queues cannot be prefetched."""


@dataclass(slots=True, eq=False)
class _Source:
    """One tier of one group. It is *drained* if its last lease call took all ready tasks."""

    client: AsyncClient
    group: int
    tier: int
    watched: Sequence[str]
    queues: Sequence[str]
    """The queues to lease from, which include those of the group's earlier tiers."""
    may_have_tasks: bool = False
    is_drained: bool = False
    """Not set in the last tier."""
    needs_free_slot: bool = False
    """Whether it seems to have tasks that cannot be prefetched. Not set in the last tier."""
    was_productive: bool = False
    """Whether its previous lease call was granted any tasks."""
    has_backlog: bool = False
    """Whether its previous lease call was granted as many tasks as it asked for."""
    is_foreign: bool = False
    """Whether it is left to other workers until its tasks are overdue."""
    is_lingering: bool = False
    """Whether its call is a watch for overdue tasks."""
    asked_at: float = -math.inf
    call: asyncio.Task[None] | None = None
    turn_ends_at: float = -math.inf
    reserved: int = 0
    """The slots that its lease call may fill, until `reserved_until`."""
    reserved_until: float = -math.inf

    def holds_slots(self, now: float) -> bool:
        return self.reserved > 0 and self.reserved_until > now

    def infer_tasks_left(self, leases: Sequence[LeasedTask], count: int, prefetch: int) -> None:
        """Infer from a reply whether the tier is drained, or has tasks that cannot be prefetched.

        The request was for `count` tasks, of which `prefetch` had no free slot to start in. A short
        reply means drained, unless its size or a task that needs isolation may have ended it early.
        """
        if not leases:
            # A watch reported a task, but prefetching got none. Unless another worker was faster,
            # that task needs a free slot.
            self.needs_free_slot = prefetch >= count and not self.was_productive
            return
        self.needs_free_slot = any([lease.must_begin for lease in leases])
        grantable_count = count - prefetch if self.needs_free_slot else count
        reply_bytes = sum([len(lease.payload) for lease in leases])
        is_near_size_limit = reply_bytes > limits.LEASE_REPLY_BYTES_MAX // 2
        may_be_cut_short = is_near_size_limit or leases[-1].needs_isolation
        self.is_drained = len(leases) < grantable_count and not may_be_cut_short


class GroupLeases:
    """Leases from one list of queues in several groups, for one caller at a time.

    Args:
        wanted_sources: Returns the queues to lease from in each group, by the group's number.
        tiers: All of the queues in order of preference. Neighbors that only one group has may share
            a tier. By default there is one tier.
        own: Selects the groups that this worker serves first. By default, those are all.
    """

    def __init__(
        self,
        client: AsyncClient,
        terms: LeaseTerms,
        *,
        wanted_sources: Callable[[], Mapping[int, Sequence[str]]],
        tiers: Sequence[Sequence[str]] = (),
        own: OwnGroups | None = None,
    ) -> None:
        self._client = client
        self._terms = terms
        self._wanted_sources = wanted_sources
        self._tiers = tiers
        self._own = OwnGroups() if own is None else own

        self._last_tier = max(len(tiers) - 1, 0)
        self._groups: Mapping[int, Sequence[str]] = {}  # The last result of `_wanted_sources`.
        self._sources: dict[tuple[int, int], _Source] = {}
        """By group and tier, in the order of their turns."""
        self._busy_tier = 0  # The last tier that may have tasks, or that had some most recently.
        self._demand: Demand | None = None  # The request that `lease` is serving.
        self._changed = asyncio.Event()  # Wakes `lease`, for example when a call has ended.
        self._demanded = asyncio.Event()  # Wakes calls whose leases wait for the next demand.
        self._error: BaseException | None = None  # A call's first error, which `lease` raises.
        self._calls: set[asyncio.Task[None]] = set()
        self._requeues: set[asyncio.Task[None]] = set()

    async def lease(self, demand: Demand) -> list[LeasedTask]:
        """Return leases from one group. Raises RequestError if a group rejects a request."""
        loop = asyncio.get_running_loop()
        self._demand = demand
        self._demanded.set()
        try:
            while not (demand.leases or demand.needs_free_slot):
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
        await self._own.close()
        for tasks in (self._calls, self._requeues):  # A call that ends may start a requeue.
            if pending := set(tasks):
                _, late = await asyncio.wait(pending, timeout=_CLOSE_SECONDS)
                for each in late:
                    each.cancel()
                await asyncio.wait(pending)

    def _start_calls(self, demand: Demand, now: float) -> float | None:
        """Start the next lease call and any missing watch. Return when the current turn ends."""
        self._update_sources()
        if not (sources := self._sources.values()):
            return None
        self._mark_foreign_sources(now)
        if self._end_lingering():
            return now + TURN_SECONDS
        if self._last_tier:
            self._enforce_tier_order(now)
        free = self._start_waiting_calls(demand, now)
        turn_ends_at = max([each.turn_ends_at for each in sources])
        if turn_ends_at > now:
            return turn_ends_at
        ready = self._ready(now)
        if not ready or free <= 0:
            return None
        ready = self._without_yielding(ready, now)
        source = min(ready, key=_TIER)
        if any([x.tier < source.tier and x.has_backlog and x.holds_slots(now) for x in sources]):
            return None  # The leases of an earlier tier are about to be delivered.
        key = source.group, source.tier
        self._sources[key] = self._sources.pop(key)  # Its next turn comes after all others.
        source.reserved = free
        source.reserved_until = source.turn_ends_at = now + TURN_SECONDS
        prefetch = min(demand.prefetch, free)
        wait = max(_STAY_SECONDS, self._own.poll_seconds if self._is_only_own(source) else 0)
        is_helping = any([each.is_foreign and now - each.asked_at < wait for each in sources])
        stays = demand.may_wait and len(ready) == 1 and not (demand.linger_ms or is_helping)
        self._start(source, self._lease(source, demand, prefetch, wait if stays else 0))
        return source.turn_ends_at

    def _mark_foreign_sources(self, now: float) -> None:
        """Mark the other groups' sources in the last tier with tasks, if an own group has it."""
        sources = self._sources.values()
        self._own.update(sorted(self._groups), now)
        with_tasks = [source.tier for source in sources if source.may_have_tasks]
        tier = self._busy_tier = max(with_tasks, default=self._busy_tier)
        is_divided = any([source.tier == tier and self._is_own(source) for source in sources])
        for source in sources:
            source.is_foreign = is_divided and source.tier == tier and not self._is_own(source)

    def _end_lingering(self) -> bool:
        """Cancel the watches that could hide this worker's own tasks. Return whether any exist."""
        ended = [x for x in self._sources.values() if x.is_lingering and not x.is_foreign]
        for source in ended:
            source.may_have_tasks, source.was_productive, source.is_drained = True, True, False
            if source.call is not None:
                source.call.cancel()
        return bool(ended)

    def _is_own(self, source: _Source) -> bool:
        return source.group in self._own.numbers

    def _is_only_own(self, source: _Source) -> bool:
        return len(self._own.numbers) == 1 < len(self._groups) and self._is_own(source)

    def _without_yielding(self, ready: list[_Source], now: float) -> list[_Source]:
        """Omit other groups' sources in a tier with an own backlog, but for one turn a second."""
        backlog_tiers = [x.tier for x in ready if x.has_backlog and self._is_own(x)]
        return [
            x
            for x in ready
            if x.tier not in backlog_tiers or self._is_own(x) or now - x.asked_at >= TURN_SECONDS
        ]

    def _start_waiting_calls(self, demand: Demand, now: float) -> int:
        """Start a call on idle sources, and return the number of slots that remain unreserved.

        An empty source gets a watch, which needs no slot. A source that recently had tasks gets a
        long poll, which saves a round of replication but must reserve slots for its leases.
        """
        sources = self._sources.values()
        free = demand.count - sum([x.reserved for x in sources if x.reserved_until > now])
        # The slots are divided evenly among each group's long poll and the group whose turn it is.
        poll_slots = (demand.count - demand.prefetch) // (len(self._own.numbers) + 1)
        may_split_slots = demand.may_wait and not demand.linger_ms  # A batch uses one group.
        may_long_poll = may_split_slots and not any([each.has_backlog for each in sources])
        for source in [each for each in sources if each.call is None]:
            needs_poll = not (source.is_foreign or self._is_only_own(source))  # Turns serve these.
            can_spare_slots = needs_poll and 1 < poll_slots < free - demand.prefetch
            if not source.may_have_tasks:
                self._start(source, self._watch(source, demand))
            elif may_long_poll and source.was_productive and can_spare_slots:
                ready = self._ready(now) if source.tier else ()
                if any([each.tier < source.tier and not each.is_drained for each in ready]):
                    continue  # The tasks of an earlier tier get the slots first.
                free -= poll_slots
                source.reserved = poll_slots
                source.reserved_until = now + _POLL_SECONDS + TURN_SECONDS
                self._start(source, self._lease(source, demand, prefetch=0, wait=_POLL_SECONDS))
        return free

    def _ready(self, now: float) -> list[_Source]:
        """Return the sources that can be asked. A silent group costs one turn, not one per tier."""
        sources = self._sources.values()
        silent = [each.group for each in sources if each.reserved and each.reserved_until <= now]
        return [x for x in sources if x.call is None and x.may_have_tasks and x.group not in silent]

    def _enforce_tier_order(self, now: float) -> None:
        """Keep the slots available for the earliest tier that still has tasks."""
        ready = self._ready(now)
        last_ready_tier = max(map(_TIER, ready), default=0)
        backlog_tiers = [source.tier for source in ready if source.has_backlog]
        first_backlog_tier = min(backlog_tiers, default=self._last_tier)
        for source in self._sources.values():
            if source.call is None:
                # An empty tier returns to being watched, so that a later tier gets its turn.
                if source.is_drained and source.tier < last_ready_tier:
                    source.may_have_tasks = False
            elif source.tier > first_backlog_tier:
                is_long_polling = source.holds_slots(now) and source.turn_ends_at < now
                if is_long_polling:  # The earlier tier's backlog needs its reserved slots.
                    source.reserved = 0
                    source.call.cancel()

    def _update_sources(self) -> None:
        wanted = self._wanted_sources()
        if wanted == self._groups:
            return
        kept = [number for number in wanted if wanted[number] == self._groups.get(number)]
        for key in sorted(key for key in self._sources if key[0] not in kept):
            if (call := self._sources.pop(key).call) is not None:
                call.cancel()
        for number in sorted(wanted.keys() - kept):
            client, queues = self._client.group(number), list[str]()
            for tier, names in enumerate(self._tiers or [wanted[number]]):
                if own := [name for name in names if name in wanted[number]]:
                    queues = [*queues, *own]
                    # Watches answer in any order, so an earlier tier must be asked at first.
                    self._sources[number, tier] = _Source(
                        client, number, tier, own, queues, may_have_tasks=tier < self._last_tier
                    )
        self._groups = wanted

    def _start(self, source: _Source, call: Coroutine[Any, Any, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            self._calls.discard(task)
            source.call, source.turn_ends_at, source.reserved = None, -math.inf, 0
            source.is_lingering = False
            if not task.cancelled():
                self._error = self._error or task.exception()
            self._changed.set()

        source.call = asyncio.create_task(call)
        source.call.add_done_callback(on_done)
        self._calls.add(source.call)

    async def _watch(self, source: _Source, demand: Demand) -> None:
        while True:
            count, linger = max(demand.count - demand.prefetch, 1), demand.linger_ms / 1_000
            if source.is_foreign:
                # A full call's worth of ready tasks ends the linger early.
                count, linger = limits.LEASES_PER_CALL_MAX, self._own.overdue_seconds
                source.is_lingering = True
            try:
                with standby(source.is_lingering):
                    await source.client.watch(
                        source.watched,
                        worker=self._terms.worker,
                        count=count,
                        wait=_WATCH_SECONDS,
                        linger=linger,
                    )
            except RaftqError as error:
                source.is_lingering = False
                await _after_failure(error)
            else:
                source.may_have_tasks, source.is_drained = True, False
                return

    async def _lease(self, source: _Source, demand: Demand, prefetch: int, wait: float) -> None:
        lease, count = self._terms.new_call(source.client), source.reserved
        requested_at, loop = self._terms.clock(), asyncio.get_running_loop()
        source.asked_at = loop.time()
        while True:  # A failed call may have been granted, so it is repeated until it is answered.
            try:
                leases = await lease(source.queues, count=count, prefetch=prefetch, wait=wait)
                break
            except RaftqError as error:
                source.has_backlog = False
                await _after_failure(error)
        source.has_backlog = len(leases) >= count
        if not demand.linger_ms:  # Batches need no assignment, as their calls are large anyway.
            self._own.record_leases(source.group, len(leases), loop.time())
        try:
            is_in_time = loop.time() < source.reserved_until
            if leases and is_in_time and (self._demand is None or self._demand.leases):
                await self._wait_for_demand()
        except asyncio.CancelledError:
            self._requeue_later(leases)
            raise
        self._deliver(leases, demand, is_in_time, requested_at)
        source.reserved = 0
        if source.tier < self._last_tier:
            if source.needs_free_slot and not leases and prefetch >= count:
                demand.needs_free_slot = True  # Prefetching later tiers would starve this one.
                return
            source.infer_tasks_left(leases, count, prefetch)
        was_useless = not (leases or wait or source.was_productive)
        source.was_productive = bool(leases)
        # A batch must fill up again, which only a watch waits for.
        source.may_have_tasks = bool(leases) and not demand.linger_ms
        if source.is_foreign:  # Only a watch shows whether its next task is overdue.
            source.may_have_tasks = source.has_backlog = False
        # An earlier tier is watched even while no slot is free, so that it gets the next one.
        keeps_watching = source.tier < self._last_tier and not leases
        if was_useless or keeps_watching:
            source.turn_ends_at = -math.inf
            self._changed.set()
        if was_useless:  # Another worker was faster, or this one cannot take the ready tasks.
            await asyncio.sleep(_STAY_SECONDS)
        if keeps_watching:
            await self._watch(source, demand)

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
