"""Splits and decodes an untrusted stream of native requests.

No objects are built until the method is known, and then only those that the method accepts, so 16
MiB of empty arrays cannot expand to a GiB of objects. A field of the wrong type fails only its
request. An error that makes the rest of the stream unreadable is raised by `feed` or
`read_request`.
"""

from typing import Annotated, Any, Final, NamedTuple

import msgpack
import msgspec
from msgspec import Meta, Struct, structs

from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge, UnknownMethod
from raftq.protocol.fields import TimeoutMs
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.operations import METHODS
from raftq.protocol.wire.codec import MALFORMED, encode, invalid

_HEADS: Final = (
    *(b"\x94", b"\xdc\x00\x04", b"\xdd\x00\x00\x00\x04"),
    *(b"\x95", b"\xdc\x00\x05", b"\xdd\x00\x00\x00\x05"),
)
"""The three encodings each of the header of an array with four or five elements."""
_USUAL_HEAD: Final = _HEADS[0][0]
_ID_END_BYTES_MAX: Final = 32
_SHOWN_BYTES_MAX: Final = 100


_SMALL_BYTES: Final = 64 * limits.KIB
_idle_unpackers: Final[list[msgpack.Unpacker]] = []
"""Idle unpackers. Each holds 45 KiB plus the largest message that it has seen, so a connection
keeps one only while a message is incomplete."""


def _take_unpacker() -> msgpack.Unpacker:
    if _idle_unpackers:
        return _idle_unpackers.pop()
    return msgpack.Unpacker(max_buffer_size=limits.REQUEST_BYTES_MAX, read_size=_SMALL_BYTES)


class RequestReader:
    """Splits a stream into requests, buffering at most one incomplete request."""

    def __init__(self) -> None:
        self._unpacker: msgpack.Unpacker | None = None
        self.incomplete = bytearray()
        self._begins_at = 0
        """The offset of the incomplete request in the unpacker's stream."""

    def incomplete_id(self) -> int | None:
        """Return the id of the incomplete request, if it has arrived and is valid."""
        unpacker = msgpack.Unpacker(max_buffer_size=_ID_END_BYTES_MAX)
        unpacker.feed(self.incomplete[:_ID_END_BYTES_MAX])
        try:
            unpacker.read_array_header()
            unpacker.skip()  # The message type precedes the id.
            call_id: object = unpacker.unpack()
        except ValueError, msgpack.UnpackException:
            return None
        return call_id if type(call_id) is int else None

    def feed(self, data: bytes) -> list[bytes]:
        """Add data, and return the requests that it completes.

        Raises:
            InvalidRequest: The stream is not MessagePack, or does not contain requests.
            PayloadTooLarge: A request exceeds the size limit.
        """
        # Usually nothing is buffered, and each request is copied out of `data` only once.
        if self.incomplete:
            self.incomplete += data
        source = self.incomplete or data
        size = len(source)
        unpacker = self._unpacker
        if unpacker is None:
            unpacker = self._unpacker = _take_unpacker()
            self._begins_at = unpacker.tell()
        requests: list[bytes] = []
        begin = 0
        try:
            unpacker.feed(data)
            while begin < len(source):
                if source[begin] != _USUAL_HEAD:
                    _check_head(source, begin)
                unpacker.skip()
                ends_at = unpacker.tell()
                end = begin + ends_at - self._begins_at
                self._begins_at = ends_at
                with memoryview(source) as view:
                    requests.append(bytes(view[begin:end]))
                begin = end
        except msgpack.OutOfData:
            pass
        except msgpack.BufferFull:
            raise _too_large() from None
        except (ValueError, msgpack.UnpackException) as error:
            raise not_the_protocol(error) from None
        if source is data:
            self.incomplete += data[begin:]
        else:
            del self.incomplete[:begin]
        if len(self.incomplete) > limits.REQUEST_BYTES_MAX:
            raise _too_large()
        if not self.incomplete:
            self._unpacker = None
            if size <= _SMALL_BYTES and not _idle_unpackers:
                _idle_unpackers.append(unpacker)
        return requests


def _check_head(data: bytes | bytearray, at: int) -> None:
    """Reject a message that is not a request by its first bytes, whatever length it claims."""
    for head in _HEADS:
        if data.startswith(head[: len(data) - at], at):
            return
    raise InvalidRequest("a message must be an array [0, id, method, params]")


class Request(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """`[0, id, method, params]`, optionally followed by an idempotency key."""

    kind: Annotated[int, Meta(ge=0, le=0)]
    call_id: Annotated[int, Meta(ge=0)]
    method: msgspec.Raw
    params: msgspec.Raw
    idempotency_key: IdempotencyKey | None = None


_request_decoder: Final = msgspec.msgpack.Decoder(Request)
_text_decoder: Final = msgspec.msgpack.Decoder(str)


def read_request(raw: bytes) -> Request:
    """Decode the outer array; raise InvalidRequest if it has no id to respond to."""
    try:
        return _request_decoder.decode(raw)
    except MALFORMED as error:
        raise InvalidRequest(
            f"a message must be an array [0, id, method, params], id from 0 to 2^64-1: {error}"
        ) from None


class _Method(NamedTuple):
    name: str
    call: type[Call]
    decoder: msgspec.msgpack.Decoder[Struct]


def _params_of(name: str, call: type[Call]) -> _Method:
    """Build the decoder of a method's params, which are `timeout_ms` and the call's fields."""
    fields: list[tuple[str, Any] | tuple[str, Any, Any]] = [("call_timeout_ms", TimeoutMs)]
    for field in structs.fields(call):
        has_factory = field.default_factory is not msgspec.NODEFAULT
        default = field.default_factory() if has_factory else field.default
        fields.append((field.name, field.type, default))  # `NODEFAULT` keeps a field required.
    params = msgspec.defstruct(
        f"{call.__name__}Params",
        fields,
        array_like=True,
        frozen=True,
        gc=False,
        forbid_unknown_fields=True,
    )
    return _Method(name, call, msgspec.msgpack.Decoder(params))


_METHODS: Final = {encode(name): _params_of(name, call) for name, call in METHODS.items()}


def call_of(method: bytes, params: bytes | msgspec.Raw) -> tuple[str, int, Call]:
    """Decode a request's method and params into (method, timeout_ms, call).

    Raises:
        UnknownMethod: The method does not exist.
        PayloadTooLarge: A payload or result exceeds its size limit.
        InvalidRequest: A field is missing, unknown, of the wrong type or out of range. The message
            names its position.
    """
    known = _METHODS.get(method) or _METHODS.get(encode(method_name(method)))
    if known is None:
        raise _unknown(repr(method_name(method)))
    try:
        values = structs.astuple(known.decoder.decode(params))
    except MALFORMED as error:
        if not _is_filled_array(bytes(params)):
            raise invalid("params must be an array that begins with timeout_ms") from None
        raise invalid(f"{known.name}: {error}") from None
    return known.name, values[0], known.call(*values[1:])


def method_name(method: bytes) -> str:
    """Decode a method name; raise UnknownMethod or InvalidRequest if it is not a valid string."""
    try:
        return _text_decoder.decode(method)
    except msgspec.ValidationError:
        is_short = len(method) <= _SHOWN_BYTES_MAX
        raise _unknown(repr(msgspec.msgpack.decode(method)) if is_short else "like that") from None
    except MALFORMED as error:
        raise not_the_protocol(error) from None


def _is_filled_array(raw: bytes) -> bool:
    return b"\x91" <= raw[:1] <= b"\x9f" or raw[:1] in (b"\xdc", b"\xdd")


def _unknown(shown: str) -> UnknownMethod:
    return UnknownMethod(f"there is no method {shown:.100}; there are: {', '.join(METHODS)}")


def not_the_protocol(error: Exception) -> InvalidRequest:
    return InvalidRequest(f"not the native protocol: {type(error).__name__}: {error}")


def _too_large() -> PayloadTooLarge:
    return PayloadTooLarge(
        f"a message is over {limits.REQUEST_BYTES_MAX} bytes; send less at a time",
        bytes_max=limits.REQUEST_BYTES_MAX,
    )
