"""What a client knows about the Raft groups of its installation, and its connections to them.

The home group reports in its handshake, and in a notification, that extra groups exist. Only then
does a client read the table. A stale table is harmless, because every group that is not retired
takes spread tasks.
"""

import asyncio
import math
from collections.abc import Callable, Collection
from random import Random
from typing import Final, cast

from raftq.client.transport.endpoints import Endpoints, parse_addresses
from raftq.client.transport.retries import CallTransport
from raftq.protocol.calls import Call
from raftq.protocol.errors import InvalidRequest, RaftqError
from raftq.protocol.fields import Consistency
from raftq.protocol.groups import GroupEntry, GroupsCall, GroupState, GroupTable
from raftq.protocol.placement import HOME

REFRESH_SECONDS: Final = 10.0
_RECHECK_SECONDS: Final = 1.0
"""How soon a group is read again if it failed, or lacks a spread queue."""
_PROBE_SECONDS: Final = 2.0
_STALE_SECONDS: Final = 3 * REFRESH_SECONDS
_STAY_SECONDS: Final = 0.1
"""How long a producer keeps to one group, so that its calls share log entries."""
_STAY_TASKS: Final = 256


class RaftGroup:
    """One Raft group as a client sees it. Several threads may share it."""

    def __init__(self, number: int, endpoints: Endpoints, transport: CallTransport) -> None:
        self.number: Final = number
        self.endpoints: Final = endpoints
        self.transport: Final = transport
        self.state = GroupState.OPEN
        self.view: GroupTable | None = None
        """The group's own latest answer to `GroupsCall`."""
        self.queues: Collection[str] = ()
        """The spread queues for which it takes tasks."""
        self.seen_at = self.probe_at = -math.inf
        self.probe: asyncio.Task[None] | None = None
        self.is_failing = False
        self.calls: Final[dict[object, None]] = {}
        """The enqueues in progress."""

    @property
    def holds_tasks(self) -> bool:
        return self.state is GroupState.OPEN or self.state is GroupState.DRAINING

    async def call(self, call: Call, timeout: float) -> object:
        """Execute a call in this group. An error names the group."""
        try:
            return await self.transport.call(call, timeout)
        except RaftqError as error:
            if self.number == HOME:
                raise
            raise self.named(error) from None

    def named(self, error: RaftqError) -> RaftqError:
        """Return an error that names this group, unless it is the home group."""
        if self.number == HOME:
            return error
        facts = {**error.facts, "group": self.number}
        return type(error)(f"group {self.number}: {error.message}", **facts)


class Directory:
    """The groups that one client knows. Its clock is that of the home group's endpoints."""

    def __init__(
        self,
        home: RaftGroup,
        connect: Callable[[Endpoints], CallTransport] | None,
        random: Random,
        clock: Callable[[], float],
    ) -> None:
        self.home: Final = home
        self._connect = connect
        self._random = random
        self._clock = clock
        self._groups: dict[int, RaftGroup] = {HOME: home}
        self._chosen, self._stay_until, self._stay_tasks = home, -math.inf, 0

    @property
    def has_groups(self) -> bool:
        return self.home.endpoints.has_groups

    @property
    def all(self) -> list[RaftGroup]:
        """Every known group, in order of their numbers, beginning with the home group."""
        return [group for _, group in sorted(self._groups.items())]

    @property
    def live(self) -> list[RaftGroup]:
        """The known groups that may hold unfinished tasks."""
        return [each for each in self.all if each.holds_tasks]

    def known(self, number: int) -> RaftGroup | None:
        return self._groups.get(number)

    async def find(self, number: int, timeout: float) -> RaftGroup | None:
        """Return a group, or None if the current table does not list it either."""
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

    async def read(
        self, group: RaftGroup, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> GroupTable:
        """Read what a group knows, and remember it unless a later read has already returned."""
        asked_at = self._clock()
        view = cast(GroupTable, await group.call(GroupsCall(consistency), timeout))
        is_current = consistency is Consistency.LINEARIZABLE
        if asked_at >= group.seen_at and (is_current or group.view is None):
            group.view = view
            group.queues = () if view.is_retired else {each.queue for each in view.queues}
            if is_current:
                group.seen_at, group.is_failing = asked_at, False
            if group is self.home and self._connect is not None:
                for entry in view.groups:
                    self._learn(entry)
            for each in self.all:
                if not all(queue in each.queues for queue in self.home.queues):
                    each.probe_at = min(each.probe_at, self._clock() + _RECHECK_SECONDS)
        return view

    def _learn(self, entry: GroupEntry) -> None:
        self.home.endpoints.has_groups = True
        group = self._groups.get(entry.number) or self.connect_to(entry.number, entry.addresses)
        group.state = entry.state
        group.endpoints.replace_seeds(parse_addresses(entry.addresses))
        # A joining cluster may not know its number yet.
        group.endpoints.group = None if entry.state is GroupState.JOINING else entry.number
        self._groups.setdefault(entry.number, group)

    def keep_fresh(self, *, all_groups: bool = True) -> None:
        """Start the background reads that are due. Call this on an event loop."""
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

    async def _probe(self, group: RaftGroup) -> None:
        try:
            await self.read(group, _PROBE_SECONDS)
        except RaftqError:  # The calls that need this group report its errors.
            self.failed(group)

    def failed(self, group: RaftGroup) -> None:
        """Avoid a group for new tasks until it answers a read again."""
        group.is_failing = True
        group.probe_at = min(group.probe_at, self._clock() + _RECHECK_SECONDS)

    def candidates(self, queues: Collection[str]) -> list[RaftGroup]:
        """Return the groups that are expected to take new tasks for all of these queues."""
        return [each for each in list(self._groups.values()) if self._takes(each, queues)]

    def _takes(self, group: RaftGroup, queues: Collection[str]) -> bool:
        if group.is_failing or group.state is not GroupState.OPEN:
            return False
        return group is self.home or all(
            queue in group.queues and queue in self.home.queues for queue in queues
        )

    def choose(self, queues: Collection[str], tasks: int = 1) -> RaftGroup:
        """Return the group for new tasks: the previous one for a while, then the least busy one."""
        now = self._clock()
        if self.home.endpoints.have_groups_changed and not self.home.is_failing:
            # Sending the tasks reads the table again. Until then, any extra group may be retired.
            self._chosen, self._stay_until, self._stay_tasks = self.home, now + _STAY_SECONDS, 0
        group = self._chosen
        is_over = now >= self._stay_until or self._stay_tasks >= _STAY_TASKS
        if is_over or not self._takes(group, queues):
            groups = self.candidates(queues) or [self.home]
            # After an idle period, only the home group is certain to exist.
            if not self.home.is_failing:
                recent = [each for each in groups if now - each.seen_at < _STALE_SECONDS]
                groups = recent or [self.home]
            fewest = min(len(each.calls) for each in groups)
            group = self._random.choice([each for each in groups if len(each.calls) == fewest])
            self._chosen, self._stay_until, self._stay_tasks = group, now + _STAY_SECONDS, 0
        self._stay_tasks += tasks
        return group

    async def close(self) -> None:
        """Close the connections to the extra groups."""
        loop = asyncio.get_running_loop()
        for group in self.all:
            if group.probe is not None and group.probe.get_loop() is loop:
                group.probe.cancel()
                await asyncio.wait([group.probe])
            if group is not self.home:
                await group.transport.close()
