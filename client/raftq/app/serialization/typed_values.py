"""Encodes a value so that the decoder of its annotation restores it.

Most values need only the serializer's own encoding. The others are adjusted first: the members of
unions get class tags, and numbers are converted to their annotated type. A value is adjusted no
more than necessary, so that it keeps the form that older readers and other languages know.

A *record* is a class with named fields, and a *class tag* stores its name. Tags and flags for unset
fields are *marks*. A `Slot` holds the types allowed at one place. `KEPT` are the plain scalars.
"""

import math
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, Final, cast

import msgspec

from raftq.app.serialization.annotations import (
    CLASSES_CACHED_MAX,
    COLLECTIONS,
    is_open,
    is_pydantic_model,
)
from raftq.app.serialization.exact_numbers import allows_int, fit_numbers
from raftq.app.serialization.pydantic_models import ModelForm, readable_form, slot_of
from raftq.app.serialization.records import is_named_tuple, is_record
from raftq.app.serialization.round_trip import KEPT, are_equal, changed
from raftq.app.serialization.secrets import is_secret
from raftq.app.serialization.serializer import (
    MsgpackSerializer,
    Serializer,
    is_native,
    json_decoder,
)
from raftq.app.serialization.slots import ClassMismatch, Slot, class_of
from raftq.protocol.wire.json_numbers import parse_exact
from raftq.protocol.wire.marks import (
    MEMBER_PREFIX,
    class_tag,
    exact_text,
    may_have_marks,
    tag_name,
    without_tags,
)

_NON_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""The start of an infinity or a NaN. The same bytes can also occur inside another value."""


class TypedValues:
    """The values of one annotation. Creating it raises what the serializer's `decoder` raises.

    Args:
        is_argument: Whether only a function reads the values. The fields of a model are then stored
            where its validation reads them, and otherwise under their serialization aliases.
    """

    def __init__(self, serializer: Serializer, annotation: Any, is_argument: bool = False) -> None:
        self.serializer: Final = serializer
        self.annotation: Final = annotation
        self.is_argument: Final = is_argument
        self.decode: Final = serializer.decoder(annotation)
        self.is_open: Final = is_open(annotation)
        """Whether the annotation leaves the type open, so that decoding cannot restore it."""
        # A custom format decides for itself how it stores a value.
        slot = self.slot = Slot(annotation if isinstance(serializer, MsgpackSerializer) else Any)
        self.has_integers: Final = any(map(allows_int, slot.reachable))
        has_unions, is_renamed = slot.has_unions, slot.has_renamed_fields
        self.has_unions: Final = has_unions
        # No release could read such a union, so all of its members are tagged. Reordering or
        # extending it then never changes how a stored value is read.
        self._form: Final = ModelForm(
            has_class_tags=has_unions and (_has_rival_tuples(slot) or not is_native(annotation)),
            has_validation_keys=is_argument and is_renamed,
            has_tags_for_aliases=not is_argument and is_renamed and has_unions,
        )
        self.is_direct: Final = not any(self._form)
        """Whether `adjusted` returns every value as it is."""

    @cached_property
    def is_secret(self) -> bool:
        return is_secret(self.annotation)

    @cached_property
    def from_json(self) -> Callable[[object], object]:
        """Converts a JSON value and raises the same errors as `decode`."""
        return json_decoder(self.serializer, self.annotation)

    def decode_tagged(self, stored: bytes) -> object:
        """Decode a value, without its type tags if the annotation does not accept them."""
        try:
            return self.decode(stored)
        except ClassMismatch:
            raise
        except Exception:
            if self.decode is (decode_any := self.serializer.decoder(Any)):
                raise  # The value can contain objects, whose validators must not run again.
            plain = self.serializer.encode(decode_any(stored))
            if plain == stored:
                raise
            return self.decode(plain)

    def decode_json(self, stored: bytes) -> object:
        """Decode a value whose sender did not know the annotation, and may have sent JSON."""
        if (text := exact_text(stored)) is not None:  # The JSON source keeps numbers exact.
            return self.from_json(parse_exact(text))
        if _NON_FINITE.search(stored) and _has_non_finite(
            value := msgspec.msgpack.decode(without_tags(stored))
        ):
            # JSON would make such a number null. The rest keeps its JSON form where that fits.
            if not may_have_marks(stored):
                with suppress(Exception):
                    like_json = msgspec.to_builtins(value, str_keys=True)
                    return self.decode(self.serializer.encode(like_json))
            with suppress(Exception):
                return self.decode_tagged(stored)
        if not may_have_marks(stored):  # It has no class tags and no flags for unset fields.
            return self.from_json(msgspec.msgpack.decode(stored))
        untagged = without_tags(stored)
        if self.slot.reads_marks:
            with suppress(Exception):
                return self.decode(stored)
            # The sender's classes can have other names, so try again without the class tags.
            with suppress(Exception):
                return self.decode(untagged)
        return self.from_json(msgspec.msgpack.decode(untagged))

    def adjusted(self, value: object) -> object:
        """Return what to encode for a value in the first place."""
        return value if self.is_direct else self._in_form(self._form, self.slot, value)

    def repaired(self, value: object, first_decoded: object) -> tuple[object, bytes, object] | None:
        """Try other encodings of a value that did not survive its first round trip.

        Return (form, bytes, decoded copy) for the first form that decodes to `value`, or else
        None. A partial repair also counts: any result but `first_decoded` (`MISSING` on failure).
        """
        if isinstance(self.serializer, MsgpackSerializer):
            with suppress(Exception):  # The caller reports the original problem.
                for form in self._other_forms(value):
                    with suppress(Exception):
                        stored = self.serializer.encode(form)
                        decoded = self.decode(stored)
                        change = changed(value, decoded, self.is_open)
                        if change is None or not are_equal(decoded, first_decoded):
                            return form, stored, decoded
        return None

    def _other_forms(self, value: object) -> Iterator[object]:
        """Yield the value with its numbers converted, and then also with class tags."""
        fitted = fit_numbers(self.slot, value)  # For example, 3.0 becomes 3 for an `int`.
        if fitted is not value:
            yield self.adjusted(fitted)
        if self.has_unions or self.slot.has_renamed_fields:
            # Try the usual keys first, and then the keys that pydantic's validation reads.
            for has_validation_keys in (self._form.has_validation_keys, True):
                form = ModelForm(has_class_tags=True, has_validation_keys=has_validation_keys)
                yield self._in_form(form, self.slot, fitted)

    def _in_form(self, form: ModelForm, slot: Slot, value: object) -> object:
        """Dump the models in a value, and tag the members of its unions, as `form` specifies."""
        if type(value) in KEPT or not slot.has_records:
            return value
        kind = slot.record_of(value) if slot.is_union and form.has_class_tags else None
        name = kind and MEMBER_PREFIX + tag_name(kind)
        return _with_tag(self.serializer, name, form, slot, value, partial(self._in_form, form))


def _has_non_finite(value: Any) -> bool:
    if value.__class__ in (dict, list):
        return any(map(_has_non_finite, value.values() if value.__class__ is dict else value))
    return isinstance(value, float) and not math.isfinite(value)


def _has_rival_tuples(slot: Slot) -> bool:
    """Return whether a union has several named tuples, whose classes `==` cannot distinguish."""
    return any(
        sum(is_named_tuple(class_of(record)) for record in inner.records) > 1
        for inner in slot.reachable
    )


_cached_type: Final = lru_cache(CLASSES_CACHED_MAX)(TypedValues)


def value_type(serializer: Any, annotation: Any) -> TypedValues:
    """Return the `TypedValues` for an annotation, from a cache if possible."""
    try:
        return _cached_type(serializer, annotation)
    except TypeError:  # One of the two cannot be hashed, or the type is unsupported.
        return TypedValues(serializer, annotation)


def with_class_tags(serializer: Serializer, value: object, slot: Slot | None = None) -> object:
    """Tag each record in a union or an untyped place, for a reader whose annotation is unknown."""
    slot = slot or slot_of(Any)
    if type(value) in KEPT or not slot.may_have_records:
        return value
    tagged_class = slot.record_of(value) if slot.is_union else None
    if slot.is_open and is_record(type(value)):
        tagged_class = type(value)

    def convert(part_slot: Slot, part: object) -> object:
        return with_class_tags(serializer, part, part_slot)

    form = readable_form(value) if is_pydantic_model(type(value)) else ModelForm()
    tag = tagged_class and tag_name(tagged_class)
    return _with_tag(serializer, tag, form, slot, value, convert)


def has_union_fields(value: object) -> bool:
    """Return whether a value is or contains a record with a union of classes in its fields."""
    if type(value) in KEPT:
        return False
    if is_record(type(value)):
        return slot_of(cast(Any, type(value))).has_unions
    if isinstance(value, dict):
        value = [*cast("dict[object, object]", value).values()]
    items = cast("Collection[object]", value) if isinstance(value, COLLECTIONS) else ()
    return any(map(has_union_fields, items))


def _with_tag(
    serializer: Any,
    name: str | None,
    form: ModelForm,
    slot: Slot,
    value: object,
    convert: Callable[[Slot, Any], object],
) -> object:
    """Convert the parts of a value, and tag it with `name` unless that is None."""
    if is_pydantic_model(type(value)):
        value = serializer._encode_other(value, form)
    else:
        value = slot.map_parts(value, convert)
    return value if name is None else class_tag(name, serializer.encode(value))
