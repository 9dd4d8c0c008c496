"""Reads annotated values part by part, where msgspec cannot read them as a whole.

msgspec rejects a union of dataclasses or models, and it does not pass marks to a hook. This reader
splits the encoded value into its parts, and leaves every part without a record to msgspec. It is
slower, so it is used only for such unions and for values that have marks.

A *record* is a class with named fields. A *mark* flags an unset field, or is a *class tag*, which
names a value's class. A `Slot` holds the types that are allowed at one place of a value.
"""

import dataclasses
import sys
from collections import abc
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple, TypeAlias, Union, cast, get_args, get_origin

import msgspec
from msgspec import Raw

from raftq.app.serialization.annotations import is_pydantic_model, shown
from raftq.app.serialization.pydantic_internals import is_pydantic_dataclass, is_root_model
from raftq.app.serialization.pydantic_models import load_pydantic
from raftq.app.serialization.records import (
    is_named_tuple,
    is_record,
    is_typed_dict,
    stored_fields,
    type_hints,
)
from raftq.app.serialization.round_trip import are_equal
from raftq.app.serialization.slots import (
    ClassMismatch,
    Slot,
    alternatives,
    class_of,
    fields_of,
    named,
    not_a_member,
    required_keys,
    short_name,
    unqualified,
)
from raftq.app.serialization.standard_types import is_standard, load_standard
from raftq.protocol.wire.marks import MEMBER_PREFIX, TYPE_KEY

Decode: TypeAlias = Callable[[bytes], Any]
# These are subscripted at run time, which type checkers allow only for `Any`.
_ANNOTATED: Final[Any] = Annotated
_DICT: Final[Any] = dict
_TUPLE: Final[Any] = tuple
_UNION: Final[Any] = Union
_ARRAYS: Final[dict[object, Callable[[Iterable[Any]], object]]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
_MAPS: Final = (dict, abc.Mapping, abc.MutableMapping)
_INVALID: Final = (ValueError, TypeError, msgspec.DecodeError)


class Format(NamedTuple):
    """What differs between MessagePack and JSON."""

    decoder: Callable[[Any], Decode]
    """Returns the decoder of a pydantic model, or of an annotation that contains no record."""
    encode: Callable[[object], bytes]
    untag: Callable[[bytes], tuple[str | None, bytes]]


def has_pydantic_dataclasses(slot: Slot) -> bool:
    """Return whether a slot contains a pydantic dataclass outside of any pydantic model.

    msgspec knows neither its aliases nor the defaults that `pydantic.Field` declares.
    """
    return any(
        is_pydantic_dataclass(class_of(record))
        for inner in slot.reachable
        if inner.owner is None
        for record in inner.records
    )


class RecordReader:
    """The decoder of one annotation. Creating it raises TypeError for an unsupported type."""

    def __init__(self, annotation: Any, stored_as: Format) -> None:
        self._format = stored_as
        self._records = [record for slot in Slot(annotation).reachable for record in slot.records]
        self._decoders: dict[object, Decode] = {}
        self._decode = self._decoder(annotation)

    def __call__(self, stored: bytes) -> object:
        try:
            return self._decode(stored)
        except _INVALID as error:
            raise ClassMismatch(str(error)) from None

    def _decoder(self, annotation: Any) -> Decode:
        try:
            if annotation in self._decoders:
                return self._decoders[annotation]
        except TypeError:  # The annotation is unhashable, for example with a dict as metadata.
            return self._new_decoder(annotation)
        # A recursive type finds this entry while its own decoder is being created.
        self._decoders[annotation] = lambda stored: decode(stored)
        decode = self._decoders[annotation] = self._new_decoder(annotation)
        return decode

    def _new_decoder(self, annotation: Any) -> Decode:
        slot = Slot(annotation)
        if not slot.has_records or slot.is_open:
            return self._format.decoder(annotation)
        if len(slot.types) > 1:
            return self._union_decoder(annotation, slot)
        (only,) = slot.types
        if slot.records:  # The bare class is hashable, so its cache entry ends a recursion.
            return self._record(only) if annotation == only else self._decoder(only)
        metadata = get_args(annotation)[1:] if get_origin(annotation) is Annotated else ()
        return self._container_decoder(
            only, [note for note in metadata if isinstance(note, msgspec.Meta)]
        )

    def _splitter(self, annotation: Any, constraints: Iterable[object] = ()) -> Decode:
        """Return a decoder that drops a container's class tag, and leaves its parts encoded."""
        for constraint in constraints:
            annotation = _ANNOTATED[annotation, constraint]
        decode = self._format.decoder(annotation)
        return lambda stored: decode(self._format.untag(stored)[1])

    def _container_decoder(self, annotation: Any, constraints: Iterable[object]) -> Decode:
        kind, type_args = class_of(annotation), get_args(annotation)
        if kind in _MAPS:
            split = self._splitter(_DICT[type_args[0], Raw], constraints)
            decode = self._decoder(type_args[1])
            return lambda stored: {
                key: _read("a value", decode, raw) for key, raw in split(stored).items()
            }
        if kind is tuple and type_args[-1] is not ...:  # A fixed length, as in `tuple[A, B]`.
            split = self._splitter(_TUPLE[(Raw,) * len(type_args)])
            decoders = [*map(self._decoder, type_args)]
            return lambda stored: tuple(
                _read(f"item {at}", decoders[at], raw) for at, raw in enumerate(split(stored))
            )
        if kind in _ARRAYS:
            split, decode = self._splitter(list[Raw], constraints), self._decoder(type_args[0])
            return lambda stored: _ARRAYS[kind](
                _read(f"item {at}", decode, raw) for at, raw in enumerate(split(stored))
            )
        if is_standard(annotation):  # For example, a deque is read as a list and then converted.
            return lambda stored: load_standard(
                annotation, stored, lambda stored_type, _: self._decoder(stored_type)(stored)
            )
        return self._format.decoder(annotation)

    # ------------------------------------------------------------ records

    def _record(self, annotation: Any) -> Decode:
        kind = class_of(annotation)
        is_model = is_pydantic_model(kind)
        decode = self._format.decoder(kind) if is_model else self._fields(annotation)

        is_root = is_root_model(kind)

        def read(stored: bytes) -> object:
            name, fields = self._format.untag(stored)
            if name and is_root and not named([kind], name):
                return decode(stored)  # The tag belongs to the root of a `RootModel`.
            if name and not self._accepts(kind, name):
                raise ValueError(f"Expected {kind.__qualname__}, got {short_name(name)}")
            return decode(fields)

        return read

    def _accepts(self, kind: Any, tag: str) -> bool:
        """Return whether a value with the class tag `tag` may be read as the class `kind`."""
        # This is what distinguishes `list[Cat]` from `list[Dog]` in a union.
        if annotated_classes := named(self._records, tag):
            return any(kind in class_of(record).__mro__ for record in annotated_classes)
        # The prefix means that the writer's annotation chose the class from a union. Other tags are
        # only hints: for example, a publisher tags records without knowing its listeners' classes.
        if not tag.startswith(MEMBER_PREFIX) or is_typed_dict(kind):
            return True  # A TypedDict is read as a plain dict, so it accepts any class.
        family = [kind]  # It grows to include all subclasses.
        for relative in family:
            family += relative.__subclasses__()
        return bool(named(family, tag))

    def _fields(self, annotation: Any) -> Decode:
        kind = class_of(annotation)
        type_hints(kind)  # An undefined name is an error, as it is for msgspec.
        # Fields without records come first. A discriminator then rejects the wrong member of a
        # recursive union at once, and not after its children, which would take exponential time.
        fields = sorted(fields_of(annotation), key=lambda field: Slot(field.annotation).has_records)
        decoders = {field.name: self._decoder(unqualified(field.annotation)) for field in fields}
        required = required_keys(kind) if is_typed_dict(kind) else set[str]()
        split = self._field_splitter(kind)
        plain = self._format.decoder(Any)

        def read(stored: bytes) -> object:
            parts = split(stored)
            if missing := required - parts.keys():
                raise ValueError(f"Object missing required field `{min(missing)}`")
            if is_pydantic_dataclass(kind) and not parts.keys() >= decoders.keys():
                return load_pydantic(kind, plain(stored))
            values = {
                name: _read(f"field {name!r}", decode, parts[name])
                for name, decode in decoders.items()
                if name in parts
            }
            return _construct(kind, {name: values[name] for name in parts if name in values})

        return read

    def _field_splitter(self, kind: Any) -> Callable[[bytes], Mapping[str, Raw]]:
        """Return a function that splits a record into the fields that it has, still encoded."""
        # `layout` mirrors the record with `Raw` fields. An absent field keeps the empty `Raw()`.
        if is_named_tuple(kind):
            fields = [(name, Raw, Raw()) for name in kind._fields]
            layout = msgspec.defstruct(
                "Fields", fields, array_like=True, forbid_unknown_fields=True
            )
        elif issubclass(kind, msgspec.Struct):
            config = kind.__struct_config__
            layout = msgspec.defstruct(
                kind.__name__,
                [(name, Raw, Raw()) for name in kind.__struct_fields__],
                rename={field.name: field.key for field in stored_fields(kind)},
                array_like=config.array_like,
                forbid_unknown_fields=config.forbid_unknown_fields,
                tag=config.tag,
                tag_field=config.tag_field,
            )
        else:
            return self._format.decoder(dict[str, Raw])
        decode = self._format.decoder(layout)
        return lambda stored: {
            name: raw for name, raw in msgspec.structs.asdict(decode(stored)).items() if len(raw)
        }

    # ------------------------------------------------------------ unions

    def _union_decoder(self, annotation: Any, slot: Slot) -> Decode:
        """Return a decoder that picks a member by class tag, `$type`, discriminator or best fit."""
        declared = _declared_members(annotation)
        plain = [member for member in declared if not Slot(member).has_records]
        # Pair each type that contains records, stripped of its metadata, with its decoder.
        members = [
            (alternatives(kind)[0], self._decoder(kind)) for kind in declared if kind not in plain
        ]
        is_simple_optional = len(members) == 1 and plain == [type(None)]
        if is_simple_optional:
            null = self._format.encode(None)
            _, decode_member = members[0]
            return lambda stored: None if stored == null else decode_member(stored)
        if plain:  # msgspec reads all members without records at once. `Any` stands for them.
            members.insert(0, (Any, self._format.decoder(_UNION[tuple(plain)])))
        decode_entries = self._format.decoder(dict[str, Raw])
        decode_untyped = self._format.decoder(Any)
        discriminate = _discriminator(annotation)

        def read_named(name: str, fields: bytes) -> object:
            records = named(slot.records, name)
            if not records:
                raise not_a_member(name)
            candidates = [(kind, decode) for kind, decode in members if kind in records]
            return _decode_best_fit(slot, candidates, fields, entries={})

        def read(stored: bytes) -> object:
            class_tag, fields = self._format.untag(stored)
            if class_tag is not None:
                return read_named(class_tag, fields)
            entries: dict[str, Raw] = {}
            with suppress(*_INVALID):  # The value need not be a map.
                entries = decode_entries(fields)
            if TYPE_KEY in entries:
                type_name = decode_untyped(bytes(entries[TYPE_KEY]))
                if isinstance(type_name, str) and named(slot.records, type_name):
                    del entries[TYPE_KEY]
                    return read_named(type_name, self._format.encode(entries))
            if discriminate is not None and entries:
                chosen = discriminate(decode_untyped(stored))
                candidates = [(kind, decode) for kind, decode in members if kind in chosen]
                return _decode_best_fit(slot, candidates, stored, entries)
            return _decode_best_fit(slot, members, stored, entries)

        return read


def _discriminator(annotation: Any) -> Callable[[object], list[Any]] | None:
    """Return a function that selects members as a callable `pydantic.Discriminator` does."""
    parts = [part for part in get_args(annotation) if part is not type(None)]
    if get_origin(annotation) is not Annotated:  # It may be `Annotated[...] | None`.
        return _discriminator(parts[0]) if len(parts) == 1 else None
    union, *metadata = parts
    # `Field(discriminator=Discriminator(function))` wraps the function twice.
    declared = [getattr(note, "discriminator", None) for note in metadata]
    functions = [*filter(callable, (getattr(rule, "discriminator", rule) for rule in declared))]
    if not functions:
        return None
    members_by_tag = {
        note.tag: alternatives(member)
        for member in get_args(union)
        for note in getattr(member, "__metadata__", ())
        if hasattr(note, "tag")  # As in `Annotated[Cat, Tag("cat")]`.
    }

    def select(data: object) -> list[Any]:
        if (tag := functions[-1](data)) not in members_by_tag:
            raise ValueError(f"the discriminator returned {tag!r}, which is the tag of no member")
        return members_by_tag[tag]

    return select


def _declared_members(annotation: Any) -> list[Any]:
    """List a union's members with their `Annotated` metadata. Keep it whole if it has no record."""
    bare_members, parts = alternatives(annotation), get_args(annotation)
    if len(bare_members) == 1 or not Slot(annotation).has_records:
        return [annotation]
    if get_origin(annotation) is Annotated:
        return _declared_members(parts[0])
    is_alias = hasattr(class_of(annotation), "__value__") or not parts  # `type`, NewType, TypeVar.
    branches = bare_members if is_alias else parts
    return [member for branch in branches for member in _declared_members(branch)]


def _decode_best_fit(
    slot: Slot, members: list[tuple[Any, Decode]], stored: bytes, entries: Mapping[str, object]
) -> object:
    """Decode a value as the member of a union that fits it best. Raise ValueError for a tie."""
    members_by_rank: dict[tuple[int, bool, int], list[tuple[Any, Decode]]] = {}
    for member, decode in members:
        kind = class_of(member)
        ignored_keys = missing_fields = 0
        if is_record(kind) and entries:  # They are empty unless the value is an untagged map.
            ignored_keys, missing_fields = slot.distance(kind, entries)
        # An App tags its instances, so an untagged value was most likely sent as plain data.
        is_instance = is_record(kind) and not is_typed_dict(kind)
        rank = (ignored_keys, is_instance, missing_fields)  # The lowest rank fits best.
        members_by_rank.setdefault(rank, []).append((member, decode))

    problems: list[str] = []
    for rank in sorted(members_by_rank):
        fitting: list[tuple[Any, object]] = []
        for member, decode in members_by_rank[rank]:
            try:
                fitting.append((member, decode(stored)))
            except _AmbiguousValue:
                raise
            except _INVALID as error:
                problems.append(str(error) if member is Any else f"as {shown(member)}, {error}")
        if fitting:
            (winner, value), *rivals = fitting
            for rival, rival_value in rivals:
                is_same_value = type(rival_value) is type(value) and are_equal(value, rival_value)
                if not is_same_value:
                    raise _fits_both(winner, rival)
            return value
    raise ValueError("; ".join(problems))


def _fits_both(member: Any, rival: Any) -> ValueError:
    """Return the error for a value that two members of a union fit equally well."""
    return _AmbiguousValue(
        f"it fits both {shown(member)} and {shown(rival)}; send an instance, "
        "annotate the task that returns it with the union, or name its class in "
        f'a "{TYPE_KEY}" key'
    )


class _AmbiguousValue(ValueError):
    """A value fits several members of a union, so an enclosing union must not try another."""


def _read(place: str, decode: Decode, stored: Raw) -> object:
    try:
        return decode(bytes(stored))
    except _INVALID as error:
        kind = _AmbiguousValue if isinstance(error, _AmbiguousValue) else ValueError
        raise kind(f"in {place}: {error}") from None


def _construct(kind: Any, values: dict[str, object]) -> object:
    """Create a record as msgspec does, which does not call the `__init__` of a dataclass."""
    if is_typed_dict(kind):
        return values
    if is_named_tuple(kind) or msgspec.Struct in kind.__mro__:
        return cast(object, kind(**values))
    record = object.__new__(kind)
    is_dataclass = hasattr(kind, "__dataclass_fields__")
    for field in dataclasses.fields(kind) if is_dataclass else kind.__attrs_attrs__:
        value = values[field.name] if field.name in values else _default(field)
        object.__setattr__(record, field.name, value)
    if not is_dataclass:
        sys.modules["attr"].validate(record)  # It is an attrs class, so attrs is imported.
    if hook := getattr(record, "__post_init__" if is_dataclass else "__attrs_post_init__", None):
        hook()
    return record


def _default(field: Any) -> object:
    """Return the default of a field of a dataclass or an attrs class, or raise ValueError."""
    if hasattr(field, "default_factory"):
        absent, factory = dataclasses.MISSING, field.default_factory
    else:
        absent = sys.modules["attr"].NOTHING
        is_factory = isinstance(field.default, sys.modules["attr"].Factory)
        factory = field.default.factory if is_factory else absent
    if factory is not absent:
        return factory()
    if field.default is absent:
        raise ValueError(f"Object missing required field `{field.name}`")
    return field.default
