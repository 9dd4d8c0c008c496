"""Type hints in the headers of MessagePack values, which every released version can read.

Every MessagePack reader must be able to read a result, so a result contains no extension types. A
result without an annotation should also keep its tuples, Decimals, UUIDs, dates and times.

MessagePack has several headers for a string or an array, and encoders use the shortest that fits.
A 32-bit header on a value that a shorter header would fit is therefore free to use as a hint. On an
array it means a tuple. On a string it means one of `_STRING_TYPES`, whose syntaxes do not overlap.
Other readers see an ordinary array or string. See docs/decisions/serialization.md.
"""

import re
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final, cast
from uuid import UUID

import msgspec
from msgspec import Raw

from raftq.app.serialization.round_trip import (
    is_kept,
)
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.standard_types import dump_standard, stored_class
from raftq.app.serialization.type_tags import with_types
from raftq.app.serialization.typed_values import TypedValues
from raftq.protocol.wire.marks import (
    ARRAY_32,
    ARRAY_HEADERS,
    HEADER_32,
    MAP_HEADER_BYTES,
    is_unset_key,
    join_map,
    may_have_marks,
    split_array,
    split_map,
)

_STR_32: Final = 0xDB
_PLAIN_HEADERS: Final = frozenset({b"\xc4", b"\xc5", b"\xc6", b"\xd9", b"\xda"})
"""Begin a value that is only bytes or an ordinary string, which need not be searched."""
_HINT: Final = re.compile(rb"[\xdb\xdd]\x00\x00")
"""The start of a 32-bit header whose length fits 16 bits."""
_STRING_TYPES: Final = (Decimal, UUID, stored_class(date), stored_class(datetime), time, timedelta)


def hints_as_tags(serializer: Serializer, stored: bytes) -> bytes:
    """Convert the type hints of a stored result to the extensions that a decoder understands."""
    if not isinstance(serializer, MsgpackSerializer) or not has_hints(stored):
        return stored
    return serializer.encode(with_types(decode_with_hints(stored), serializer.encode))


def decode_kept(typed: TypedValues, stored: bytes) -> object:
    """Decode the bytes that `encode_checked` returned."""
    return typed.decode_tagged(hints_as_tags(typed.serializer, stored))


def encode_with_hints(value: object, encode: Callable[[object], bytes]) -> bytes:
    """Encode a value as `encode` does, but with hints in the headers."""
    kind = stored_class(type(value))
    if kind in _STRING_TYPES and not (isinstance(value, datetime) and value.tzinfo):
        text: bytes = msgspec.to_builtins(value, enc_hook=dump_standard).encode()
        return HEADER_32.pack(_STR_32, len(text)) + text
    if kind is dict and not is_kept(value):
        entries = cast("dict[object, object]", value)
        hinted = partial(encode_with_hints, encode=encode)
        return join_map([(hinted(key), hinted(item)) for key, item in entries.items()])
    if kind in (list, tuple, set, frozenset) and not is_kept(value):
        parts = [encode_with_hints(item, encode) for item in cast("Collection[object]", value)]
        if kind is tuple:
            return HEADER_32.pack(ARRAY_32, len(parts)) + b"".join(parts)
        return encode([Raw(part) for part in parts])
    return encode(value)


def has_hints(stored: bytes) -> bool:
    """Return whether MessagePack bytes contain a header that is longer than necessary."""
    if stored[:1] in _PLAIN_HEADERS or _HINT.search(stored) is None:
        return False
    try:  # The same bytes can also occur inside a number or a binary value.
        return len(msgspec.msgpack.encode(msgspec.msgpack.decode(stored))) < len(stored)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False  # The caller's own decoder reports invalid bytes.


def decode_with_hints(stored: bytes) -> object:
    """Decode valid MessagePack and restore the hinted types. A part with marks stays encoded."""
    if _HINT.search(stored) is None and not may_have_marks(stored):
        return msgspec.msgpack.decode(stored)
    is_hinted = _HINT.match(stored) is not None
    if stored[0] in ARRAY_HEADERS:
        items = [*map(decode_with_hints, split_array(stored))]
        return tuple(items) if is_hinted else items
    if stored[0] in MAP_HEADER_BYTES:
        pairs = split_map(stored)
        if any(is_unset_key(key) for key, _ in pairs):
            return Raw(stored)
        return {_hashable(decode_with_hints(key)): decode_with_hints(item) for key, item in pairs}
    value = msgspec.msgpack.decode(stored)
    return _parse(value) if is_hinted else value


def _hashable(key: object) -> object:
    """Convert arrays in a key to tuples, as msgspec does."""
    if isinstance(key, list | tuple):
        return tuple(map(_hashable, cast("Collection[object]", key)))
    return key


def _parse(text: str) -> object:
    for kind in cast("tuple[Any, ...]", _STRING_TYPES):
        with suppress(msgspec.ValidationError):
            return msgspec.convert(text, kind)
    return text
