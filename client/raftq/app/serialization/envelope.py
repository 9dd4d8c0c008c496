"""Packing and unpacking of an App's payloads. `raftq.protocol.wire.envelope` defines the format."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Raw, structs

from raftq.app.errors import UnreadablePayload
from raftq.protocol import limits
from raftq.protocol.wire.envelope import MSGPACK as MSGPACK
from raftq.protocol.wire.envelope import VERSION
from raftq.protocol.wire.envelope import Envelope as Envelope
from raftq.protocol.wire.envelope import Extras as Extras
from raftq.protocol.wire.envelope import packed as packed
from raftq.protocol.wire.marks import marked_argument, with_exact_text

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Envelope)


def pack(
    name: str,
    args: Sequence[bytes],
    kwargs: Mapping[str, bytes],
    extras: Extras,
    bytes_max: int = limits.PAYLOAD_BYTES_MAX,
) -> bytes:
    """Build a payload from a task name and serialized arguments, or raise PayloadTooLarge."""
    store = Raw if extras.serializer == MSGPACK else _stored
    stored = [*map(store, args)]
    named = {key: store(value) for key, value in kwargs.items()} if kwargs else {}
    return packed(Envelope(VERSION, name, stored, named, extras), bytes_max)


def with_first(envelope: Envelope, first: bytes) -> Envelope:
    """Insert the parents' results as the first argument of a call."""
    old = envelope.extras
    extras = structs.replace(
        old,
        takes=None,
        secret=[*map(_shifted, old.secret)],
        edited=[*map(_shifted, old.edited)],
        exact={_shifted(place): text for place, text in old.exact.items()},
        marked={_shifted(place): stored for place, stored in old.marked.items()},
    )
    args = [_stored(first, extras.serializer == MSGPACK), *envelope.args]
    return structs.replace(envelope, args=args, extras=extras)


def _shifted(place: int | str) -> int | str:
    return place + 1 if isinstance(place, int) else place


def with_details(envelope: Envelope) -> Envelope:
    """Merge the details that `extras` holds for JSON arguments back into those arguments.

    These are the exact text of numbers, and *marks*, which record classes and unset fields.
    """
    extras = envelope.extras
    if not (extras.exact or extras.marked or extras.classes):
        return envelope

    def detailed(place: int | str, stored: Raw) -> Raw:  # `place` is a position or a keyword.
        if place in extras.exact:
            return Raw(with_exact_text(bytes(stored), extras.exact[place]))
        return Raw(marked_argument(extras, place, bytes(stored)))

    args = [detailed(at, raw) for at, raw in enumerate(envelope.args)]
    kwargs = {key: detailed(key, raw) for key, raw in envelope.kwargs.items()}
    return structs.replace(envelope, args=args, kwargs=kwargs)


def without_module(payload: bytes) -> bytes:
    """Return a payload without the name of the function's module."""
    envelope = unpack(payload)
    extras = structs.replace(envelope.extras, module=None)
    return packed(structs.replace(envelope, extras=extras), len(payload))


def array(stored: Sequence[bytes]) -> bytes:
    """Join MessagePack values into one array."""
    return _encoder.encode([Raw(encoded) for encoded in stored])


def unpack(payload: bytes) -> Envelope:
    """Decode a payload; raise UnreadablePayload if it is not from an App or is too new."""
    try:
        envelope = _decoder.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise UnreadablePayload(
            f"the payload was not written by an App: {error}; does another program use this queue?"
        ) from None
    if envelope.version != VERSION:
        raise UnreadablePayload(
            f"the payload has version {envelope.version}; this worker reads version {VERSION}"
        )
    return envelope


def wrapped_argument(raw: Raw) -> bytes:
    """Return the bytes of an argument that a custom serializer encoded."""
    return msgspec.msgpack.decode(raw, type=bytes)


def _stored(data: bytes, plain: bool = False) -> Raw:
    return Raw(data if plain else _encoder.encode(data))
