"""The real clients, connected to an in-memory broker.

Requests and replies pass through the same codec as on the wire.
"""

import asyncio
from collections import deque
from concurrent.futures import Future
from typing import Final, cast

import msgspec

from raftq.client import AsyncClient, Client
from raftq.client.event_subscriptions import SubscriptionManager
from raftq.client.transport.endpoints import Address
from raftq.client.transport.frames import request_frame
from raftq.client.transport.pending_calls import reply_from_wire
from raftq.client.transport.retries import closed_error
from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall, WaitingCall
from raftq.protocol.errors import ConnectionLost, RaftqError
from raftq.protocol.events import Position, Subscribe, TaskEvent
from raftq.protocol.operations import REPLY_OF
from raftq.protocol.replies import Reply
from raftq.protocol.wire import codec
from raftq.protocol.wire.requests import call_of, read_request
from raftq.server.events.recent_events import Cursor, EventFilter
from raftq.server.waiting.lease_waiters import linger_ms_of
from raftq.testing.memory.broker import MemoryBroker

_CALL_ID: Final = 1


class MemoryCalls:
    """Executes a client's requests on an in-memory broker, from any event loop.

    A wait times out on both the virtual and the real clock, so a test that never advances virtual
    time does not hang.
    """

    def __init__(self, broker: MemoryBroker) -> None:
        self._broker = broker
        self.is_closed = False

    @property
    def is_connected(self) -> bool:
        return not self.is_closed

    async def close(self) -> None:
        self.is_closed = True

    async def call(self, call: Call, timeout: float) -> object:
        if self.is_closed:
            raise closed_error(may_have_happened=False)
        try:
            reply = await self._execute(_as_received(call, timeout))
        except RaftqError as error:
            raise codec.error_from_wire(codec.error_to_wire(error)) from None
        return _as_answered(call, reply)

    async def _execute(self, call: Call) -> Reply:
        if isinstance(call, WaitingCall) and call.wait_ms:
            return await self._wait(call)
        reply = self._broker.execute(call)
        await asyncio.sleep(0)  # Yield to other coroutines, as a network request would.
        return reply

    async def _wait(self, call: WaitingCall) -> Reply:
        poll = self._broker._poll(call)
        linger_ms = linger_ms_of(call) if isinstance(call, LeaseCall) else 0
        try:
            # The virtual clock may never reach the end of a linger either.
            async with asyncio.timeout(min(call.wait_ms, linger_ms or call.wait_ms) / 1_000):
                return await asyncio.wrap_future(poll.future)
        except TimeoutError:
            pass
        finally:
            self._broker._leave(poll)
        # Check once more, in case the request was served just as it timed out.
        return self._broker.execute(msgspec.structs.replace(call, wait_ms=0))


_STEPS_AT_ONCE = 1_000


class MemoryLink:
    """A subscription to an in-memory broker, with the interface of a subscription to a node."""

    def __init__(self, broker: MemoryBroker, cursor: Cursor) -> None:
        self._broker = broker
        self._cursor = cursor
        self._pending: deque[TaskEvent | Position] = deque()
        self._waiting: Future[None] | None = None
        self._is_closed = self.have_groups_changed = False

    def next_update(self) -> TaskEvent | Position | None:
        """Return the next event or position, or None if there is none yet."""
        if not self._pending and self._cursor.is_behind:
            with self._broker._lock:
                events, _ = self._cursor.read(_STEPS_AT_ONCE, _STEPS_AT_ONCE)
                self._pending += [*events, self._cursor.position]
        return self._pending.popleft() if self._pending else None

    async def wait(self) -> None:
        """Wait for more events. Raises ConnectionLost if the subscription is closed."""
        self._waiting = self._broker._next_entry(self._cursor)
        await asyncio.wrap_future(self._waiting)
        if self._is_closed:
            raise ConnectionLost("this subscription was closed")

    def close(self) -> None:
        self._is_closed = True
        if self._waiting is not None:
            self._broker._wake(self._waiting)


class MemoryFollower(SubscriptionManager):
    """Subscribes to an in-memory broker as if it were the cluster's only node."""

    def __init__(self, broker: MemoryBroker) -> None:
        super().__init__([("memory", 1)], broker.random, clock=lambda: broker.clock.wall_ms / 1_000)
        self._broker = broker

    async def link(
        self, address: Address, timeout: float, request: Subscribe
    ) -> tuple[MemoryLink, str, Position]:
        """Subscribe, validating the request as a node would."""
        try:
            request = msgspec.msgpack.decode(codec.encode(request), type=Subscribe)
        except codec.MALFORMED as error:
            raise codec.invalid(f"subscribe: {error}") from None
        after = None
        if request.after_index is not None:
            after = Position.after(request.after_index, request.after_number)
        wanted = EventFilter(request.queue, frozenset(request.states), request.task_id)
        cursor = self._broker._cursor(after, wanted)
        await asyncio.sleep(0)
        return MemoryLink(self._broker, cursor), "memory", cursor.position


def async_client(broker: MemoryBroker) -> AsyncClient:
    connected = AsyncClient._over(
        MemoryCalls(broker),
        random=broker.random,
        wall_ms=lambda: broker.clock.wall_ms,
        follower=MemoryFollower(broker),
    )
    connected._shares_feed_polls = False  # A reader's own wait can time out in virtual time.
    return connected


def client(broker: MemoryBroker) -> Client:
    return Client._over(async_client(broker))


def _as_received(call: Call, timeout: float) -> Call:
    """Encode and decode a request as the wire would. Raises RequestError if it is invalid."""
    timeout_ms = min(max(int(timeout * 1_000), 1), limits.TIMEOUT_MS_MAX)
    request = read_request(request_frame(_CALL_ID, timeout_ms, call))
    return call_of(bytes(request.method), request.params)[2]


def _as_answered(call: Call, reply: Reply) -> Reply:
    """Encode and decode a reply as the wire would."""
    unpacker = codec.new_reply_unpacker()
    unpacker.feed(codec.encode([1, _CALL_ID, None, reply]))
    _, _, _, result = cast("list[object]", next(unpacker))
    return reply_from_wire(REPLY_OF[type(call)], result)
