"""Finds the data that a value has lost in serialization, as opposed to a mere change of type.

A UUID that arrives as a string has lost nothing, unless its field is declared as a UUID. A secret
that arrives as asterisks, a dropped field and a value that is validated twice have lost data.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from math import isnan
from typing import Any, Final, NamedTuple, cast

import msgspec

from raftq.app.serialization.annotations import COLLECTIONS, field_names, is_pydantic_model
from raftq.app.serialization.pydantic_internals import (
    extra_fields,
    has_model_hooks,
    is_root_model,
    loaded_relationships,
    private_attributes,
)
from raftq.app.serialization.round_trip import (
    MISSING,
    UNLOADED,
    Damage,
    ValueChange,
    are_equal,
    field_value,
    is_kept,
)
from raftq.app.serialization.slots import Slot

_OPEN: Final = Slot(Any)


class Part(NamedTuple):
    """A part of a value, its decoded copy, and the types that are declared for it."""

    place: str
    given: Any
    read: Any
    slot: Slot
    is_recomputed: bool = False
    """Whether an enclosing class may assign a new value each time that it is constructed."""

    def inner(self, step: str, given: object, read: object, slot: Slot) -> Part:
        return Part(self.place + step, given, read, slot, self.is_recomputed)


def lost_data(part: Part, encode: Callable[[object], bytes]) -> Iterator[ValueChange]:
    """Yield each place where the copy lacks data. `encode` compares objects that have no `==`."""
    place, given, read, slot, is_recomputed = part
    if given is read or given is msgspec.UNSET:
        return
    is_equal, is_retyped = are_equal(given, read), given.__class__ is not read.__class__
    if is_equal and not slot.has_rows:
        return
    if read is None and isinstance(given, float) and isnan(given):
        return  # pydantic stores NaN as JSON does, and both mean that there is no number.
    if read is MISSING and given is not UNLOADED:
        yield ValueChange(place, given, read, Damage.OMITTED)
    elif read is None or given is UNLOADED or (not is_equal and _is_masked(given, read)):
        yield ValueChange(place, given, read, Damage.SUBSTITUTED)
    elif is_retyped and slot.allows(given) and not slot.allows(read):
        yield ValueChange(place, given, read, Damage.MISTYPED)
    elif (parts := _paired_parts(part)) is not None:
        for inner in parts:
            yield from lost_data(inner, encode)
    elif isinstance(given, Iterator):  # Encoding has consumed it, so it cannot be compared.
        yield ValueChange(place, part.given, read, Damage.RESET)
    elif not (is_equal or is_retyped or _is_same(given, read, encode)):
        yield ValueChange(place, given, read, Damage.RESET if is_recomputed else Damage.SUBSTITUTED)
    if not is_retyped and is_pydantic_model(read.__class__):
        for step, value, other in _other_attributes(part.given, read):
            if not are_equal(value, other):
                yield ValueChange(place + step, value, other, Damage.RESET)
    elif type(read) is dict and not is_retyped:
        for key in part.given:
            if hasattr(key, "get_secret_value") and key not in read:
                yield ValueChange(f"{place}[…]", key, None, Damage.RESET)


def _other_attributes(given: object, read: object) -> Iterator[tuple[str, object, object]]:
    """Yield the path and both versions of what a model holds outside its declared fields."""
    # A private lock or connection is expected to be a new one.
    private = {name: value for name, value in private_attributes(given).items() if is_kept(value)}
    for name, value in (private | loaded_relationships(given)).items():
        yield f".{name}", value, field_value(read, name)
    for key, value in extra_fields(given).items():
        if _is_masked(value, other := extra_fields(read).get(key)):
            yield f".model_extra[{key!r}]", value, other


def _is_masked(given: Any, read: object) -> bool:
    return hasattr(given, "get_secret_value") and not are_equal(given.get_secret_value(), read)


def _is_same(given: object, read: object, encode: Callable[[object], bytes]) -> bool:
    try:
        return encode(given) == encode(read)
    except Exception:  # Only a pydantic model can store it, so `==` is the only evidence.
        return type(given).__eq__ is object.__eq__


def _paired_parts(part: Part) -> Iterator[Part] | None:
    """Pair the fields, entries or items of a value and its decoded copy, or else return None."""
    given, read, slot = part.given, part.read, part.slot
    kind, read_kind = given.__class__, read.__class__
    if field_names(kind) and field_names(read_kind):
        return _fields(part)
    if is_root_model(kind):
        return iter([part._replace(given=given.root)])
    if issubclass(read_kind, Mapping):
        if issubclass(kind, Mapping):
            return _entries(part, {key: (f"[{key!r}]", value) for key, value in given.items()})
        if field_names(kind):
            fields = [(field, field_value(given, field.name)) for field, _ in slot.fields(kind)]
            if issubclass(kind, msgspec.Struct):  # It may omit defaults, but drops no data.
                fields = [(field, value) for field, value in fields if field.key in read]
            return _entries(part, {field.key: (f".{field.name}", value) for field, value in fields})
    if issubclass(kind, COLLECTIONS) and issubclass(read_kind, COLLECTIONS):
        if issubclass(kind, set | frozenset) or issubclass(read_kind, set | frozenset):
            return _unordered_items(part)
        if len(given) == len(read):
            pairs = enumerate(zip(given, read, strict=True))
            return (part.inner(f"[{at}]", one, other, slot.item(at)) for at, (one, other) in pairs)
    return None


def _entries(part: Part, given: Mapping[object, tuple[str, object]]) -> Iterator[Part]:
    """Pair the places and values in `given` with the entries of the copy that have their keys."""
    read = part.read
    slots, other_slot = part.slot.entry_slots(read)
    new_keys = (key for key in read if key not in given)  # They are paired by their order.
    for key, (place, value) in given.items():
        other = read[key] if key in read else read.get(next(new_keys, MISSING), MISSING)
        yield part.inner(place, value, other, slots.get(key, other_slot))


def _unordered_items(part: Part) -> Iterator[Part]:
    """The items of a set cannot be paired, so only secrets and dropped fields are detected."""
    read: Collection[object] = part.read
    kept = {name for kind in set(map(type, read)) for name in field_names(kind)}
    for item in cast("Collection[object]", part.given):
        if hasattr(item, "get_secret_value") and item not in read:
            yield part.inner("[…]", item, None, part.slot)
        for name in field_names(type(item)):
            value = field_value(item, name)
            if kept and name not in kept:
                yield part.inner(f"[…].{name}", value, MISSING, part.slot)
            elif hasattr(value, "get_secret_value") and item not in read:
                yield part.inner(f"[…].{name}", value, None, part.slot)


def _fields(part: Part) -> Iterator[Part]:
    given, read = part.given, part.read
    kind: type[Any] = given.__class__
    derived: set[str] = set()
    if dataclasses.is_dataclass(kind):
        derived = {field.name for field in dataclasses.fields(kind) if not field.init}
    names = field_names(kind)
    recomputed = _recomputed_fields(kind, names)
    slots = {field.name: slot for field, slot in part.slot.fields(read.__class__)}
    for name in names:
        other = field_value(read, name)
        if name not in derived or other is MISSING:
            inner = part.inner(f".{name}", field_value(given, name), other, slots.get(name, _OPEN))
            yield inner._replace(is_recomputed=True) if name in recomputed else inner
    if is_pydantic_model(kind):
        yield part.inner(".model_extra", extra_fields(given), extra_fields(read), _OPEN)


def _recomputed_fields(kind: Any, names: list[str]) -> Collection[str]:
    """Return the stored fields that a hook of the class can assign after construction."""
    if not is_pydantic_model(kind):
        has_hook = hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_post_init__")
        return names if has_hook else ()
    if has_model_hooks(kind):
        return [name for name in names if not kind.model_fields[name].exclude]
    return ()
