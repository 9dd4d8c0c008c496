"""Checks whether a value survives serialization, by comparing it with its decoded copy.

Usually `==` settles the question. Otherwise this module searches for the difference, because some
unequal values are equivalent (NaN, models that hold a lock) and because an error must name
the field that would be lost.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from math import isnan
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from raftq.app.serialization.annotations import field_names, is_pydantic_model
from raftq.app.serialization.exact_numbers import dump_numeric
from raftq.app.serialization.pydantic_internals import extra_fields, private_attributes

KEPT: Final = frozenset({type(None), bool, int, float, str, bytes})
"""Types whose values always survive serialization unchanged."""
EXACT: Final = KEPT - {float}
"""Those that are never converted either. A float may have to become an int."""
MISSING: Final = object()
UNLOADED: Final = object()
"""Stands for a field that raises when it is read, as those of a committed database row do."""
_ROW_ADVICE: Final = "use the row's id, or a model that is not a table"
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


def field_value(record: object, name: str) -> object:
    try:
        return getattr(record, name, MISSING)
    except Exception:
        return UNLOADED


class Damage(Enum):
    """How a decoded copy differs from the original."""

    CHANGED = auto()
    """It has all the data, but differs otherwise, usually in a type."""
    OMITTED = auto()
    """It lacks a field, so code that reads the field raises an error."""
    SUBSTITUTED = auto()
    """It has something else in place of the data, such as asterisks or a default."""
    RESET = auto()
    """A substitute that an argument may have, as in a private attribute or from `__post_init__`."""
    MISTYPED = auto()
    """It does not have the annotated type, although the original does."""
    UNREADABLE = auto()
    """Decoding raised an exception, which takes the place of the copy."""


class ValueChange(NamedTuple):
    """A difference between a value and its decoded copy."""

    place: str
    """The path to the difference, such as `.address.lines[0]`. It is empty for the value itself."""
    given: object
    read: object
    damage: Damage = Damage.CHANGED

    def without_keys(self) -> ValueChange:
        """Return this change without the dict keys in its place, which may be confidential."""
        return self._replace(place=re.sub(r"(?s)\[.*\]", "[…]", self.place))

    def __str__(self) -> str:
        given, read = (type(value).__qualname__ for value in (self.given, self.read))
        if self.damage is Damage.UNREADABLE:  # The exception's message may quote the value.
            return f"cannot be read back ({read}): check that it matches its annotation"
        if self.given is UNLOADED:
            return (
                f"would arrive without the value of {self.place or 'a field'}, which cannot be "
                f"read, as in a database row after its commit: {_ROW_ADVICE}"
            )
        if issubclass(type(self.given), Iterator):
            return f"has an iterator in {self.place or 'it'}, which may arrive empty: use a list"
        if self.damage is Damage.MISTYPED:
            return (
                f"would arrive with {self.place or 'a value'} of type {given} as {read}, as in a "
                f"database row, which does not validate its fields: {_ROW_ADVICE}"
            )
        if given == read or self.damage in (Damage.SUBSTITUTED, Damage.RESET):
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
    if _are_same_instant(given, read):
        return None
    parts = list(_parts(given, read))
    for place, one, other in parts:
        inner = changed(one, other, is_open)
        if inner is not None:
            return inner._replace(place=f"{place}{inner.place}")
    return None if parts or _have_equal_attributes(given, read) else ValueChange("", given, read)


def _are_same_instant(given: object, read: object) -> bool:
    """In the hour that daylight saving time repeats, `==` is false for any two time zones."""
    if isinstance(given, datetime) and isinstance(read, datetime) and given.tzinfo and read.tzinfo:
        return not given - read
    return False


def _have_equal_attributes(given: object, read: object) -> bool:
    """Compare the objects of a class that does not define `==`."""
    attributes = getattr(given, "__dict__", None) if type(given).__eq__ is object.__eq__ else None
    return bool(attributes) and are_equal(attributes, vars(read))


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
            yield f".{name}", field_value(given, name), field_value(read, name)
        if is_pydantic_model(type(given)):
            yield ".model_extra", extra_fields(given), extra_fields(read)
            for name, value in private_attributes(given).items():
                if is_kept(value):  # A lock or a connection is expected to be a new one.
                    yield f".{name}", value, getattr(read, name, MISSING)
