"""A worker's spread queues: declares them, follows the groups, and leases from all of them.

A spread queue has tasks in several Raft groups. Its settings are copied from the home group.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Final

from msgspec import structs

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.group_leases import TURN_SECONDS, Demand, GroupLeases
from raftq.client.consuming.isolation import Isolation
from raftq.client.consuming.leases import LeaseRequest, LeaseTerms
from raftq.client.consuming.own_groups import OwnGroups
from raftq.client.consuming.presence import announced
from raftq.client.groups.assignment import worker_pool
from raftq.client.groups.by_task import from_all
from raftq.client.groups.raft_group import Latency, RaftGroup
from raftq.client.methods.base import is_unknown_call
from raftq.client.transport.clock import wait_at_most
from raftq.protocol.errors import ErrorReason, Forbidden, RaftqError, RequestError
from raftq.protocol.groups import SpreadQueue
from raftq.protocol.options import WorkerDescription
from raftq.protocol.placement import HOME
from raftq.protocol.replies import LeasedTask

_log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.5
"""How often the worker looks at what its client has learned. This sends nothing by itself."""
_RETRY_SECONDS: Final = 3.0
_CALL_SECONDS: Final = 5.0
_START_SECONDS: Final = 3 * TURN_SECONDS
"""How long a new worker with several queues waits for the groups before it leases from some."""


async def declare(client: AsyncClient, queues: Collection[str]) -> bool:
    """Declare spread queues. Return False if the cluster is too old, and so has only one group.

    Raises:
        Conflict: A queue has a setting that a spread queue cannot have.
    """
    for queue in sorted(queues):
        try:
            with suppress(Forbidden):  # The workers whose token covers this queue declare it.
                await client.spread_queue(queue, timeout=_CALL_SECONDS)
        except RequestError as error:
            if is_unknown_call(error) or error.has_reason(ErrorReason.NEEDS_UPGRADE):
                return False
            raise
    return True


class SpreadQueues:
    def __init__(
        self,
        client: AsyncClient,
        queues: frozenset[str],
        terms: LeaseTerms,
        about: WorkerDescription | None,
    ) -> None:
        self.client = client
        self._queues = queues
        self.terms = terms
        self._about = about

        self._directory = client._directory
        self._prepared: dict[int, None] = {}
        """The extra groups that have the settings of the queues, and so can be leased from."""
        self._missed_pauses: dict[int, Collection[str]] = {}
        """The queues that each extra group would still run, although they are paused."""
        self._pollers: dict[tuple[str, ...], GroupLeases] = {}  # By the queues that they lease.
        self._home_polls: list[asyncio.Timeout] = []  # Ended when an extra group is prepared.
        self._is_starting = True
        self._has_news = asyncio.Event()
        """Set to make `run` look for new groups at once."""
        self._has_prepared = asyncio.Event()
        self.ack_latency = Latency()
        self.may_use_home: Callable[[], bool] = lambda: True
        """Whether the home group's tasks may be leased."""

    @property
    def has_groups(self) -> bool:
        return bool(self._prepared or self._pollers)

    def has_any(self, queues: Collection[str]) -> bool:
        return not self._queues.isdisjoint(queues)

    def poller_of(self, queues: Sequence[str]) -> GroupLeases:
        """Return what leases from these queues in all groups that have them."""
        if (poller := self._pollers.get(key := tuple(queues))) is None:
            spread = [queue for queue in key if queue in self._queues]

            def sources() -> dict[int, Sequence[str]]:
                wanted: dict[int, Sequence[str]] = {HOME: key} if self.may_use_home() else {}
                for number in self._prepared:
                    paused = self._missed_pauses.get(number)
                    running = [x for x in spread if x not in paused] if paused else spread
                    if running:
                        wanted[number] = running
                return wanted

            runs = groupby(key, lambda queue: queue if queue in self._queues else None)
            tiers = [list(names) for _, names in runs]
            own = OwnGroups(self._directory.new_assignment(worker_pool(key)), self.ack_latency)
            poller = self._pollers[key] = GroupLeases(
                self.client, self.terms, wanted_sources=sources, tiers=tiers, own=own
            )
        return poller

    async def find_groups(self, queues: Sequence[str]) -> None:
        """At startup, wait briefly until every Raft group is known and can be leased from.

        `queues` is in order of preference. With ["high", "low"], the worker would otherwise lease
        "low" from the home group while "high" has tasks in a group that is not yet known. The last
        queue has priority over no other, so only an earlier spread queue makes the worker wait.
        """
        if not self._is_starting or not self.has_any(queues[:-1]):
            return
        directory = self._directory
        with suppress(TimeoutError, RaftqError):  # The lease calls report what is wrong.
            async with asyncio.timeout(_START_SECONDS):
                if not (directory.has_groups and directory.home.view):
                    await directory.refresh(_START_SECONDS)
                self._has_news.set()  # Wakes `run`, which prepares the groups.
                while any(group.number not in self._prepared for group in directory.live[1:]):
                    self._has_prepared.clear()
                    await self._has_prepared.wait()
        self._is_starting = False

    async def until_groups(
        self, poll: Awaitable[list[LeasedTask] | None]
    ) -> list[LeasedTask] | None:
        """Await a poll of the home group. Return None as soon as there are other groups."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as scope:
                self._home_polls.append(scope)
                try:
                    return await poll
                finally:
                    self._home_polls = [poll for poll in self._home_polls if poll is not scope]
        return None

    async def run(self) -> None:
        """Follow the groups until cancelled. Raises Conflict if a queue cannot be spread."""
        followers: dict[RaftGroup, asyncio.Task[None]] = {}
        declaring = asyncio.create_task(self._keep_declared())
        declaring.add_done_callback(lambda _: self._has_news.set())
        try:
            while not declaring.done():
                if self._directory.has_groups:
                    self._directory.keep_fresh()
                for group in self._directory.live[1:]:
                    if group not in followers or followers[group].done():
                        followers[group] = asyncio.create_task(self._follow(group))
                self._has_news.clear()
                await wait_at_most(self._has_news, _CHECK_SECONDS)
            declaring.result()
        finally:
            tasks = [declaring, *followers.values()]
            for task in tasks:
                task.cancel()
            closing = [poller.close() for poller in self._pollers.values()]
            await asyncio.gather(asyncio.wait(tasks), *closing)

    async def _keep_declared(self) -> None:
        """Declare the queues, and again if the home group loses one, as in a restore."""
        home, missing, is_first = self._directory.home, self._queues, True
        checked = home.view
        while True:
            if home.view is not checked:
                checked, missing = home.view, self._queues.difference(home.queues)
            try:
                if missing and await declare(self.client, missing):
                    missing, is_first = frozenset[str](), False
            except RaftqError as error:
                if is_first and isinstance(error, RequestError):
                    raise
                _log.warning("spread_queue_not_declared", extra={"error": str(error)})
            await asyncio.sleep(_RETRY_SECONDS)

    async def _follow(self, group: RaftGroup) -> None:
        """Announce the worker to a group and give it the queues' settings, until it is retired."""
        about = self._about and structs.replace(
            self._about, queues=[queue for queue in self._about.queues if queue in self._queues]
        )
        try:
            async with announced(self.client.group(group.number), self.terms.worker, about):
                while group.holds_tasks:
                    try:
                        await self._prepare(group)
                        if not group.holds_tasks:
                            break
                        self._prepared[group.number] = None
                        self._has_prepared.set()
                        while self._home_polls:
                            self._home_polls.pop().reschedule(0)
                    except RaftqError as error:
                        _log.warning("group_unreachable", extra={"error": str(error)})
                        await asyncio.sleep(_RETRY_SECONDS)
                    await asyncio.sleep(_CHECK_SECONDS)
        finally:
            self._prepared.pop(group.number, None)

    async def _prepare(self, group: RaftGroup) -> None:
        directory = self._directory
        await directory.confirm(_CALL_SECONDS)
        if not group.holds_tasks:
            return
        if group.view is None:  # It usually has the settings, and then the home group may be down.
            await directory.read(group, _CALL_SECONDS)
        if self._record_missed_pauses(group):  # Usually only this worker's view is outdated.
            with suppress(RaftqError):  # The lease calls report what is wrong.
                await directory.read(group, _CALL_SECONDS)
            self._record_missed_pauses(group)
        missing = self._queues.intersection(directory.home.queues).difference(group.queues)
        if missing and not (group.view and group.view.is_retired):
            # A restored group runs tasks once it has one copy, and their follow-ups need the rest.
            table = await directory.refresh(_CALL_SECONDS)
            copies = [SpreadQueue(spread) for spread in table.queues if spread.queue in missing]
            await from_all([group.call(copy, _CALL_SECONDS) for copy in copies])
            await directory.read(group, _CALL_SECONDS)

    def _record_missed_pauses(self, group: RaftGroup) -> bool:
        """Record the queues whose pause has not reached `group`; return whether there are any."""
        home_table, paused = self._directory.home.view, list[str]()
        for original in home_table.queues if home_table is not None else ():
            if original.settings.paused and original.queue in self._queues:
                copy = group.view and group.view.spread(original.queue)
                if copy and not copy.settings.paused and copy.revision < original.revision:
                    paused.append(original.queue)
        self._missed_pauses[group.number] = paused
        return bool(paused)


class SpreadRequest(LeaseRequest):
    """A lease request that goes to any group, or only to the home group while it is alone.

    Its slots are shared with the requests for the queues `neighbors`.
    """

    def __init__(
        self, spread: SpreadQueues, isolation: Isolation, neighbors: Collection[str]
    ) -> None:
        super().__init__(spread.client, isolation, spread.terms)
        self._spread = spread
        self._neighbors = neighbors

    async def send(
        self, queues: Sequence[str], count: int, prefetch: int, may_wait: bool, linger_ms: int = 0
    ) -> list[LeasedTask] | None:
        spread = self._spread
        await spread.find_groups(queues)
        # A plain request would keep its slots from its neighbors while the home group is down.
        concerns_groups = spread.has_any(queues) or spread.has_any(self._neighbors)
        if not (concerns_groups and spread.has_groups):
            if not spread.may_use_home():
                await asyncio.sleep(_CHECK_SECONDS)
                return None
            poll = super().send(queues, count, prefetch, may_wait, linger_ms)
            return await (spread.until_groups(poll) if concerns_groups else poll)
        poller, demand = spread.poller_of(queues), Demand(count, prefetch, may_wait, linger_ms)
        leases = await self._isolation.lease(lambda: poller.lease(demand))
        if leases:
            self.first_sent_at = demand.requested_at
        return leases
