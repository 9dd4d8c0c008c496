"""Checks whether a value survives serialization, by comparing it with its decoded copy.

Usually `==` settles the question. Otherwise this module searches for the difference, because some
unequal values are equivalent (NaN, models that hold a lock) and because an error must name
the field that would be lost.

`lost_data` also distinguishes a loss from a change of type.
A UUID that arrives as a string has lost nothing. A secret that arrives as asterisks, a dropped
field and a value that a validator transforms a second time have lost data.
"""

import dataclasses
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from math import isnan
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

import msgspec

from raftq.app.serialization.annotations import COLLECTIONS, field_names, is_pydantic_model
from raftq.app.serialization.exact_numbers import dump_numeric
from raftq.app.serialization.pydantic_internals import has_model_hooks, private_attributes

KEPT: Final = frozenset({type(None), bool, int, float, str, bytes})
"""Types whose values always survive serialization unchanged."""
EXACT: Final = KEPT - {float}
"""Those that are never converted either. A float may have to become an int."""
MISSING: Final = object()
_SEQUENCES: Final = (list, tuple, set, frozenset)
_SCALARS: Final = (UUID, Decimal, date, time, timedelta, Enum)


def is_kept(value: object) -> bool:
    """Return whether a value consists only of `KEPT` types, and of lists and dicts of them."""
    kind = type(value)
    if kind is list:
        return _are_kept(cast("list[object]", value))
    if kind is dict:
        entries = cast("dict[object, object]", value)
        return _are_kept(entries) and _are_kept(entries.values())
    return kind in KEPT


def _are_kept(values: Collection[object]) -> bool:
    # Check all types at once first, because the built-in loop is faster and usually suffices.
    return KEPT.issuperset(map(type, values)) or all(map(is_kept, values))


def are_equal(one: object, other: object) -> bool:
    try:
        return bool(one == other)
    except Exception:  # For some types, such as arrays, the result of `==` has no truth value.
        return False


class ValueChange(NamedTuple):
    """A difference between a value and its decoded copy."""

    place: str
    """The path to the difference, such as `.address.lines[0]`. It is empty for the value itself."""
    given: object
    read: object

    def without_keys(self) -> "ValueChange":
        """Return this change without the dict keys in its place, which may be confidential."""
        return self._replace(place=re.sub(r"(?s)\[.*\]", "[…]", self.place))

    def __str__(self) -> str:
        given, read = (type(value).__qualname__ for value in (self.given, self.read))
        if given == read:
            return (
                f"would arrive with another {self.place or 'value'}, such as a masked "
                "secret, the default of an excluded field or private attribute, or a value that is "
                "validated twice: send the plain value as a separate argument or field"
            )
        if self.read is MISSING:
            lost = f"without {self.place}"
        else:
            of = f"{self.place} of type " if self.place else ""
            lost = f"as something else, {of}{given} as {read}"
        return f"would arrive {lost}: annotate it with its full type in the task's function"


def changed(given: object, read: object, is_open: bool) -> ValueChange | None:
    """Return the first difference between a value and its decoded copy, or None.

    `is_open` is whether the annotation leaves the type unspecified. If it does not, a conversion to
    the annotated type is intended, for example from a string to a UUID or a tuple to a list.
    """
    if given is read or are_equal(given, read):
        return None
    if type(given) is not type(read):
        plain = None if type(given) in KEPT else dump_numeric(given)
        if plain is not None and not (is_open and isinstance(plain, list)):
            return changed(plain, read, is_open)
        if is_open or not _is_converted(given, read):
            return ValueChange("", given, read)
        if not all(isinstance(value, list | tuple) for value in (given, read)):
            return None
    if isinstance(given, float) and isinstance(read, float) and isnan(given) and isnan(read):
        return None
    parts = list(_parts(given, read))
    for place, one, other in parts:
        inner = changed(one, other, is_open)
        if inner is not None:
            return inner._replace(place=f"{place}{inner.place}")
    return None if parts else ValueChange("", given, read)


def _is_converted(given: object, read: object) -> bool:
    if read is None or read is MISSING:
        return False
    if type(given) in KEPT or isinstance(given, (dict, *_SCALARS)):
        return True
    return isinstance(given, _SEQUENCES) and isinstance(read, _SEQUENCES)


def _parts(given: object, read: Any) -> Iterator[tuple[str, object, object]]:
    """Yield the path and both versions of each part of two values of the same type."""
    if isinstance(given, Mapping):
        for key, value in cast("Mapping[object, object]", given).items():
            yield f"[{key!r}]", value, read.get(key, MISSING)
    elif isinstance(given, list | tuple):
        items = cast("Sequence[object]", given)
        if len(items) == len(read):
            for index, item in enumerate(items):
                yield f"[{index}]", item, read[index]
    else:
        for name in field_names(type(given)):
            yield f".{name}", getattr(given, name, MISSING), getattr(read, name, MISSING)
        if is_pydantic_model(type(given)):
            yield ".model_extra", getattr(given, "model_extra", None), read.model_extra
            for name, value in private_attributes(given).items():
                if is_kept(value):  # A lock or a connection is expected to be a new one.
                    yield f".{name}", value, getattr(read, name, MISSING)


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
    if read is None and isinstance(given, float) and isnan(given):
        return None  # pydantic stores NaN as JSON does, and both mean that there is no number.
    if read is MISSING or read is None or hasattr(given, "get_secret_value"):
        return ValueChange("", given, read)
    parts = _paired_parts(given, read)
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


def _paired_parts(given: Any, read: Any) -> Iterator[_Part] | None:
    """Pair the fields, entries or items of a value and its decoded copy, or else return None."""
    names = field_names(given.__class__)
    if names and (isinstance(read, Mapping) or field_names(read.__class__)):
        return _fields(given, read, names)
    if isinstance(given, Mapping) and isinstance(read, Mapping):
        return _entries(
            cast("Mapping[object, object]", given), cast("Mapping[object, object]", read)
        )
    if isinstance(given, COLLECTIONS) and isinstance(read, COLLECTIONS):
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
    if has_model_hooks(kind):
        return [name for name in names if not kind.model_fields[name].exclude]
    return ()
