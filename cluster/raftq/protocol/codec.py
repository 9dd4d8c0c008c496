"""Bytes to messages and back. The only place that knows how a message looks on the wire.

Native protocol (docs/reference/native-protocol.md): MessagePack-RPC, `[0, id, method, params]`,
`[1, id, error, result]`, `[2, method, params]`, one after another on a TCP stream. `params` of a
call is `[timeout_ms, field, …]`. An error is `[code, message, facts]`.

Peers and the log use the same structs with their tag: `[tag, field, …]`.
"""

from typing import Final

import msgpack
import msgspec

from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.errors import (
    Fact,
    InvalidRequest,
    PayloadTooLarge,
    RaftqError,
    error_from_code,
)
from raftq.protocol.idempotency import Mark
from raftq.protocol.operations import METHOD_OF, METHODS
from raftq.protocol.replies import KeptReply, Reply

_encoder: Final = msgspec.msgpack.Encoder()
_call_decoder: Final[msgspec.msgpack.Decoder[Call]] = msgspec.msgpack.Decoder(Call)
_reply_decoder: Final[msgspec.msgpack.Decoder[Reply]] = msgspec.msgpack.Decoder(Reply)
_answer_decoder: Final[msgspec.msgpack.Decoder[KeptReply]] = msgspec.msgpack.Decoder(KeptReply)
_decoders: Final = {cls: msgspec.msgpack.Decoder(cls) for cls in METHODS.values()}

MALFORMED: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What decoding raises for bytes that are no message. A bad UTF-8 string and deep nesting raise
Python's own errors, which are no MsgspecError."""

encode: Final = _encoder.encode
"""Return any message as MessagePack bytes."""
_METHOD_BYTES: Final = {name: encode(name) for name in METHODS}


def encode_stable(message: object) -> bytes:
    """Return bytes that stay the same when a struct gains a field that is left out.

    For what is hashed or dumped: `encode` chooses the head of a map by the fields that its struct
    has, and not by those that are written.
    """
    return encode(msgspec.to_builtins(message, builtin_types=[bytes]))


def decode_call(raw: bytes | memoryview) -> Call:
    """Decode a tagged call, as peers forward it; raise InvalidRequest if it is malformed."""
    try:
        return _call_decoder.decode(raw)
    except MALFORMED as error:
        raise invalid(str(error)) from None


def decode_reply(raw: bytes | memoryview) -> Reply:
    """Decode a tagged reply; raise InvalidRequest if it is malformed."""
    try:
        return _reply_decoder.decode(raw)
    except MALFORMED as error:
        raise invalid(str(error)) from None


def decode_answer(raw: bytes) -> KeptReply:
    """Decode the kept reply to a command; raise if it is none."""
    return _answer_decoder.decode(raw)


def checked_bytes(call: Call) -> bytes:
    """Return the bytes of a call, `[tag, field, …]`; refuse one that no node would execute.

    Some of what is wrong, like a map or too long an array, ends the node's connection, and with it
    every other call on it. A value that was encoded and decoded again is what a node would see.

    Raises:
        PayloadTooLarge, InvalidRequest: As `requests.call_of`.
        TypeError, ValueError, OverflowError: A value has no form on the wire.
    """
    raw = encode(call)
    try:
        _decoders[type(call)].decode(raw)
    except MALFORMED as error:
        raise invalid(f"{METHOD_OF[type(call)]}: {error}") from None
    return raw


def request_of(
    call_id: int, method: str, timeout_ms: int, raw: bytes, mark: Mark | None = None
) -> bytes:
    """Return one native request frame for a call's bytes.

    Its params are the call's fields behind `timeout_ms`, which takes the place of the tag: so the
    fields are copied as they are. The array's head and the tag have one byte each.
    """
    head = b"\x94\x00" if mark is None else b"\x95\x00"
    begin = (head, encode(call_id), _METHOD_BYTES[method], raw[:1], encode(timeout_ms))
    end = b"" if mark is None else encode(mark)
    return b"".join((*begin, memoryview(raw)[2:], end))


def request_bytes(call_id: int, timeout_ms: int, call: Call) -> bytes:
    """Return one native request frame for a call."""
    return request_of(call_id, METHOD_OF[type(call)], timeout_ms, encode(call))


def error_to_wire(error: RaftqError) -> list[object]:
    """Return an error as `[code, message, facts]`."""
    return [error.code, error.message, dict(error.facts)]


def error_from_wire(raw: object) -> RaftqError:
    """Return the typed error for `[code, message, facts]`; tolerant of a newer server."""
    try:
        code, message, facts = msgspec.convert(raw, tuple[str, str, dict[str, Fact]])
    except msgspec.ValidationError as error:
        return error_from_code("internal", f"malformed error from the server: {error}", {})
    return error_from_code(code, message, facts)


def new_reply_unpacker() -> msgpack.Unpacker:
    """Return the streaming unpacker of a client's side, with every limit set explicitly."""
    return msgpack.Unpacker(
        raw=False,
        use_list=True,
        strict_map_key=True,
        max_buffer_size=limits.REPLY_BYTES_MAX,
        max_str_len=limits.RESULT_BYTES_MAX,
        max_bin_len=limits.REQUEST_BYTES_MAX,
        max_array_len=limits.REPLY_BYTES_MAX,
        max_map_len=limits.REPLY_BYTES_MAX,
        max_ext_len=0,
    )


def invalid(text: str) -> InvalidRequest | PayloadTooLarge:
    """Return the error of a malformed call from msgspec's words about it."""
    for what, verb, bytes_max in (
        ("payload", "enqueue", limits.PAYLOAD_BYTES_MAX),
        ("result", "record", limits.RESULT_BYTES_MAX),
        ("value", "set", limits.VALUE_BYTES_MAX),
    ):
        if f"of length <= {bytes_max}" in text:
            return PayloadTooLarge(
                f"a {what} is over {bytes_max} bytes; keep large data elsewhere and "
                f"{verb} a reference to it ({text})",
                bytes_max=bytes_max,
            )
    return InvalidRequest(f"malformed request: {text}")
