"""Calls that await a reply, and the automatic batching of calls.

Single-item calls from the same event-loop iteration, such as the enqueues of many coroutines, are
sent as one call, so that the node handles one request and one command. Each caller still receives
its own reply. A node accepts or rejects a batch as a whole. The calls of a rejected batch are
therefore resent individually, and only the call at fault receives the error.
"""

import asyncio
from collections.abc import Collection, Sequence
from typing import Final, TypeVar, cast, get_args

import msgspec
from msgspec import Struct

from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.commands import Enqueue, Settlement
from raftq.protocol.errors import ConnectionLost, InternalError, QueueFull, RaftqError, RequestError
from raftq.protocol.replies import Enqueued, HelloReply, Reply, Settled
from raftq.protocol.wire import codec
from raftq.protocol.wire.unknown_fields import without_unknown_fields

T = TypeVar("T")
WRONG_ITEM_COUNT: Final = "the server's reply has a different number of items than the call"
BULK_BYTES: Final = 32 * limits.KIB
"""A larger request takes noticeable time on a slow link: a quarter of a second at 1 Mbit/s."""
_BATCH_BYTES_MAX: Final = 256 * limits.KIB
"""A batch of this size accepts no more calls, because large requests gain nothing from batching."""
_BATCH_CALLS_MAX: Final = 1_000
_SETTLEMENTS: Final = frozenset(get_args(Settlement))
"""This omits `BackgroundAck`, whose only sender has already batched the acks of one iteration."""
_PER_CALL_ERRORS: Final = (RequestError, QueueFull, InternalError)
"""Errors that a single call in a batch may have caused. Other errors concern the node. That
includes an exhausted rate: a batch of any size passes once some of the rate is available, and an
overloaded node must not receive a thousand requests in place of one."""


class PendingCall(Struct):
    """A call that has its own request."""

    _kind: type[Reply] | type[HelloReply]
    _future: asyncio.Future[object]
    _size: int = 0

    @property
    def futures(self) -> Collection[asyncio.Future[object]]:
        return (self._future,)

    def size_of(self, _future: asyncio.Future[object]) -> int:
        return self._size

    def redirect(self, _old: asyncio.Future[object], new: asyncio.Future[object]) -> None:
        self._future = new

    def answer(self, error: object, result: object) -> Sequence[PendingBatch]:
        """Deliver the reply to the caller. Nothing needs to be resent."""
        if not self._future.done():
            if error is not None:
                self._future.set_exception(codec.error_from_wire(error))
            else:
                try:
                    self._future.set_result(reply_from_wire(self._kind, result))
                except InternalError as problem:
                    self._future.set_exception(problem)
        return ()

    def fail(self, text: str) -> None:
        if not self._future.done():
            self._future.set_exception(ConnectionLost(text))

    def abandon(self, future: asyncio.Future[object]) -> bool:
        """Return whether the request has no waiters left once `future` is abandoned."""
        return future is self._future


class PendingBatch(Struct, eq=False):
    """Single-item calls that share a request. A batch of one is identical to the plain call.

    `prefix` is the encoding of each call up to its item array: the tag, and an enqueue's queue.
    """

    kind: type[Call]
    prefix: bytes
    timeout_ms: int = 0
    """The longest timeout in the batch. Each caller enforces its own."""
    _items: dict[asyncio.Future[object], bytes] = {}
    _size: int = 0
    is_full: bool = False

    def add(self, item: bytes, future: asyncio.Future[object], timeout_ms: int) -> None:
        if timeout_ms > self.timeout_ms:
            self.timeout_ms = timeout_ms
        self._items[future] = item
        self._size += len(item)
        self.is_full = self._size >= _BATCH_BYTES_MAX or len(self._items) >= _BATCH_CALLS_MAX

    @property
    def is_bulk(self) -> bool:
        return self._size > BULK_BYTES

    @property
    def futures(self) -> Collection[asyncio.Future[object]]:
        return self._items

    def size_of(self, future: asyncio.Future[object]) -> int:
        return len(self._items[future])

    def redirect(self, old: asyncio.Future[object], new: asyncio.Future[object]) -> None:
        """Deliver the reply to a call to another future."""
        self._items = {new if key is old else key: item for key, item in self._items.items()}

    def raw(self) -> bytes:
        """Encode the batch. The result is empty if all callers have stopped waiting."""
        self._items = {future: item for future, item in self._items.items() if not future.done()}
        count = len(self._items)
        if not count:
            return b""
        header = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
        return b"".join((self.prefix, header, *self._items.values()))

    def answer(self, error: object, result: object) -> Sequence[PendingBatch]:
        """Deliver each caller's reply. Return the calls to resend if the batch was rejected."""
        if error is not None:
            return self._reject(error)
        try:
            answers = _answers(self.kind, result)
            if len(answers) != len(self._items):
                raise InternalError(WRONG_ITEM_COUNT)
        except InternalError as problem:
            self.fail(problem.message, InternalError)
            return ()
        for future, each in zip(self._items, answers, strict=True):
            if not future.done():
                future.set_result(each)
        return ()

    def _reject(self, error: object) -> Sequence[PendingBatch]:
        if len(self._items) > 1 and isinstance(codec.error_from_wire(error), _PER_CALL_ERRORS):
            return [
                PendingBatch(self.kind, self.prefix, self.timeout_ms, {future: item}, len(item))
                for future, item in self._items.items()
            ]
        for future in self._items:
            if not future.done():
                future.set_exception(codec.error_from_wire(error))
        return ()

    def fail(self, text: str, kind: type[RaftqError] = ConnectionLost) -> None:
        for future in self._items:
            if not future.done():
                future.set_exception(kind(text))

    def abandon(self, future: asyncio.Future[object]) -> bool:
        """Return whether the request has no waiters left once `future` is abandoned."""
        return future in self._items and all(each is future or each.done() for each in self._items)


def _answers(kind: type[Call], result: object) -> Sequence[Reply]:
    """Split the reply to a batch into one reply per call."""
    if kind is Enqueue:
        enqueued = reply_from_wire(Enqueued, result)
        return [Enqueued([task], enqueued.index) for task in enqueued.tasks]
    settled = reply_from_wire(Settled, result)
    return [Settled([item], settled.index) for item in settled.items]


def item_at(call: Call, raw: bytes) -> int | None:
    """Return the offset of a call's one-item array in `raw`, or None if it cannot be batched."""
    if len(raw) > _BATCH_BYTES_MAX:
        return None
    if type(call) is Enqueue:
        return 2 + len(codec.encode(call.queue)) if len(call.tasks) == 1 else None
    return 2 if type(call) in _SETTLEMENTS and len(cast(Settlement, call).items) == 1 else None


def reply_from_wire(kind: type[T], result: object) -> T:
    """Convert an unpacked response to its reply type, ignoring unknown fields.

    Raises:
        InternalError: The response is malformed.
    """
    try:
        return msgspec.convert(result, kind, builtin_types=(bytes,))
    except msgspec.ValidationError:
        result = without_unknown_fields(result, kind)
    try:
        return msgspec.convert(result, kind, builtin_types=(bytes,))
    except msgspec.ValidationError as problem:
        raise InternalError(f"the server's reply is malformed: {problem}") from None
