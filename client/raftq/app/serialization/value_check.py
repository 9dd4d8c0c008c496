"""The check that a value passes on every channel: encode it, decode it, and compare the copy.

The copy is decoded by the reader's annotation. If that is unknown, each record in the value is
decoded as its own class. `ValueChannel` and `Arguments` decide what a change leads to.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from raftq.app.serialization.annotations import COLLECTIONS, field_names, is_pydantic_model
from raftq.app.serialization.lost_data import Part, lost_data
from raftq.app.serialization.round_trip import (
    KEPT,
    MISSING,
    UNLOADED,
    Damage,
    ValueChange,
    are_equal,
    changed,
    is_kept,
)
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.type_hints import decode_kept, encode_with_hints
from raftq.app.serialization.type_tags import with_types
from raftq.app.serialization.typed_values import TypedValues, value_type


def encode_checked(
    typed: TypedValues, value: object, hinted_bytes_max: int = 0, form: object = None
) -> tuple[bytes, Iterable[ValueChange]]:
    """Encode a value so that as much as possible of it is restored.

    Args:
        typed: The type as which the value will be read.
        value: What to store.
        hinted_bytes_max: Type hints are omitted if the bytes would exceed this size.
        form: What to encode in place of the value. By default, `typed` decides.

    Returns:
        The bytes, and the differences that a reader will see. They are found on demand.

    Raises:
        TypeError, ValueError: The value cannot be encoded.
    """
    serializer = typed.serializer
    if form is None:
        form = value if typed.is_direct else typed.adjusted(value)
    stored = serializer.encode(form)
    try:
        read = typed.decode(stored)
    except Exception as error:
        if (repair := typed.repaired(value, MISSING)) is None:
            return stored, [ValueChange("", value, error.with_traceback(None), Damage.UNREADABLE)]
        form, stored, read = repair
    else:
        if type(value) in KEPT or (are_equal(value, read) and not typed.slot.has_rows):
            return stored, ()
        if _first_change(typed, value, read):
            form, stored, read = typed.repaired(value, read) or (form, stored, read)
        elif not typed.slot.has_records or is_kept(value):
            return stored, ()
    may_hint = hinted_bytes_max and typed.is_open and _first_change(typed, value, read)
    if may_hint and isinstance(serializer, MsgpackSerializer):
        with suppress(Exception):  # A constructor may fail. The plain form is known to be readable.
            if serializer.tag_results:
                hinted = serializer.encode(with_types(form, serializer.encode))
            else:
                hinted = encode_with_hints(form, serializer.encode)
            if len(hinted) <= hinted_bytes_max:
                stored, read = hinted, decode_kept(typed, hinted)
    return stored, _changes(typed, value, read)


def _first_change(typed: TypedValues, value: object, read: object) -> ValueChange | None:
    try:
        return changed(value, read, typed.is_open)
    except Exception:  # A comparison that raises has not passed.
        return ValueChange("", UNLOADED, read, Damage.SUBSTITUTED)


def _changes(typed: TypedValues, value: object, read: object) -> Iterator[ValueChange]:
    if (first := _first_change(typed, value, read)) is not None:
        yield first
    try:
        for loss in lost_data(Part("", value, read, typed.slot), typed.serializer.encode):
            if first is not None or loss.damage is Damage.MISTYPED:
                yield loss
            elif loss.damage is not Damage.OMITTED:  # The conversion only seemed to be intended.
                yield loss._replace(damage=Damage.RESET)
    except Exception:
        yield ValueChange("", UNLOADED, read, Damage.RESET)


def changes_as_own_class(
    serializer: Serializer, value: Any, place: str = ""
) -> Iterator[ValueChange]:
    """Yield what the records in a value lose if the reader annotates each with its own class."""
    kind = value.__class__
    if is_kept(value):
        return
    if field_names(kind) or is_pydantic_model(kind):
        for change in _record_changes(serializer, value):
            yield change._replace(place=place + change.place)
    elif issubclass(kind, (Mapping, *COLLECTIONS)):
        for item in value.values() if issubclass(kind, Mapping) else value:
            yield from changes_as_own_class(serializer, item, f"{place}[…]")


def _record_changes(serializer: Serializer, record: object) -> list[ValueChange]:
    kind = type(record)
    try:
        changes = [*encode_checked(value_type(serializer, kind), record)[1]]
    except Exception as error:
        changes = [ValueChange("", record, error.with_traceback(None), Damage.UNREADABLE)]
    if changes and changes[0].damage is Damage.UNREADABLE:  # It can still be read as plain data.
        _, as_plain = encode_checked(value_type(serializer, Any), record)
        if is_pydantic_model(kind):  # Only a model promises that its fields match their types.
            return [*changes, *as_plain]
        return [change for change in as_plain if change.damage is Damage.SUBSTITUTED]
    if getattr(kind, "__parameters__", ()):  # The reader knows the type arguments.
        return [change for change in changes if change.damage is not Damage.CHANGED]
    return changes
