"""A client's event subscriptions, with failover between nodes and without gaps or duplicates.

Every node emits the same events at the same positions. When a connection breaks or a node hangs,
a stream therefore asks another node to resume after the last position that it received.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple, Protocol, cast
from weakref import WeakValueDictionary

import msgpack
from msgspec import Struct

from raftq.client.groups.directory import Directory
from raftq.client.transport.clock import wait_at_most
from raftq.client.transport.connection import ATTEMPT_SECONDS
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import dial, handshake_error, unreachable
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.client.transport.frames import request_frame
from raftq.client.transport.pending_calls import reply_from_wire
from raftq.client.transport.retries import backoff_seconds, closed_error
from raftq.common.addresses import address_text
from raftq.protocol import events, limits
from raftq.protocol.errors import (
    ConnectionLost,
    EventsLost,
    Forbidden,
    NoLeader,
    OutcomeUnknown,
    RaftqError,
    UnavailableError,
)
from raftq.protocol.events import (
    SUBSCRIBE,
    Position,
    Subscribe,
    Subscribed,
    TaskEvent,
    too_many_subscriptions,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.groups import GroupsCall, GroupTable
from raftq.protocol.replies import HelloReply
from raftq.protocol.wire import codec

_SUBSCRIBE_SECONDS: Final = 2.0
"""How long one node may take to determine the current log position."""
_SUBSCRIPTION: Final = 1
"""The subscription id is constant, because each subscription has its own connection."""
_FAILOVER_ERRORS: Final = (UnavailableError, OutcomeUnknown, EventsLost)
SILENCE_SECONDS: Final = 3 * limits.EVENT_MARK_MS / 1_000
"""A node that is silent for this long is abandoned. A live node reports its position more often."""
_READ_BYTES: Final = 64 * limits.KIB


class Link(Protocol):
    """A subscription at one node; see `EventConnection`."""

    have_groups_changed: bool

    def next_update(self) -> TaskEvent | Position | None:
        """Return the next event or position that has arrived, or None."""
        ...

    async def wait(self) -> None: ...

    def close(self) -> None: ...


class EventConnection:
    """A dedicated connection for one event subscription, created by `SubscriptionManager.link`.

    It is read only as fast as the program consumes events. A backlog therefore stays at the node,
    which bounds it, and does not delay the program's calls.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._unpacker = codec.new_reply_unpacker()
        self._last_id = 0
        self.first_bytes = b""
        """The first bytes received, which identify the peer if it is not a node."""
        self.have_groups_changed = False
        """Whether the node has reported extra groups, or a change of them. The reader resets it."""
        self.on_member: Callable[[list[object]], None] = lambda _: None
        """Receives the parameters of each `member` notification."""

    async def hello(self, params: list[object]) -> HelloReply:
        """Perform the handshake. This must be the first call."""
        hello = reply_from_wire(HelloReply, await self._request("hello", params))
        self.have_groups_changed |= hello.has_groups
        return hello

    async def subscribe(self, request: Subscribe) -> Position:
        """Subscribe, and return the position after which events start."""
        start = reply_from_wire(Subscribed, await self._request(SUBSCRIBE, request))
        return Position.after(start.index, start.number)

    async def read_table(self, call: GroupsCall) -> GroupTable:
        frame = request_frame(self._last_id + 1, limits.TIMEOUT_MS_DEFAULT, call)
        return reply_from_wire(GroupTable, await self._exchange(frame))

    async def _request(self, method: str, params: object) -> object:
        return await self._exchange(codec.encode([0, self._last_id + 1, method, params]))

    async def _exchange(self, frame: bytes) -> object:
        self._last_id += 1
        self._writer.write(frame)
        while True:
            for message in self._messages():
                match message:
                    case [1, int(call_id), None, result] if call_id == self._last_id:
                        return result
                    case [1, _, error, _] if error is not None:
                        raise codec.error_from_wire(error)
                    case _:
                        pass  # A notification about the cluster.
            await self.wait()

    def next_update(self) -> TaskEvent | Position | None:
        """Return the next event or position that has arrived, or None.

        Raises:
            RaftqError: The node ended the subscription.
        """
        for message in self._messages():
            match message:
                # The first parameter is the subscription's id.
                case [2, events.EVENT, [*params]]:
                    return reply_from_wire(TaskEvent, params[1:])
                case [2, events.EVENT_MARK, [*params]]:
                    heartbeat = reply_from_wire(_Heartbeat, params[1:])
                    return Position.after(heartbeat.index, heartbeat.number)
                case [2, events.EVENTS_END, [_, error, *_]]:
                    raise codec.error_from_wire(error)
                case _:
                    pass  # It does not concern the subscription.
        return None

    def _messages(self) -> Iterator[list[Any]]:
        """Yield the buffered messages, or raise ConnectionLost if they are malformed."""
        try:
            for message in self._unpacker:
                if not isinstance(message, list):
                    raise ValueError("a message is not an array")
                fields = cast("list[object]", message)
                match fields:
                    case [2, "groups", _]:
                        self.have_groups_changed = True
                    case [2, "member", params] if isinstance(params, list):
                        self.on_member(cast("list[object]", params))
                    case _:
                        yield fields
        except (ValueError, msgpack.UnpackException) as error:
            raise ConnectionLost(f"the node does not speak the native protocol: {error}") from None

    async def wait(self) -> None:
        """Wait for more data; raise ConnectionLost if the connection breaks or stays silent."""
        try:
            async with asyncio.timeout(SILENCE_SECONDS):
                data = await self._reader.read(_READ_BYTES)
        except TimeoutError:
            raise ConnectionLost("the node stopped responding") from None
        except OSError as error:
            error.__traceback__ = None  # The reader keeps the error, whose frames refer to it.
            raise ConnectionLost(f"the connection to the node broke: {error}") from None
        if not data:
            raise ConnectionLost("the connection to the node broke")
        self.first_bytes = self.first_bytes or data
        self._unpacker.feed(data)

    def close(self) -> None:
        self._writer.transport.abort()


class _Heartbeat(Struct, array_like=True, frozen=True):
    index: int
    number: int | None


class SubscriptionManager:
    """Opens and tracks the event subscriptions of one client."""

    def __init__(
        self,
        seeds: list[Address],
        random: Random,
        *,
        clock: Callable[[], float],
        name: str = "",
        credentials: ClientCredentials | None = None,
    ) -> None:
        self.random = random
        self._clock = clock
        self._name = name
        self._credentials = ClientCredentials() if credentials is None else credentials

        # Calls have their own endpoints, which prefer the leader. Events are better served by other
        # nodes.
        self.endpoints = Endpoints(seeds, random, clock)
        self._open: dict[EventStream, None] = {}
        """Modified only by atomic operations, because the loops may run on different threads."""
        self._is_closed = False
        self._group: tuple[Directory, int] | None = None  # Where to look up an extra group's nodes.
        self._children = WeakValueDictionary[int, SubscriptionManager]()  # From `for_group`.

    def for_group(self, directory: Directory, number: int) -> SubscriptionManager:
        """Return a new manager for the nodes of one Raft group. It is closed with this one."""
        child = SubscriptionManager(
            [], self.random, clock=self._clock, name=self._name, credentials=self._credentials
        )
        child._group, child._is_closed = (directory, number), self._is_closed
        self._children[id(child)] = child
        return child

    async def locate(self, timeout: float) -> None:
        """Look up the addresses of the group's nodes, unless they were configured."""
        if self._group is not None:
            directory, number = self._group
            known = (await directory.require(number, timeout)).endpoints
            self.endpoints.seeds = known.known
            self.endpoints.identity = known.identity
            self.endpoints.reread_seeds = known.reread_seeds
            self.endpoints.unconfirmed_seeds = known.unconfirmed_seeds

    async def link(
        self, address: Address, timeout: float, request: Subscribe
    ) -> tuple[Link, str, Position]:
        """Connect to a node and subscribe; return the link, cluster id and starting position.

        `timeout` applies to each step up to the handshake.

        Raises:
            NoLeader: The node is unreachable, is in another cluster, or did not respond in time.
            ConnectionLost: The connection broke.
            RaftqError: The node rejected the client or the subscription.
        """
        endpoints, timeout = self.endpoints, min(timeout, ATTEMPT_SECONDS)
        open_streams = partial(asyncio.open_connection, limit=_READ_BYTES)
        credentials = await self._credentials.for_connection(address)
        link = EventConnection(*await dial(address, credentials, timeout, open_streams))
        try:
            try:
                async with asyncio.timeout(timeout):
                    handshake = link.hello(credentials.hello_params(self._name))
                    hello = await endpoints.identity.verify(address, handshake, link.read_table)
            except (TimeoutError, ConnectionLost) as error:
                raise handshake_error(address, credentials, link.first_bytes, error) from None
            credentials.on_admitted(hello.cluster_id)
            endpoints.learn(hello.nodes, None)
            link.on_member = partial(endpoints.on_notification, address, "member")
            try:
                async with asyncio.timeout(timeout + request.timeout_ms / 1_000):
                    start = await link.subscribe(request)
            except TimeoutError:
                raise unreachable(address, "no answer") from None
            if not endpoints.identity.cluster_id and endpoints.needs_cluster_id:
                # The subscription could never fail over to another node.
                raise unreachable(address, "it belongs to no cluster yet")
        except BaseException:
            link.close()
            raise
        endpoints.succeeded(address)
        return link, hello.cluster_id, start

    def enter(self, stream: EventStream) -> None:
        """Register a subscription on the running loop, until it leaves or the client is closed.

        Raises:
            InvalidRequest: The client is closed.
            RateLimited: Too many subscriptions are open.
        """
        if self._is_closed:
            raise closed_error(may_have_happened=False)
        for other in list(self._open):
            if other.loop is not None and other.loop.is_closed():  # That has closed its link too.
                self.leave(other)
        if stream not in self._open and len(self._open) >= limits.SUBSCRIPTIONS_PER_CLIENT_MAX:
            raise too_many_subscriptions("client")
        stream.loop = asyncio.get_running_loop()
        self._open[stream] = None

    def leave(self, stream: EventStream) -> None:
        self._open.pop(stream, None)

    def close(self) -> None:
        """End all subscriptions."""
        self._is_closed = True
        for reference in self._children.valuerefs():  # Another thread may add one meanwhile.
            if (child := reference()) is not None:
                child.close()
        here = asyncio.get_running_loop()
        for stream in list(self._open):
            if stream.loop is here:
                stream.end()
            else:
                stream.end_soon()


class WantedEvents(NamedTuple):
    """An event filter. Omitted criteria match everything."""

    queue: str | None = None
    states: Collection[TaskState] = ()
    task_id: bytes | None = None
    name: str | None = None
    """Filtered by the client, because nodes do not filter by name."""


class EventStream:
    """The buffered events of one group. After an error, the next `fill` resumes without a gap."""

    def __init__(
        self,
        manager: SubscriptionManager,
        wanted: WantedEvents,
        position: Position | None,
        timeout: float,
    ) -> None:
        self._manager = manager
        self._wanted = wanted
        self.position = position
        """The position after the last taken event, or None until the starting point is known."""
        self._timeout = timeout

        self._received = position
        """The position after everything received, or None until the starting point is known."""
        self._buffer: deque[TaskEvent] = deque()
        self._link: Link | None = None
        self._ended = asyncio.Event()
        self.loop: asyncio.AbstractEventLoop | None = None
        """The link must be closed on this loop, but any thread may collect the iterator."""
        self._address: Address = ("", 0)
        self._cluster = ""  # The id of the cluster so far. A failover must stay in that cluster.

    @property
    def is_ended(self) -> bool:
        return self._ended.is_set()

    def take_group_change(self) -> bool:
        """Return whether the node has reported extra groups, or a change, since the last call."""
        link = self._link
        if link is None or not link.have_groups_changed:
            return False
        link.have_groups_changed = False
        return True

    async def begin(self, timeout: float) -> None:
        """Subscribe at a node, unless already subscribed. Raises the same errors as `fill`."""
        if self._link is None:
            self._link = await self._connected(timeout)

    def take(self) -> TaskEvent:
        """Return the next buffered event."""
        event = self._buffer.popleft()
        self.position = event.position if self._buffer else self._received
        return event

    @property
    def has_events(self) -> bool:
        """Whether an event is buffered."""
        return bool(self._buffer)

    async def fill(self) -> None:
        """Wait until an event is buffered, the groups have changed, or the stream has ended."""
        attempts = 0
        while not self._buffer and not self.is_ended:
            link = self._link
            try:
                if link is None:
                    link = self._link = await self._connected(self._timeout)
                if self._receive(link):
                    attempts = 0
                elif link.have_groups_changed:
                    return
                else:
                    await link.wait()
            except (*_FAILOVER_ERRORS, Forbidden):
                if self.is_ended:
                    break
                if link is None:
                    raise
                self._manager.endpoints.failed(self._address)
                self._unlink()
                await self._pause(attempts)
                attempts += 1

    def _receive(self, link: Link) -> bool:
        """Buffer the events that the node has sent, and return whether it sent anything."""
        has_received = False
        while (update := link.next_update()) is not None:
            has_received = True
            received = self._received
            assert received is not None, "a node reports the starting position before any event"
            if isinstance(update, TaskEvent):
                position = update.position
                if position > received and self._wanted.name in (None, update.name):
                    self._buffer.append(update)
            else:
                position = update
            self._received = max(position, received)
        if not self._buffer:
            self.position = self._received
        return has_received

    def _unlink(self) -> None:
        """Close the current link. The subscription may continue at another node."""
        link, self._link = self._link, None
        if link is not None:
            link.close()

    def end(self) -> None:
        """End the subscription without waiting for the socket to be closed. This is idempotent."""
        self._ended.set()
        self._unlink()
        self._manager.leave(self)

    def end_soon(self) -> None:
        """End the subscription from any thread, without waiting."""
        if self.loop is None:
            self._ended.set()
        elif not self.is_ended:
            with suppress(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(self.end)

    async def _connected(self, timeout: float) -> Link:
        """Subscribe at the best node, trying others until the timeout.

        `EventsLost` is raised only after every node was asked, because each node keeps events since
        its own start.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        self._manager.enter(self)
        await self._manager.locate(timeout)
        endpoints, attempts = self._manager.endpoints, 0
        lost: list[EventsLost] = []
        asked: set[Address] = set()
        last: RaftqError | None = None
        while True:
            address = endpoints.choose()
            try:
                return await self._subscribed(address, deadline - loop.time())
            except _FAILOVER_ERRORS as error:
                if last is None or loop.time() < deadline:
                    last = error  # A timeout caused by the deadline is less informative.
                if isinstance(error, EventsLost):
                    lost.append(error)
                endpoints.failed(address)
                endpoints.reject_http_ports(address, error)
            asked.add(address)
            if lost and asked >= set(endpoints.known):
                raise min(lost, key=_oldest_index)
            if self.is_ended or loop.time() >= deadline:
                raise NoLeader(
                    f"no node accepted the subscription before the deadline ({last.message})"
                )
            await self._pause(attempts)
            attempts += 1

    async def _subscribed(self, address: Address, timeout: float) -> Link:
        wanted, after = self._wanted, self._received
        request = Subscribe(
            max(int(min(timeout, _SUBSCRIBE_SECONDS) * 1_000), 1),
            _SUBSCRIPTION,
            wanted.queue,
            list(wanted.states),
            wanted.task_id,
            None if after is None else after.log_index,
            None if after is None else after.number,
        )
        link, cluster, start = await self._manager.link(address, max(timeout, 0.001), request)
        try:
            if self.is_ended:
                raise ConnectionLost("the event iterator was closed")
            # Reject a node that belongs to a different cluster than the earlier events. A cluster
            # that is still bootstrapping has no id yet, and neither has a node that is joining.
            if self._cluster and not cluster:
                raise NoLeader(f"{address_text(address)} belongs to no cluster yet")
            if self._cluster and self._cluster != cluster:
                raise EventsLost(f"another cluster responds at {address_text(address)}")
        except RaftqError:
            link.close()
            raise
        self._cluster, self._address = cluster, address
        if after is None:
            self._received = self.position = start
        return link

    async def _pause(self, attempts: int) -> None:
        """Back off before the next attempt. Closing the iterator ends the wait."""
        await wait_at_most(self._ended, backoff_seconds(attempts, self._manager.random))


def _oldest_index(error: EventsLost) -> int:
    index = error.facts.get("oldest_index")
    return index if isinstance(index, int) else 2**63
