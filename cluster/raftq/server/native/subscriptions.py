"""The event subscriptions of one native connection.

The unsent output of a connection is bounded, so a subscriber gets more events only after it has
read the earlier ones. This backpressure delays events, but never responses to calls.
"""

import asyncio
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec

from raftq.protocol import limits
from raftq.protocol.auth.grants import Grant
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    RaftqError,
)
from raftq.protocol.events import (
    EVENT,
    EVENT_MARK,
    EVENTS_END,
    SUBSCRIBE,
    UNSUBSCRIBE,
    Position,
    Subscribe,
    Subscribed,
    Unsubscribe,
    too_many_subscriptions,
)
from raftq.protocol.replies import Done
from raftq.protocol.wire.codec import MALFORMED, encode, error_to_wire, invalid
from raftq.server.events.hub import EventBatch, EventHub, EventSubscriber
from raftq.server.events.recent_events import EventFilter

_SUBSCRIBE: Final = encode(SUBSCRIBE)
_UNSUBSCRIBE: Final = encode(UNSUBSCRIBE)
METHODS: Final = frozenset({_SUBSCRIBE, _UNSUBSCRIBE})
"""The encoded names of the methods that this module handles."""
_subscribe_decoder: Final = msgspec.msgpack.Decoder(Subscribe)
_unsubscribe_decoder: Final = msgspec.msgpack.Decoder(Unsubscribe)
_STALL_SECONDS: Final = limits.EVENTS_STALL_MS / 1_000


class Sender(Protocol):
    """The part of a connection that its subscriptions use."""

    grant: Grant
    unsent_bytes: int

    def send(self, data: bytes) -> None: ...

    def answer(
        self, call_id: int, name: str, reply: Subscribed | Done, started_at: float
    ) -> None: ...

    def answer_error(
        self, call_id: int, name: str, error: BaseException, started_at: float
    ) -> None: ...


class NativeSubscriptions:
    def __init__(self, hub: EventHub, sender: Sender) -> None:
        self._hub = hub
        self._sender = sender
        self._loop = asyncio.get_running_loop()
        self._open: dict[int, _OpenSubscription] = {}
        """By the subscription number that the client chose."""
        self._drained = asyncio.Event()
        self.waits_for_client = False
        """Whether a subscription may be waiting for `on_written`."""
        self._is_closed = False

    def handle(self, call_id: int, method: bytes, params: msgspec.Raw) -> None:
        started_at = self._loop.time()
        name = SUBSCRIBE if method == _SUBSCRIBE else UNSUBSCRIBE
        try:
            if method == _SUBSCRIBE:
                self._start(call_id, _subscribe_decoder.decode(params), started_at)
            else:
                request = _unsubscribe_decoder.decode(params)
                self._sender.answer(
                    call_id, name, Done(self._end(request.subscription)), started_at
                )
        except MALFORMED as error:
            rejection = invalid(f"{name}: {error}")
            self._sender.answer_error(call_id, name, rejection, started_at)
        except RaftqError as error:
            self._sender.answer_error(call_id, name, error, started_at)

    def _start(self, call_id: int, request: Subscribe, started_at: float) -> None:
        if request.subscription in self._open:
            raise Conflict(
                f"subscription {request.subscription} of this connection is already open"
            )
        if len(self._open) >= limits.SUBSCRIPTIONS_PER_CLIENT_MAX:
            raise too_many_subscriptions("connection")
        if request.after_index is None and request.after_number is not None:
            raise InvalidRequest("subscribe: after_number needs after_index")
        opened = self._open[request.subscription] = _OpenSubscription()
        self._hub.push(self._serve(call_id, request, opened, started_at))

    def _end(self, number: int) -> bool:
        opened = self._open.pop(number, None)
        if opened is None:
            return False
        opened.is_closed = True
        if opened.subscription is not None:
            opened.subscription.close()
        return True

    async def _serve(
        self, call_id: int, request: Subscribe, opened: _OpenSubscription, started_at: float
    ) -> None:
        """Create a subscription, respond to the request, and stream events until it ends."""
        number = request.subscription
        try:
            subscription = opened.subscription = await self._subscribe(request, started_at)
            if opened.is_closed:
                raise Conflict(f"subscription {number} was cancelled before it started")
        except Exception as error:
            if not self._is_closed:
                self._sender.answer_error(call_id, SUBSCRIBE, error, started_at)
        else:
            response = Subscribed(subscription.position.log_index, subscription.position.number)
            self._sender.answer(call_id, SUBSCRIBE, response, started_at)
            await self._stream_events(number, subscription, opened)
        finally:
            if opened.subscription is not None:
                opened.subscription.close()
            if not opened.is_closed:
                self._end(number)

    async def _subscribe(self, request: Subscribe, started_at: float) -> EventSubscriber:
        after = request.after_index
        position = None if after is None else Position.after(after, request.after_number)
        event_filter = EventFilter(
            request.queue, frozenset(request.states), request.task_id, grant=self._sender.grant
        )
        deadline = started_at + request.timeout_ms / 1_000
        return await self._hub.subscribe(event_filter, position, deadline)

    async def _stream_events(
        self, number: int, subscription: EventSubscriber, opened: _OpenSubscription
    ) -> None:
        try:
            while True:
                batch = await subscription.next()
                if opened.is_closed:
                    return
                self._sender.send(_messages(number, batch))
                await self._wait_until_drained(subscription)
        except RaftqError as error:
            if not opened.is_closed:
                self._sender.send(encode([2, EVENTS_END, [number, error_to_wire(error)]]))

    async def _wait_until_drained(self, subscription: EventSubscriber) -> None:
        """Wait until the client has read most of its output, or raise `EventsLost` if it stalls."""
        while self._sender.unsent_bytes > limits.EVENTS_UNSENT_BYTES_MAX and not self._is_closed:
            self._drained.clear()
            self.waits_for_client = True
            try:
                async with asyncio.timeout(_STALL_SECONDS):
                    await self._drained.wait()
            except TimeoutError:
                raise subscription.too_slow(_STALL_SECONDS) from None

    def on_written(self) -> None:
        self.waits_for_client = False
        self._drained.set()

    def close(self) -> None:
        self._is_closed = True
        self._drained.set()
        for number in list(self._open):
            self._end(number)


@dataclass(slots=True)
class _OpenSubscription:
    """The state of an open subscription, whose subscriber may not have been created yet."""

    subscription: EventSubscriber | None = None
    is_closed: bool = False


def _messages(number: int, batch: EventBatch) -> bytes:
    """Encode a batch as one notification per event, followed by one with the position."""
    messages = [
        encode(
            [2, EVENT, [number, e.index, e.number, e.at_ms, e.task_id, e.queue, e.state, e.name]]
        )
        for e in batch.events
    ]
    position = batch.position
    messages.append(encode([2, EVENT_MARK, [number, position.log_index, position.number]]))
    return b"".join(messages)
