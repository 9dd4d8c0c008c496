"""Detects whether serialization loses data from an argument or only changes its type.

A UUID that arrives as a string has lost nothing. A secret that arrives as asterisks, a dropped
field and a value that a validator transforms a second time have lost data.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple, cast

import msgspec

from raftq.app.serialization.annotations import field_names, is_pydantic_model
from raftq.app.serialization.round_trip import MISSING, ValueChange, are_equal

_COLLECTIONS: Final = (list, tuple, deque, set, frozenset)


class _Part(NamedTuple):
    place: str
    given: object
    read: object
    is_recomputed: bool = False
    """Whether the class may assign a new value each time that it is constructed."""


def lost_data(
    given: object, read: object, encode: Callable[[object], bytes], is_recomputed: bool = False
) -> ValueChange | None:
    """Return the first place where `read` lacks data that `given` has, or None.

    Args:
        given: The argument.
        read: The result of encoding and decoding it.
        encode: The serializer's function, which compares objects that do not define `==`.
        is_recomputed: Whether a different value is the work of the enclosing class.
    """
    if given is read or given is msgspec.UNSET or are_equal(given, read):
        return None
    if read is None and isinstance(given, float) and math.isnan(given):
        return None  # pydantic stores NaN as JSON does, and both mean that there is no number.
    if read is MISSING or read is None or hasattr(given, "get_secret_value"):
        return ValueChange("", given, read)
    parts = _parts(given, read)
    if parts is None:
        is_intact = is_recomputed or type(given) is not type(read) or _is_same(given, read, encode)
        return None if is_intact else ValueChange("", given, read)
    for part in parts:
        inner = lost_data(part.given, part.read, encode, is_recomputed or part.is_recomputed)
        if inner is not None:
            return inner._replace(place=f"{part.place}{inner.place}")
    return None


def _is_same(given: object, read: object, encode: Callable[[object], bytes]) -> bool:
    try:
        return encode(given) == encode(read)
    except Exception:  # Only a pydantic model can store it, so `==` is the only evidence.
        return type(given).__eq__ is object.__eq__


def _parts(given: Any, read: Any) -> Iterator[_Part] | None:
    """Pair the parts of two values. Return None if they have no parts that can be paired."""
    names = field_names(given.__class__)
    if names and (isinstance(read, Mapping) or field_names(read.__class__)):
        return _fields(given, read, names)
    if isinstance(given, Mapping) and isinstance(read, Mapping):
        return _entries(
            cast("Mapping[object, object]", given), cast("Mapping[object, object]", read)
        )
    if isinstance(given, _COLLECTIONS) and isinstance(read, _COLLECTIONS):
        items, others = cast("Collection[object]", given), cast("Collection[object]", read)
        if isinstance(items, set | frozenset) or isinstance(others, set | frozenset):
            return _unordered_items(items, others)
        if len(items) == len(others):
            pairs = enumerate(zip(items, others, strict=True))
            return (_Part(f"[{index}]", *pair) for index, pair in pairs)
    return None


def _entries(given: Mapping[object, object], read: Mapping[object, object]) -> Iterator[_Part]:
    # Keys that changed their type are paired by their order.
    new_keys = (key for key in read if key not in given)
    for key, value in given.items():
        other = read[key] if key in read else read.get(next(new_keys, MISSING), MISSING)
        yield _Part(f"[{key!r}]", value, other)


def _unordered_items(given: Collection[object], read: Collection[object]) -> Iterator[_Part]:
    """The items of a set cannot be paired, so only secrets and dropped fields are detected."""
    kept = {name for kind in set(map(type, read)) for name in field_names(kind)}
    for item in given:
        if hasattr(item, "get_secret_value") and item not in read:
            yield _Part("[…]", item, MISSING)
        for name in field_names(type(item)):
            value = getattr(item, name, MISSING)
            is_hidden = hasattr(value, "get_secret_value") and item not in read
            if is_hidden or (kept and name not in kept):
                yield _Part(f"[…].{name}", value, MISSING)


def _fields(given: Any, read: Any, names: list[str]) -> Iterator[_Part]:
    kind: type[Any] = given.__class__
    if isinstance(read, Mapping):
        if not isinstance(given, msgspec.Struct):  # A struct may omit defaults, but drops no data.
            fields: dict[object, object] = {name: getattr(given, name, MISSING) for name in names}
            yield from _entries(fields, cast("Mapping[object, object]", read))
        return
    derived: set[str] = set()
    if dataclasses.is_dataclass(kind):
        derived = {field.name for field in dataclasses.fields(kind) if not field.init}
    recomputed = _recomputed_fields(kind, names)
    for name in names:
        other = getattr(read, name, MISSING)
        if name not in derived or other is MISSING:
            yield _Part(f".{name}", getattr(given, name, MISSING), other, name in recomputed)
    if is_pydantic_model(kind):
        extra: object = getattr(read, "model_extra", None) or {}
        yield _Part(".model_extra", given.model_extra or {}, extra)


def _recomputed_fields(kind: Any, names: list[str]) -> Collection[str]:
    """Return the stored fields that a hook of the class can assign after construction."""
    if not is_pydantic_model(kind):
        has_hook = hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")
        return names if has_hook else ()
    if kind.__pydantic_post_init__ or kind.__pydantic_decorators__.model_validators:
        return [name for name in names if not kind.model_fields[name].exclude]
    return ()
