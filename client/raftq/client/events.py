"""Event iterators, which merge one `EventStream` for each Raft group.

The *home* group is the one that the client connects to, and all others are *extra* groups.
The home group's node reports whether there are other groups, so with one group there is no further
request or asyncio task. A group that appears later is read from the start of its log, because it
may have received tasks before the subscriber learned of it.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, Self, TypeAlias

from raftq._aliases import released_names
from raftq.client.event_subscriptions import EventStream, SubscriptionManager, WantedEvents
from raftq.client.groups.by_task import from_all, group_of
from raftq.client.groups.directory import Directory
from raftq.client.groups.paging import groups_with
from raftq.client.transport.fail_fast import DOWN_AFTER_SECONDS, RECHECK_SECONDS
from raftq.protocol.errors import InvalidRequest, OutcomeUnknown, RaftqError, UnavailableError
from raftq.protocol.events import Position, TaskEvent
from raftq.protocol.placement import HOME, spread_group

_LOG_START: Final = Position(0)
_DISCOVERY_PAUSE_SECONDS: Final = 1.0
_Run: TypeAlias = Callable[[Callable[[object], Coroutine[Any, Any, bool | None]]], bool | None]


@released_names("begin end end_soon fill has_events take")
class Events:
    """An asynchronous iterator of task events, which runs until it is closed.

    After an error such as `UnavailableError`, the next iteration resumes where the last one
    stopped. The subscription starts on `async with`, or otherwise with the first iteration.
    """

    def __init__(
        self,
        follower: SubscriptionManager,
        wanted: WantedEvents,
        after: Position | None,
        timeout: float,
        directory: Directory | None = None,
        positions: Mapping[int, Position] | None = None,
    ) -> None:
        self._manager = follower  # The parameter keeps its released name.
        self._wanted = wanted
        self._timeout = timeout
        self._directory = directory
        self._resumes_from_log_index = after is not None
        self._starts = dict(positions or {})
        self._default_start = _LOG_START if positions else None
        """Where a group without a position starts. None means now."""
        self._home = EventStream(follower, wanted, self._starts.get(HOME, after), timeout)
        self._streams = {HOME: self._home}
        self._fills: dict[int, asyncio.Task[RaftqError | None]] = {}
        """The streams that are being filled. Nothing is taken from them, even by another thread."""
        self._discovery: asyncio.Task[list[int] | RaftqError] | None = None
        """A read of the table. The other groups' events must not wait for the home group."""
        self._has_begun = self._must_read_table = False

    def __del__(self) -> None:
        """End the subscription when the iterator is dropped, for example after a `break`."""
        self._end_soon()

    @property
    def position(self) -> Position | None:
        """The position after the last returned event, from which any program can resume.

        It is None until the first connection, unless a starting position was given. With several
        Raft groups it covers only the home group; see `positions`.
        """
        return self._home.position

    @property
    def positions(self) -> dict[int, Position]:
        """The position in each Raft group, by its number. Pass it to `events` to resume."""
        streams = list(self._streams.items())
        return self._starts | {number: at for number, x in streams if (at := x.position)}

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TaskEvent:
        if not self._has_events and not await self._fill():
            raise StopAsyncIteration
        return self._take()

    async def _begin(self) -> None:
        """Subscribe at a node, unless already subscribed. Raises the same errors as `fill`."""
        self._must_read_table |= self._is_home_optional
        await self._begin_stream(HOME)
        self._must_read_table |= self._home.take_group_change()
        if self._must_read_table:
            self._add_streams(await self._extra_groups())
            self._must_read_table = False
        self._has_begun, self._default_start = True, _LOG_START
        if self._streams.keys() - {HOME}:
            await from_all([self._begin_stream(number) for number in self._streams])

    async def _begin_stream(self, group: int) -> None:
        """Subscribe to one group, unless its stream was dropped or is already being read."""
        timeout = self._timeout
        if self._directory is not None and self._directory.has_groups:
            # A short timeout keeps a group that is down from stalling the others.
            is_optional_home = group == HOME and self._is_home_optional
            timeout = min(timeout, RECHECK_SECONDS if is_optional_home else DOWN_AFTER_SECONDS)
        try:
            if group in self._streams and group not in self._fills:
                await self._streams[group].begin(timeout)
        except RaftqError as error:
            self._fail(group, error)

    @property
    def _is_home_optional(self) -> bool:
        """Whether the subscription can continue while the home group is down.

        It can if it follows one task, whose id encodes the number of an extra group that is in use.
        The task is then in that group, unless an id in the home group has that form by chance.
        """
        if not self._wanted.task_id or self._directory is None:
            return False
        extra_group_number = spread_group(self._wanted.task_id)
        group = self._directory.known(extra_group_number) if extra_group_number else None
        return group is not None and group.holds_tasks

    def _take(self) -> TaskEvent:
        """Return the next buffered event."""
        return (self._buffered() or self._home).take()

    @property
    def _has_events(self) -> bool:
        """Whether an event is buffered."""
        return self._buffered() is not None

    def _buffered(self) -> EventStream | None:
        for number, stream in self._streams.items():
            if stream.has_events and number not in self._fills:
                return stream
        return None

    async def _fill(self) -> bool:
        """Wait until an event is buffered. Return False if the iterator was closed instead.

        Raises:
            EventsLost: No reachable node still has the next events.
            UnavailableError: No node could be reached in time.
        """
        while not self._has_events and not self._home.is_ended:
            try:
                if not self._has_begun:
                    await self._begin()
            except RaftqError:
                if not self._home.is_ended:
                    raise
            self._must_read_table |= self._home.take_group_change()
            if self._must_read_table and self._discovery is None and not self._home.is_ended:
                self._must_read_table = False
                self._discovery = asyncio.create_task(self._discover())
            is_alone = self._streams.keys() <= {HOME} and not self._tasks()
            await (self._home.fill() if is_alone else self._fill_any())
        return self._has_events

    async def _fill_any(self) -> None:
        """Wait for any stream. The others keep waiting, so their failover is not interrupted."""
        for number, stream in self._streams.items():
            if number not in self._fills:
                self._fills[number] = asyncio.create_task(_fill(stream))
        await asyncio.wait(self._tasks(), return_when=asyncio.FIRST_COMPLETED)
        if (discovery := self._discovery) is not None and discovery.done():
            self._discovery = None
            found = [] if discovery.cancelled() else discovery.result()
            if isinstance(found, RaftqError):
                self._must_read_table = True
                raise found
            self._add_streams(found)
        for number, task in list(self._fills.items()):
            if task.done():
                del self._fills[number]
                if not task.cancelled() and (error := task.result()):
                    self._fail(number, error)

    def _tasks(self) -> list[asyncio.Task[Any]]:
        return [*self._fills.values(), *([self._discovery] if self._discovery else [])]

    def _fail(self, number: int, error: RaftqError) -> None:
        """Raise a stream's error, unless its group was retired and may have been stopped."""
        group = None if self._directory is None else self._directory.known(number)
        if group is None:
            raise error
        if number == HOME and isinstance(error, UnavailableError) and self._is_home_optional:
            del self._streams[HOME]
        elif group.holds_tasks:
            raise group.named(error)
        else:
            self._streams.pop(number).end()

    async def _discover(self) -> list[int] | RaftqError:
        """Read the table once the home group answers. A new group loses no event meanwhile."""
        while not self._home.is_ended:
            try:
                return await self._extra_groups()
            except UnavailableError, OutcomeUnknown:
                await asyncio.sleep(_DISCOVERY_PAUSE_SECONDS)
            except RaftqError as error:
                if not self._home.is_ended:
                    return error
        return []

    async def _extra_groups(self) -> list[int]:
        """Return the numbers of the extra groups that can have the wanted events."""
        if self._directory is None:
            return []
        if (task_id := self._wanted.task_id) is None:
            groups = await groups_with(self._directory, self._wanted.queue, self._timeout)
        else:
            groups = [await group_of(self._directory, spread_group(task_id), self._timeout)]
        return [each.number for each in groups if each.number != HOME and each.holds_tasks]

    def _add_streams(self, groups: list[int]) -> None:
        """Create the missing streams of these extra groups, each at its start position."""
        if groups and self._resumes_from_log_index and not self._has_begun:
            raise InvalidRequest(
                "a log index is a position in the home group only, but these events also come from "
                "other groups; resume from `positions`, or with --after 0:17,1:42"
            )
        for group in groups:
            if self._directory and group not in self._streams and not self._home.is_ended:
                manager = self._manager.for_group(self._directory, group)
                start = self._starts.get(group, self._default_start)
                self._streams[group] = EventStream(manager, self._wanted, start, self._timeout)

    async def close(self) -> None:
        """End the subscription and any iteration that is waiting. This is idempotent."""
        self._end()
        await asyncio.sleep(0)  # Let the transport close its socket.

    def _end(self) -> None:
        """End the subscription without waiting for the socket to be closed."""
        for stream in (self._home, *self._streams.values()):
            stream.end()
        for task in self._tasks():
            task.cancel()

    def _end_soon(self) -> None:
        """End the subscription from any thread, without waiting."""
        for stream in (self._home, *self._streams.values()):
            stream.end_soon()


async def _fill(stream: EventStream) -> RaftqError | None:
    """Fill a stream. The error is returned, because a dropped iterator would never retrieve it."""
    try:
        await stream.fill()
    except RaftqError as error:
        return error
    return None


class BlockingEvents:
    """The blocking form of `Events`. Only one thread at a time may iterate over it."""

    def __init__(self, events: Events, run: _Run) -> None:
        self._events = events
        self._run = run

    @property
    def position(self) -> Position | None:
        """The position after the last returned event; see `Events.position`."""
        return self._events.position

    @property
    def positions(self) -> dict[int, Position]:
        """The position in each Raft group; see `Events.positions`."""
        return self._events.positions

    def __enter__(self) -> Self:
        self._run(lambda _: self._events._begin())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> TaskEvent:
        if not self._events._has_events and not self._run(lambda _: self._events._fill()):
            raise StopIteration
        return self._events._take()

    def close(self) -> None:
        """End the subscription. This is idempotent."""
        self._events._end_soon()
