"""Event subscriptions on an in-memory broker."""

import asyncio
from collections import deque
from concurrent.futures import Future
from typing import TYPE_CHECKING

import msgspec

from raftq.client.event_subscriptions import SubscriptionManager
from raftq.client.transport.endpoints import Address
from raftq.protocol.errors import ConnectionLost
from raftq.protocol.events import Position, Subscribe, TaskEvent
from raftq.protocol.wire import codec
from raftq.server.events.recent_events import Cursor, EventFilter

if TYPE_CHECKING:
    from raftq.testing.memory.broker import MemoryBroker

_STEPS_AT_ONCE = 1_000


class MemoryLink:
    """A subscription to an in-memory broker, with the interface of a subscription to a node."""

    def __init__(self, broker: "MemoryBroker", cursor: Cursor) -> None:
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

    def __init__(self, broker: "MemoryBroker") -> None:
        super().__init__([("memory", 1)], broker.random, lambda: broker.clock.wall_ms / 1_000)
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
