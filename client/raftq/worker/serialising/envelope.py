"""A task's payload as an App writes and reads it; `raftq.protocol.envelope` has its form."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Raw, structs

from raftq.protocol.envelope import MSGPACK as MSGPACK
from raftq.protocol.envelope import VERSION
from raftq.protocol.envelope import Envelope as Envelope
from raftq.protocol.envelope import Extras as Extras
from raftq.protocol.envelope import packed as packed
from raftq.worker.errors import UnreadablePayload

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Envelope)


def pack(name: str, args: Sequence[bytes], kwargs: Mapping[str, bytes], extras: Extras) -> bytes:
    """Return a payload.

    Args:
        name: The task's.
        args: Each argument as its serializer stores it.
        kwargs: The same by name.
        extras: What else is to be said.

    Raises:
        PayloadTooLarge: The cluster would not take it.
    """
    plain = extras.serializer == MSGPACK
    stored = [_stored(each, plain) for each in args]
    named = {key: _stored(each, plain) for key, each in kwargs.items()}
    return packed(Envelope(VERSION, name, stored, named, extras))


def with_first(envelope: Envelope, first: bytes) -> Envelope:
    """Return a call with one more argument, before the others, in the place of results."""
    secret = [each + 1 if isinstance(each, int) else each for each in envelope.extras.secret]
    extras = structs.replace(envelope.extras, takes=None, secret=secret)
    args = [_stored(first, extras.serializer == MSGPACK), *envelope.args]
    return structs.replace(envelope, args=args, extras=extras)


def without_module(payload: bytes) -> bytes:
    """Return a payload that does not say the function's module."""
    envelope = unpack(payload)
    extras = structs.replace(envelope.extras, module=None)
    return packed(structs.replace(envelope, extras=extras))


def array(stored: Sequence[bytes]) -> bytes:
    """Return values that are MessagePack as one array."""
    return _encoder.encode([Raw(each) for each in stored])


def unpack(payload: bytes) -> Envelope:
    """Return a payload's envelope.

    Raises:
        UnreadablePayload: It was not written by an App, or by a newer one.
    """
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
    """Return an argument as another serializer than MessagePack's stored it."""
    return msgspec.msgpack.decode(raw, type=bytes)


def _stored(data: bytes, plain: bool) -> Raw:
    return Raw(data if plain else _encoder.encode(data))
