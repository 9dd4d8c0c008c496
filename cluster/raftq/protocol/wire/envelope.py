"""Writes and displays the payload of an App's call without access to the App.

The payload is the MessagePack array `[version, name, arguments, keyword arguments, metadata]`,
which other languages can also use. Arguments are plain MessagePack; with another serializer, each
is a `bin` value.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Final, TypeVar, cast

import msgspec
from google_crc32c import extend as extend_crc
from google_crc32c import value as crc32c
from msgspec import Meta, Raw, Struct, structs

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.history import ALL_PLACES
from raftq.protocol.wire import encoded
from raftq.protocol.wire.foreign_calls import foreign_call
from raftq.protocol.wire.json_numbers import encode_exact

T = TypeVar("T")
VERSION: Final = 1
MSGPACK: Final = "msgpack"
HIDDEN: Final = "***"
"""The placeholder for a secret."""
PAIRS_EXTENSION: Final = 1
"""The extension code of a dict with arbitrary keys, which is stored as a list of pairs."""
OBJECT_EXTENSION: Final = 11
"""The extension code of an object, stored as module, class and fields. Lower codes wrap a value."""
PADDING: Final = bytes(4)
"""The value of `Extras.padding` before a call is packed."""
KEPT_JSON: Final = "kept json"
"""A key of `Extras.marked` that no parameter has, so older workers ignore it. Its value is the
encoded list of the places at which `again` has kept unknown fields from JSON."""
_CRC32C_POLYNOMIAL: Final = 0x82F63B78
_ALL_BITS: Final = 0xFFFFFFFF
ARGUMENT_CHARACTERS_MAX: Final = 500
_FOREIGN_CHARACTERS_MAX: Final = 1_024
"""Celery describes all positional arguments in one string of this length."""
_CALL_CHARACTERS_MAX: Final = 2_000
_SHOWN_BYTES_MAX: Final = 16 * limits.KIB
"""A larger argument is not decoded for display."""
UNREADABLE: Final = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)
"""The errors of a value that cannot be encoded or decoded."""


class Extras(Struct, frozen=True, omit_defaults=True):
    """The optional metadata of a call.

    Do not add a field. With more than 15, msgspec writes a longer map header, which changes the
    checksum by which the cluster recognizes a released producer's retry of an enqueue.
    """

    headers: dict[str, str] = {}
    timeout_ms: Annotated[int, Meta(ge=0)] | None = None
    """The producer's override of the task's time limit. 0 means unlimited."""
    serializer: str = MSGPACK
    takes: Annotated[int, Meta(ge=0)] | None = None
    """The parent results to prepend to the arguments: 0 for that of the first parent, or n for a
    list of those of the first n parents."""
    has_backoff: bool = False
    """Whether the producer gave this call a backoff of its own."""
    module: str | None = None
    """The function's module, which distinguishes functions of one name. None if the task was named.
    """
    secret: list[int | str] = []
    """The positions and keywords of the secret arguments."""
    is_json: bool = False
    """Whether the arguments are JSON values that no App has validated."""
    edited: list[int | str] = []
    """The positions and keywords of the arguments that were replaced with such JSON values."""
    exact: dict[int | str, str] = {}
    """The text of those JSON values in which a float has changed the digits of a number, by
    position or keyword. A worker that does not know this field reads the floats."""
    classes: dict[int | str, str] = {}
    """The class names of those JSON values that were objects, for choosing a member of a union."""
    marked: dict[int | str, bytes] = {}
    """Copies of those JSON values that need class tags or unset fields inside them, with these
    marks. A worker that does not know this field reads the values without them."""
    failure_of: bytes | None = None
    """For an `on_failure` callback, the id of the task that must still be failed when it runs."""
    names: str = ""
    """The parameters of the positional arguments, separated by spaces, for searches. With `takes`,
    the first one is that of the parent results."""
    padding: bytes = b""
    """If this is set, `packed` fills it so that `names` does not change the payload's checksum.
    It must remain the last field."""

    @property
    def json_places(self) -> list[int | str]:
        """The positions and keywords of the arguments that are JSON values without `is_json`."""
        if (kept := self.marked.get(KEPT_JSON)) is None:
            return self.edited
        return self.edited + msgspec.msgpack.decode(kept, type=list[int | str])


class Envelope(Struct, array_like=True, frozen=True):
    """A call whose arguments are still encoded."""

    version: int
    name: str
    args: list[Raw]
    kwargs: dict[str, Raw]
    extras: Extras = Extras()


_decode_envelope: Final = msgspec.msgpack.Decoder(Envelope).decode


def packed(envelope: Envelope, bytes_max: int = limits.PAYLOAD_BYTES_MAX) -> bytes:
    """Encode a call, or raise PayloadTooLarge. By default the limit is that of the cluster."""
    is_padded = len(envelope.extras.padding) == len(PADDING)
    payload = _padded(envelope) if is_padded else msgspec.msgpack.encode(envelope)
    if len(payload) > bytes_max:
        raise PayloadTooLarge(
            f"the arguments of {envelope.name!r} take {len(payload)} bytes; a task may have "
            f"{bytes_max}: store them elsewhere and send a reference",
            payload_bytes=len(payload),
            payload_bytes_max=bytes_max,
        )
    return payload


def _padded(envelope: Envelope) -> bytes:
    """Encode a call with padding that gives it the same CRC32C as without its parameter names.

    The cluster recognizes a retried enqueue of an id by that checksum. The retry may come from a
    producer that sends no names, or from one in which a parameter was renamed.
    """
    extras, encode = envelope.extras, msgspec.msgpack.encode
    # The arguments may be large, so they are encoded once. `Raw()` leaves the last slot empty.
    head = encode((envelope.version, envelope.name, envelope.args, envelope.kwargs, Raw()))
    head_crc = crc32c(head)
    tail = encode(extras)[: -len(PADDING)]  # The padding is the last field of the metadata.
    tail_without_names = encode(structs.replace(extras, names="", padding=b""))
    target_crc = extend_crc(head_crc, tail_without_names)

    needed_state = target_crc ^ _ALL_BITS  # A checksum is the CRC's state with all bits inverted.
    for _ in PADDING:  # Run the CRC backwards, to the state that the padding has to produce.
        lower_bytes, highest_byte = needed_state & 0xFFFFFF, needed_state >> 24
        needed_state = (lower_bytes << 8) ^ _BYTE_UNDONE[highest_byte]
    actual_state = extend_crc(head_crc, tail) ^ _ALL_BITS
    # A CRC XORs its input into its state, so the padding is the difference between the two states.
    padding = (needed_state ^ actual_state).to_bytes(len(PADDING), "little")
    return b"".join((head, tail, padding))


def with_checksum(payload: bytes, crc: int) -> bytes:
    """Replace the padding at the end of a payload, so that it has the given CRC32C."""
    head, state = payload[: -len(PADDING)], crc ^ _ALL_BITS
    for _ in PADDING:  # Run the CRC backwards, to the state that the padding has to produce.
        state = (state & 0xFFFFFF) << 8 ^ _BYTE_UNDONE[state >> 24]
    return head + (state ^ crc32c(head) ^ _ALL_BITS).to_bytes(len(PADDING), "little")


def _undo_byte(state: int) -> int:
    """Return the state of a CRC32C before it has processed a zero byte."""
    for _ in range(8):
        state = (state ^ _CRC32C_POLYNOMIAL) << 1 | 1 if state >> 31 else state << 1
    return state


_BYTE_UNDONE: Final = [_undo_byte(highest << 24) for highest in range(256)]


def call_payload(
    name: str,
    args: Sequence[object],
    kwargs: Mapping[str, object],
    secret: Sequence[int | str] = (),
    *,
    has_backoff: bool = False,
    headers: Mapping[str, str] | None = None,
) -> bytes:
    """Encode a call with JSON arguments, which the worker's App validates and converts.

    Raises:
        InvalidRequest: A value cannot be encoded, or `secret` refers to a missing argument.
        PayloadTooLarge: The cluster would reject the payload.
    """
    for place in secret:
        if place not in (kwargs if isinstance(place, str) else range(len(args))):
            raise InvalidRequest(
                f"secret names {place!r}, which is neither a key of kwargs nor a position in args"
            )
    try:
        values = {place: json_argument(value) for place, value in by_place(args, kwargs).items()}
    except UNREADABLE as error:
        raise InvalidRequest(f"an argument of {name!r} cannot be stored: {error}") from None
    extras = Extras(
        dict(headers or {}),
        has_backoff=has_backoff,
        secret=list(secret),
        is_json=True,
        exact={place: text for place, (_, text) in values.items() if text is not None},
    )
    stored = [values[at][0] for at in range(len(args))]
    return packed(Envelope(VERSION, name, stored, {key: values[key][0] for key in kwargs}, extras))


def by_place(args: Sequence[T], kwargs: Mapping[str, T]) -> dict[int | str, T]:
    """Return the arguments of a call by position or keyword."""
    return dict[int | str, T]([*enumerate(args), *kwargs.items()])


def json_argument(value: object) -> tuple[Raw, str | None]:
    """Encode a JSON value. If a float would change one of its numbers, also return its text."""
    try:
        return Raw(msgspec.msgpack.encode(value)), None
    except TypeError:  # Such a number is a `JsonNumber`, which MessagePack cannot encode.
        text = encode_exact(value)
        return Raw(msgspec.msgpack.encode(msgspec.json.decode(text))), text.decode()


def call_of(payload: bytes) -> Envelope | None:
    """Decode a payload, or return None if it is not an App's call."""
    try:
        call = _decode_envelope(payload)
    except UNREADABLE:
        return None
    return call if call.version == VERSION else None


def with_secrets(payload: bytes, places: Sequence[int | str]) -> bytes:
    """Return a payload in which these arguments are secret too, if it is a call that has them."""
    if not places or (call := call_of(payload)) is None:
        return payload
    wanted, given = {*call.extras.secret, *places}, (*range(len(call.args)), *call.kwargs)
    secret = [place for place in given if place in wanted or ALL_PLACES in places]
    extras = structs.replace(call.extras, secret=secret)
    return msgspec.msgpack.encode(structs.replace(call, extras=extras))


def encoded_call(call: Envelope) -> bytes | None:
    """Return the encrypted or offloaded payload that a call wraps, or None for an ordinary call."""
    if call.extras.serializer != encoded.SERIALIZER or len(call.args) != 1:
        return None
    try:
        return msgspec.msgpack.decode(call.args[0], type=bytes)
    except UNREADABLE:
        return None


def why_arguments_hidden(payload: bytes | None) -> str | None:
    """Return the text to show in place of encoded arguments, or None for any other payload."""
    call = None if payload is None else call_of(payload)
    return None if call is None else encoded.why_hidden(encoded_call(call))


def call_text(payload: bytes) -> str | None:
    """Format a call as `invoice(43, month='feb')`, or return None for any other payload.

    Secret arguments are masked, and long ones are truncated.
    """
    call = call_of(payload)
    return None if call is None else describe_call(call)[0]


def describe_call(call: Envelope) -> tuple[str, str | None]:
    """Return the text of a call, and the id that Celery or Dramatiq gave it, if any."""
    texts: Iterable[str] = _argument_texts(call)
    foreign = None if call.extras.secret else foreign_call(call.extras.serializer, call.args)
    if foreign is not None and foreign.arguments is not None:
        texts = (_printable(argument, _FOREIGN_CHARACTERS_MAX) for argument in foreign.arguments)
    shown = ""
    for text in texts:
        shown += f", {text}" if shown else text
        if len(shown) > _CALL_CHARACTERS_MAX:
            break
    text = f"{_printable(call.name)}({truncate(shown, _CALL_CHARACTERS_MAX)})"
    return text, None if foreign is None else foreign.own_id


def _argument_texts(call: Envelope) -> Iterator[str]:
    extras, secret = call.extras, set(call.extras.secret)
    if extras.serializer == encoded.SERIALIZER:
        yield f"<{encoded.encoding_of(encoded_call(call)) or 'encoded'}>"
        return
    if extras.takes is not None:
        yield "<results of its parents>" if extras.takes else "<result of its parent>"
    for position, stored in enumerate(call.args):
        yield HIDDEN if position in secret else _value_text(stored, extras.serializer)
    for key, stored in call.kwargs.items():
        value = HIDDEN if key in secret else _value_text(stored, extras.serializer)
        yield f"{_printable(key)}={value}"


def _value_text(stored: Raw, serializer: str) -> str:
    try:
        if serializer != MSGPACK:
            size = len(msgspec.msgpack.decode(stored, type=bytes))
            return f"<{size:,} bytes of {_printable(serializer)}>"
        if len(stored) <= _SHOWN_BYTES_MAX:
            value = msgspec.to_builtins(_untagged(stored), builtin_types=[bytes])
            return truncate(repr(value), ARGUMENT_CHARACTERS_MAX)
    except UNREADABLE:
        pass
    return f"<{len(stored):,} bytes>"


def _printable(text: str, characters_max: int = ARGUMENT_CHARACTERS_MAX) -> str:
    return truncate(text if text.isprintable() else repr(text), characters_max)


def truncate(text: str, characters_max: int) -> str:
    return text if len(text) <= characters_max else f"{text[: characters_max - 1]}…"


def json_value(stored: bytes) -> object:
    """Convert a result or a progress value for JSON, or return None if it is not MessagePack."""
    try:
        return plain_value(stored)
    except UNREADABLE:
        return None


def plain_value(stored: bytes | Raw) -> object:
    """Convert a MessagePack value for JSON, or raise one of `UNREADABLE`.

    Bytes become base64. Times, keys and non-finite numbers become strings.
    """
    return _for_json(_untagged(stored))


def plain_key(stored: bytes) -> str:
    """Convert the key of a MessagePack map as `plain_value` does."""
    return _key(_untagged(stored))


def extension_value(code: int, data: memoryview) -> object:
    """Decode one of raftq's MessagePack extensions as plain data. Any other stays bytes."""
    if code == PAIRS_EXTENSION:
        return {_key(key): item for key, item in _untagged(data)}
    if code == OBJECT_EXTENSION:
        _module, _name, fields = _untagged(data)
        return fields
    wraps_one_value = 0 < code < OBJECT_EXTENSION  # For example, a set, a Decimal or a UUID.
    return _untagged(data) if wraps_one_value else bytes(data)


_untagged: Final[Callable[..., Any]] = msgspec.msgpack.Decoder(ext_hook=extension_value).decode


def _for_json(value: object) -> object:
    if isinstance(value, dict):
        entries = cast("dict[object, object]", value)
        return {_key(key): _for_json(item) for key, item in entries.items()}
    if isinstance(value, list | tuple):
        return [_for_json(item) for item in cast("Sequence[object]", value)]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return msgspec.to_builtins(value)


def _key(key: object) -> str:
    plain = _for_json(key)
    # Truncate the key, because each nested dict in it would double the escaping of its quotes.
    return plain if isinstance(plain, str) else _printable(msgspec.json.encode(plain).decode())
