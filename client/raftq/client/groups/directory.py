"""What a client knows about the Raft groups of its installation, and its connections to them.

The home group reports in its handshake, and in a notification, that extra groups exist. Only then
does a client read the *table* that lists them. A stale table is harmless, except for a group that
was retired by force; `abandoned` covers that. A *probe* is a background read of a group's table.

Clients with the same addresses and credentials share the table and the groups' failures through
`shared_views`. Another cluster may have taken over those addresses, so such a table is *borrowed*
until the home group has answered this client, and is used only if the home group does not answer.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final, cast

from raftq.client.groups import abandoned, shared_views
from raftq.client.groups.assignment import PRODUCERS, Assignment
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.shared_views import Health, SharedView
from raftq.client.transport.endpoints import Endpoints, parse_addresses
from raftq.client.transport.identity import ClusterIdentity
from raftq.client.transport.retries import CallTransport
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import InvalidRequest, RaftqError, RequestError
from raftq.protocol.fields import Consistency
from raftq.protocol.groups import GroupEntry, GroupsCall, GroupState, GroupTable
from raftq.protocol.placement import HOME

REFRESH_SECONDS: Final = 10.0
_RECHECK_SECONDS: Final = 1.0
"""How soon a group is read again if it failed, or lacks a spread queue."""
_PROBE_SECONDS: Final = 2.0
_STALE_SECONDS: Final = 3 * REFRESH_SECONDS
_STAY_SECONDS: Final = 0.1
"""How long a choice holds, so that a producer's calls share log entries."""
_STAY_TASKS: Final = 256
_SLOW_FACTOR: Final = 8
"""A group is slow if its enqueues take this many times as long as those of the fastest group."""
_CONFIRM_SECONDS: Final = 1.0
"""How long a client with a borrowed table waits for the home group, once."""
_CONFIRM_FAILING_SECONDS: Final = 0.25
"""The same if another client has just found that the home group is down."""


class _Stay:
    """The group that receives new tasks, until a time or a number of tasks is reached."""

    def __init__(self, group: RaftGroup, ends_at: float = -math.inf) -> None:
        self.group: Final = group
        self.ends_at: Final = ends_at
        self.tasks = 0

    def has_ended(self, now: float) -> bool:
        return now >= self.ends_at or self.tasks >= _STAY_TASKS


def _least_busy(
    usable: Sequence[RaftGroup], assigned: Sequence[RaftGroup], now: float, random: Random
) -> RaftGroup:
    """Return the usable group with the fewest enqueues in progress, if possible an assigned one."""
    groups = usable
    if any(group not in assigned for group in usable):
        latencies = [group.latency.seconds for group in usable if group.latency.seconds]
        slow_seconds = max(_SLOW_FACTOR * min(latencies, default=0.0), _STAY_SECONDS)
        own = [group for group in usable if group in assigned]
        groups = [group for group in own if group.delay_seconds(now) <= slow_seconds] or usable
    loads = {group: len(group.calls) for group in groups}  # Other threads change them.
    fewest = min(loads.values())
    return random.choice([group for group in groups if loads[group] == fewest])


class Directory:
    """The groups that one client knows. Its clock is that of the home group's endpoints.

    Clients with the same `view_key` share what they learn. Without one, nothing is shared.
    """

    def __init__(
        self,
        home: RaftGroup,
        random: Random,
        *,
        connect: Callable[[Endpoints], CallTransport] | None,
        clock: Callable[[], float],
        view_key: str = "",
    ) -> None:
        self.home = home
        self._connect = connect
        self._random = random
        self._clock = clock
        self._view_key = view_key

        self._groups: dict[int, RaftGroup] = {HOME: home}
        self._stay = _Stay(home)
        self._assignment = self.new_assignment(PRODUCERS)
        self._shared: SharedView | None = None
        """The shared view that was last taken over or published."""
        self._borrowed: str | None = None
        """The installation of another client's table, until the home group confirms that table."""
        self._needs_confirmation = False  # Whether `confirm` has yet to ask the home group.
        self._dropped: list[RaftGroup] = []
        """Borrowed groups that turned out to belong to another installation."""
        self._read_failed_at = self._probe_requested_at = -math.inf
        """When reading the table last failed, and when `_renew_table` last requested a read."""
        if view_key:
            home.endpoints.on_groups_changed = lambda: self.keep_fresh(all_groups=False)

    @property
    def has_groups(self) -> bool:
        """Whether extra groups exist. This takes over what other clients have learned."""
        if shared_views.latest(self._view_key) is not self._shared:
            self._catch_up()
        return self.home.endpoints.has_groups or self._borrowed is not None

    @property
    def is_bound(self) -> bool:
        """Whether the client sees only one group, even if there are others."""
        return self._connect is None

    @property
    def all(self) -> list[RaftGroup]:
        """Every known group, in order of their numbers, beginning with the home group."""
        return [group for _, group in sorted(self._groups.items())]

    @property
    def live(self) -> list[RaftGroup]:
        """The known groups that may hold unfinished tasks."""
        return [group for group in self.all if group.holds_tasks]

    def now(self) -> float:
        return self._clock()

    def new_assignment(self, pool: int) -> Assignment:
        """Return an assignment of groups, which the caller closes."""
        return Assignment(self.home, pool, self._random, clock=self._clock)

    def known(self, number: int) -> RaftGroup | None:
        return self._groups.get(number)

    async def find(self, number: int, timeout: float) -> RaftGroup | None:
        """Return a group, or None if the current table does not list it either."""
        await self.confirm(timeout)
        if number not in self._groups and self.home.view is None:
            await self.refresh(timeout, Consistency.STALE)  # This needs no majority.
        if number not in self._groups:
            await self.refresh(timeout)
        return self._groups.get(number)

    async def require(self, number: int, timeout: float) -> RaftGroup:
        if (group := await self.find(number, timeout)) is None:
            raise InvalidRequest(f"there is no group {number}; `raftq group list` shows them")
        return group

    def connect_to(self, number: int, addresses: Collection[str]) -> RaftGroup:
        """Return a group at some addresses without listing it. The caller closes it."""
        if self._connect is None:
            raise InvalidRequest("this client is bound to one group, and cannot reach others")
        endpoints = Endpoints(parse_addresses(list(addresses)), self._random, self._clock)
        return RaftGroup(number, endpoints, self._connect(endpoints))

    async def refresh(
        self, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> GroupTable:
        """Read the home group's table."""
        return await self.read(self.home, timeout, consistency)

    async def learn_groups(self, timeout: float) -> None:
        """Read the table if the home group answers soon. Otherwise the old one stays in use."""
        with suppress(RaftqError):
            await self.refresh(min(timeout, _PROBE_SECONDS))

    async def read(
        self, group: RaftGroup, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> GroupTable:
        """Read what a group knows, and remember it unless a later read has already returned."""
        asked_at = self._clock()
        view = cast(GroupTable, await group.call(GroupsCall(consistency), timeout))
        is_current = consistency is Consistency.LINEARIZABLE
        self._catch_up()
        if group is self.home:
            self._end_borrowing(view.installation)
        if asked_at >= group.seen_at and (is_current or group.view is None):
            group.view = view
            group.queues = () if view.is_retired else {spread.queue for spread in view.queues}
            if is_current:
                group.seen_at, group.is_failing, group.health_at = asked_at, False, self._clock()
            if group is self.home and self._connect is not None:
                self._learn_groups(view)
            for other in self.all:
                if not all(queue in other.queues for queue in self.home.queues):
                    other.probe_at = min(other.probe_at, self._clock() + _RECHECK_SECONDS)
            self._publish()
        return view

    def _learn_groups(self, table: GroupTable) -> None:
        """Add or update the groups in a table, and send no new tasks to those that it omits."""
        for entry in table.groups:
            self._learn(entry, table.installation)
        for group in self.all[1:]:  # All except the home group.
            # A table that was restored from a backup can omit a group. New workers cannot find it.
            if group.state is GroupState.OPEN and table.entry(group.number) is None:
                group.state = GroupState.DRAINING

    def _learn(self, entry: GroupEntry, installation: str) -> None:
        if self._borrowed is None:
            self.home.endpoints.has_groups = True
        if (group := self._groups.get(entry.number)) is None:
            group = self.connect_to(entry.number, entry.addresses)
            group.endpoints.identity = ClusterIdentity(cluster_id=entry.cluster_id)
        identity = group.endpoints.identity
        group.state, group.is_abandoned = entry.state, partial(self._is_abandoned, group)
        if group.listed_id not in (None, entry.cluster_id):
            identity.cluster_id = entry.cluster_id
            group.endpoints.drop_nodes()
            group.probe_at = min(group.probe_at, self._clock())
        group.listed_id = entry.cluster_id
        group.endpoints.seeds = parse_addresses(entry.addresses)
        # A joining cluster may not know its number yet.
        identity.group = None if entry.state is GroupState.JOINING else entry.number
        identity.installation = installation if self._borrowed is None else ""
        self._groups.setdefault(entry.number, group)

    def _publish(self) -> None:
        """Share the table and the health of the groups, if there are or were extra groups."""
        table, read_at, shared = self.home.view, self.home.seen_at, self._shared
        if not self._view_key or table is None:
            return
        is_worth_sharing = bool(table.groups) if shared is None else read_at >= shared.read_at
        if is_worth_sharing:
            health = {group.number: Health(group.is_failing, group.health_at) for group in self.all}
            self._shared = SharedView(table, read_at, health, self._clock())
            shared_views.publish(self._view_key, self._shared)

    def _catch_up(self) -> None:
        """Take over the shared view where it is newer than this client's."""
        shared, home = shared_views.latest(self._view_key), self.home
        if shared is not None and shared is not self._shared and not home.transport.is_closed:
            if shared.read_at > home.seen_at or home.view is None:
                self._take_table(shared.table, shared.read_at)
            if self._installation == shared.table.installation:
                self._take_health(shared)
        self._shared = shared

    def _take_health(self, shared: SharedView) -> None:
        """Adopt other clients' newer reports of which groups fail, and probe those groups soon."""
        for group in self.all:
            health = shared.health.get(group.number)
            cutoff = max(group.health_at, self._clock() - _STALE_SECONDS)
            if health is not None and health.at > cutoff:
                group.is_failing, group.health_at = health.is_failing, health.at
                if health.is_failing:
                    group.probe_at = min(group.probe_at, health.at + _RECHECK_SECONDS)

    @property
    def _installation(self) -> str:
        return "" if self.home.view is None else self.home.view.installation

    def _take_table(self, table: GroupTable, read_at: float) -> None:
        """Adopt a table of groups that another client with the same addresses has read.

        Another cluster may have those addresses by now, so the table of an unknown installation is
        only *borrowed* until the home group confirms it. The order of the steps matters, because
        another thread or a signal handler may adopt the same table between any two of them.
        """
        home = self.home
        borrows_other_installation = self._borrowed not in (None, table.installation)
        if borrows_other_installation:
            self._end_borrowing(installation=None)  # Drops the groups that were borrowed before.
        has_extra_groups = len(self._groups) > 1  # Other threads add them after `_borrowed` is set.
        is_new_installation = table.installation not in (self._borrowed, self._installation)
        if is_new_installation:
            if has_extra_groups:
                return  # These groups are confirmed, so only the home group can replace them.
            home.endpoints.expects_groups = self._needs_confirmation = bool(table.groups)
            self._borrowed = table.installation if table.groups else None
        if table.groups:
            self._learn_groups(table)
            home.queues = {spread.queue for spread in table.queues}
            home.view, home.seen_at = table, read_at

    async def confirm(self, timeout: float) -> None:
        """Give the home group one short chance to confirm or replace a borrowed table."""
        if self.has_groups and self._needs_confirmation:
            limit = _CONFIRM_FAILING_SECONDS if self.home.is_failing else _CONFIRM_SECONDS
            try:
                await self.refresh(min(limit, timeout / 2))
            except RequestError:  # It rejects the token, or its version has no groups.
                self._end_borrowing(None)
            except RaftqError:
                self.failed(self.home)
            self._needs_confirmation = False

    def _end_borrowing(self, installation: str | None) -> None:
        """Drop the groups learned from another client, unless they belong to `installation`."""
        if self._borrowed is None:
            return
        home = self.home
        if installation == self._borrowed:  # The home group has confirmed the borrowed table.
            for extra_group in self.all[1:]:
                extra_group.endpoints.identity.installation = installation or ""
            home.endpoints.has_groups = True
        else:
            for extra_group in self.all[1:]:
                extra_group.state = GroupState.RETIRED
                self._groups.pop(extra_group.number, None)
                self._dropped.append(extra_group)
            home.view, home.queues, home.seen_at, home.is_failing = None, (), -math.inf, False
        self._borrowed, self._needs_confirmation = None, False

    def keep_fresh(self, *, all_groups: bool = True) -> None:
        """Start the background reads that are due. Call this on an event loop."""
        self._catch_up()
        now, endpoints = self._clock(), self.home.endpoints
        if endpoints.have_groups_changed:
            endpoints.have_groups_changed = False
            self.home.probe_at = -math.inf
        for group in list(self._groups.values()) if all_groups else [self.home]:
            probe = group.probe
            is_idle = probe is None or probe.done() or probe.get_loop().is_closed()
            if now >= group.probe_at and is_idle and group.holds_tasks:
                group.probe_at = now + REFRESH_SECONDS
                group.probe = asyncio.create_task(self._probe(group))

    async def _is_abandoned(self, group: RaftGroup, timeout: float) -> bool:
        """Return whether a group may still accept tasks, although the table keeps workers away."""
        age_max_seconds = abandoned.TRUST_SECONDS if group.holds_tasks else 0
        await self._renew_table(age_max_seconds, timeout)  # This updates `holds_tasks`.
        if group.holds_tasks:
            return False
        try:  # A closed group rejects new tasks itself, and still answers retries correctly.
            return not (await self.read(group, min(timeout, _PROBE_SECONDS))).is_retired
        except RaftqError:  # Without an answer, assume that it was never closed.
            return True

    async def _renew_table(self, age_max_seconds: float, timeout: float) -> None:
        """Refresh the table in the background, and wait briefly for that if it is too old."""
        home, now = self.home, self._clock()
        # Start a probe before the table is too old, so that most calls need not wait.
        if now - max(home.seen_at, self._probe_requested_at) >= _RECHECK_SECONDS:
            home.probe_at, self._probe_requested_at = min(home.probe_at, now), now
            self.keep_fresh(all_groups=False)
        if home.seen_at < now - age_max_seconds:
            await self._wait_for_table(now - age_max_seconds, timeout, began_at=now)

    async def _wait_for_table(self, read_since: float, timeout: float, began_at: float) -> None:
        """Wait briefly until the table's last read (`home.seen_at`) is no older than `read_since`.

        Otherwise the old table stays in use, because calls must work while the home group is down.
        """
        home = self.home
        is_down = home.is_failing and began_at - home.health_at < _STALE_SECONDS
        full_wait_seconds = _CONFIRM_FAILING_SECONDS if is_down else _PROBE_SECONDS
        deadline = began_at + min(timeout, full_wait_seconds)
        while home.seen_at < read_since:
            if self._read_failed_at >= began_at - abandoned.TRUST_SECONDS:
                return  # A read has just failed, so waiting again would only delay every call.
            if (seconds_left := deadline - self._clock()) <= 0:
                if timeout >= full_wait_seconds:  # A shorter wait does not prove an outage.
                    self._read_failed_at = deadline
                return
            home.probe_at = min(home.probe_at, began_at)  # So that `keep_fresh` starts a probe.
            self.keep_fresh(all_groups=False)
            probe = home.probe
            if probe is not None and probe.get_loop() is asyncio.get_running_loop():
                await asyncio.wait([probe], timeout=seconds_left)
            else:  # The probe belongs to another thread, whose loop may not be running.
                with suppress(RaftqError):
                    await self.refresh(seconds_left)
                deadline = min(deadline, self._clock())  # A failed read counts as a timeout.

    async def _probe(self, group: RaftGroup) -> None:
        due_at = self._clock() + _PROBE_SECONDS
        try:
            await self.read(group, _PROBE_SECONDS)
            while group.probe_at == -math.inf:  # The table changed again during the read.
                group.probe_at = self._clock() + REFRESH_SECONDS
                await self.read(group, _PROBE_SECONDS)
        except RaftqError:  # The calls that need this group report its errors.
            if group is self.home:  # The process may have been suspended since `due_at`.
                self._read_failed_at = min(self._clock(), due_at)
            self.failed(group)
            if group is self.home and group.view is None and group.endpoints.has_groups:
                with suppress(RaftqError):  # One node can list the others without a majority.
                    await self.refresh(_PROBE_SECONDS, Consistency.STALE)

    def failed(self, group: RaftGroup) -> None:
        """Avoid a group for new tasks until it answers a read again."""
        self._catch_up()
        now = self._clock()
        is_news = not group.is_failing or now - group.health_at >= _RECHECK_SECONDS
        group.probe_at = min(group.probe_at, now + _RECHECK_SECONDS)
        if is_news:
            group.is_failing, group.health_at = True, now
            self._publish()

    def candidates(self, queues: Collection[str]) -> list[RaftGroup]:
        """Return the groups that are expected to take new tasks for all of these queues."""
        return [group for group in list(self._groups.values()) if self._takes(group, queues)]

    def _takes(self, group: RaftGroup, queues: Collection[str]) -> bool:
        if group.is_failing or group.state is not GroupState.OPEN:
            return False
        # A group that has not been read yet normally has every queue of the home group.
        group_queues = self.home.queues if group.view is None else group.queues
        return group is self.home or all(
            queue in group_queues and queue in self.home.queues for queue in queues
        )

    def choose(self, queues: Collection[str], tasks: int = 1) -> RaftGroup:
        """Return the group for new tasks: the previous one for a while, then the least busy one.

        With `tasks=0`, the group is for a draft, whose id may become final before it is sent.
        """
        self._catch_up()
        now, is_final = self._clock(), tasks == 0
        if self.home.endpoints.have_groups_changed and not self.home.is_failing:
            # Sending the tasks reads the table again. Until then, any extra group may be retired.
            self._stay = _Stay(self.home, now + _STAY_SECONDS)
        stay = self._stay
        is_usable = self._takes(stay.group, queues) and not stay.group.is_full(now, is_final)
        if stay.has_ended(now) or not is_usable:
            usable, assigned = self._usable(queues, now, is_final), self._assignment.own(self._open)
            group = _least_busy(usable, assigned, now, self._random)
            stay = self._stay = _Stay(group, now + _STAY_SECONDS)
        stay.tasks += tasks
        self._assignment.count(tasks)
        return stay.group

    def _usable(self, queues: Collection[str], now: float, is_final: bool) -> list[RaftGroup]:
        """Return the groups that are most likely to accept new tasks, and at least one."""
        candidates = self.candidates(queues) or [self.home]
        groups = [group for group in candidates if not group.is_full(now, is_final)]
        if not groups:
            return [min(candidates, key=lambda group: group.full_at)]
        if self.home not in groups:
            return groups
        # After an idle period, only the home group is certain to exist.
        return [group for group in groups if now - group.seen_at < _STALE_SECONDS] or [self.home]

    @property
    def _open(self) -> list[RaftGroup]:
        return [group for group in self.all if group.state is GroupState.OPEN]

    def renew_assignment(self) -> None:
        """Keep the groups of a busy producer up to date. Call this on an event loop."""
        if self._assignment.is_due:
            self._assignment.renew(len(self._open))

    async def close(self) -> None:
        """Close the connections to the extra groups."""
        loop = asyncio.get_running_loop()
        self.home.endpoints.on_groups_changed = None
        await self._assignment.close()
        for group in [*self.all, *self._dropped]:
            if group.probe is not None and group.probe.get_loop() is loop:
                await cancel_and_wait(group.probe)
            if group is not self.home:
                await group.transport.close()
