"""Slots, which follow an annotation into the parts of a value.

A slot holds all types that are allowed at one place. Below `list[Cat] | list[Dog]`, for example,
the slot of an item allows both classes. Slots are created on first use, because types can be
recursive. A slot is *open* if it allows `Any`. A *record* is a class with named fields, each of
which is written under its `key` and read from one of its `paths`.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import cached_property
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
)

from raftq.app.serialization.annotations import COLLECTIONS, is_pydantic_model
from raftq.app.serialization.pydantic_internals import is_root_model
from raftq.app.serialization.records import (
    StoredField,
    is_named_tuple,
    is_record,
    is_typed_dict,
    stored_fields,
    type_hints,
    with_fields,
)
from raftq.protocol.wire.marks import MEMBER_PREFIX, TYPE_KEY, tag_name

_QUALIFIERS: Final[tuple[object, ...]] = (Final, Required, NotRequired)
_TYPES_MAX: Final = 10_000
"""Bounds the search through a generic class whose fields nest its parameter ever deeper."""


class ClassMismatch(ValueError):
    """A value does not fit its annotation, and must not be read again without its marks."""


def not_a_member(name: str) -> ClassMismatch:
    name = name.removeprefix(MEMBER_PREFIX)
    return ClassMismatch(f"the class {name} is not a member of the union")


def class_of(annotation: Any) -> Any:
    return annotation if isinstance(annotation, type) else get_origin(annotation) or annotation


def _is_qualifier(kind: object) -> bool:
    return any(kind is qualifier for qualifier in _QUALIFIERS) or repr(kind).endswith(".ReadOnly")


def unqualified(annotation: Any) -> Any:
    """Return the type of a field without `NotRequired` and the like, but with its metadata."""
    kind, parts = class_of(annotation), get_args(annotation)
    if kind is Annotated and parts:
        return kind[(unqualified(parts[0]), *parts[1:])]  # `Annotated[inner type, *metadata]`.
    if _is_qualifier(kind):
        return unqualified(parts[0]) if parts else Any
    return annotation


def required_keys(kind: Any) -> set[str]:
    """Return a TypedDict's required keys. `__required_keys__` is wrong for string annotations."""
    required: set[str] = {*kind.__required_keys__}
    for name, annotation in type_hints(kind).items():
        while class_of(annotation) is Annotated or _is_qualifier(class_of(annotation)):
            if class_of(annotation) is Required:
                required.add(name)
            elif class_of(annotation) is NotRequired:
                required.discard(name)
            annotation = (*get_args(annotation), Any)[0]  # Unwrap it; a bare qualifier means Any.
    return required


def alternatives(annotation: Any) -> list[Any]:
    """Return the members of a union, or the type itself, without aliases and metadata."""
    kind, parts = class_of(annotation), get_args(annotation)
    if kind in (Union, UnionType):
        return [member for part in parts for member in alternatives(part)]
    if parts and (kind is Annotated or _is_qualifier(kind)):
        return alternatives(parts[0])
    if isinstance(kind, TypeVar):
        return alternatives(kind.__bound__ or Any)
    if not isinstance(kind, type):
        if hasattr(kind, "__supertype__"):  # A NewType.
            return alternatives(kind.__supertype__)
        if hasattr(kind, "__value__"):  # A `type` statement.
            given = dict(zip(kind.__type_params__, parts, strict=False))
            return alternatives(_substitute(kind.__value__, given))
    if annotation is None:
        return [NoneType]
    return [Any if annotation is object else annotation]


def fields_of(record: Any, owner: Any = None) -> list[StoredField]:
    """Return the fields of a record's annotation, with the arguments of a generic class applied."""
    kind = class_of(record)
    given = _type_arguments(record)
    fields = stored_fields(kind, kind if is_pydantic_model(kind) else owner)
    return [field._replace(annotation=_substitute(field.annotation, given)) for field in fields]


def _type_arguments(record: Any) -> dict[Any, Any]:
    """Map the type variables of a generic record and of its bases to their arguments."""
    kind = class_of(record)
    given = dict(zip(getattr(kind, "__parameters__", ()), get_args(record), strict=False))
    for base in getattr(kind, "__orig_bases__", ()):
        if is_record(class_of(base)):
            given = _type_arguments(_substitute(base, given)) | given
    return given


def _substitute(annotation: Any, given: Mapping[Any, Any]) -> Any:
    """Replace type variables: `list[T]` becomes `list[int]` if `given` is `{T: int}`."""
    if isinstance(annotation, TypeVar):
        return given.get(annotation, annotation)
    parameters = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    if not given or not parameters:
        return annotation
    return annotation[tuple(given.get(parameter, parameter) for parameter in parameters)]


def short_name(name: str) -> str:
    """Return the name in a class tag without its module and its enclosing scopes."""
    return name.split(":", 1)[-1].rpartition(".")[2]


def named(records: Iterable[Any], name: str) -> list[Any]:
    """Return the records that a class tag names. The class may have moved to another module."""
    name = name.removeprefix(MEMBER_PREFIX)
    short = short_name(name)
    similar = [kind for kind in records if class_of(kind).__name__.rpartition(".")[2] == short]
    return [kind for kind in similar if tag_name(class_of(kind)) == name] or similar


class Slot:
    """The types that are allowed at one place of a value, within the pydantic model `owner`."""

    def __init__(self, *annotations: Any, owner: Any = None) -> None:
        self.types: Final = [member for part in annotations for member in alternatives(part)]
        self.owner: Final = owner
        self.classes: Final = [*map(class_of, self.types)]
        self.records: Final = [member for member in self.types if is_record(class_of(member))]
        self._record_classes: Final = {*map(class_of, self.records)}
        self.is_open: Final = Any in self.classes
        self.is_union: Final = bool(self.records) and len({*self.classes} - {NoneType}) > 1
        """Whether a record competes with another type."""
        self._containers: Final = [
            member
            for member, kind in zip(self.types, self.classes, strict=True)
            if not is_record(kind) and isinstance(kind, type) and issubclass(kind, Iterable)
        ]
        self._items: dict[int, Slot] = {}
        self._fields: dict[Any, list[tuple[StoredField, Slot]]] = {}

    def item(self, index: int) -> Slot:
        """Return the slot of an item of an array."""
        index = min(index, self._positions)  # Items beyond the longest tuple share one slot.
        if index not in self._items:
            self._items[index] = self._below(self._item_annotations(index))
        return self._items[index]

    @cached_property
    def _positions(self) -> int:
        """The number of leading items that can differ in type."""
        tuples = [kind for kind in self._containers if class_of(kind) is tuple]
        names = [getattr(kind, "_fields", ()) for kind in self.classes if is_record(kind)]
        return max(map(len, [*map(get_args, tuples), *names]), default=0)

    def _item_annotations(self, index: int) -> Iterator[Any]:
        """Yield the type that each of this slot's sequences and tuples allows at an index."""
        for container in self._containers:
            parts = get_args(container)
            if class_of(container) is tuple and parts and parts[-1] is not ...:
                yield from parts[index : index + 1]  # Nothing if the fixed tuple is too short.
            elif not issubclass(class_of(container), Mapping | str | bytes):
                yield parts[0] if parts else Any
        for record in self.records:
            if is_named_tuple(class_of(record)):
                fields = fields_of(record, self.owner)
                yield from (field.annotation for field in fields[index : index + 1])

    @cached_property
    def entry(self) -> Slot:
        """The slot of a value of a mapping."""
        mappings = [kind for kind in self._containers if issubclass(class_of(kind), Mapping)]
        return self._below((*get_args(mapping), Any, Any)[1] for mapping in mappings)

    def _below(self, annotations: Iterable[Any]) -> Slot:
        if self.classes == [Any]:
            return self
        return Slot(*annotations, *([Any] if self.is_open else []), owner=self.owner)

    def fields(self, kind: Any) -> list[tuple[StoredField, Slot]]:
        """Return the fields of a record class with their slots."""
        if kind not in self._fields:
            owner = kind if is_pydantic_model(kind) else self.owner
            records = [record for record in self.records if class_of(record) is kind] or [kind]
            self._fields[kind] = [
                (versions[0], Slot(*(version.annotation for version in versions), owner=owner))
                for versions in zip(*(fields_of(record, owner) for record in records), strict=True)
            ]
        return self._fields[kind]

    def record_of(self, value: object) -> Any:
        """Return the nearest record class of this slot that a value is an instance of, or None."""
        for kind in type(value).__mro__:
            if kind in self._record_classes:
                return kind
        return None

    def allows(self, value: object) -> bool:
        """Return whether a value can be of one of this slot's types. Its parts are not checked."""
        try:
            return self.is_open or isinstance(value, tuple(self.classes))
        except TypeError:  # A Literal, a TypedDict or a Protocol has no instances.
            return True

    def record_for(self, entries: Mapping[Any, Any]) -> Any:
        """Return the one record class that a map's keys and literal values fit best, or None."""
        if self.is_open or self.entry.types:
            return None  # The slot allows `Any` or a mapping, so the map can stay a dict.
        kinds = [*dict.fromkeys(map(class_of, self.records))]
        if isinstance(name := entries.get(TYPE_KEY), str):
            kinds = named(kinds, name) or kinds
        if len(kinds) > 1:
            kinds = [kind for kind in kinds if self._matches_literals(kind, entries)]
            distances = {kind: self.distance(kind, entries) for kind in kinds}
            kinds = [kind for kind in kinds if distances[kind] == min(distances.values())]
        return kinds[0] if len(kinds) == 1 else None

    def _matches_literals(self, kind: Any, entries: Mapping[Any, Any]) -> bool:
        """Return whether a map's values are allowed by the `Literal` fields of a record class."""
        return all(
            any(entries[field.key] == getattr(tag, "value", tag) for tag in slot.literals)
            for field, slot in self.fields(kind)
            if field.key in entries and slot.classes == [Literal]
        )

    @cached_property
    def literals(self) -> list[Any]:
        return [
            value for kind in self.types if class_of(kind) is Literal for value in get_args(kind)
        ]

    def distance(self, kind: Any, keys: Collection[object]) -> tuple[int, int]:
        """Return how many keys a record class would ignore, and how many fields it would lack."""
        aliases = [{spec.key, *(path[0] for path in spec.paths)} for spec, _ in self.fields(kind)]
        if tag_field := getattr(getattr(kind, "__struct_config__", None), "tag_field", None):
            aliases.append({tag_field})
        ignored = sum(not any(key in names for names in aliases) for key in keys)
        return ignored, sum(names.isdisjoint(keys) for names in aliases)

    @cached_property
    def roots(self) -> dict[Any, Slot]:
        """The slot of the value that each `RootModel` of this slot wraps."""
        return {
            kind: self.fields(kind)[0][1] for kind in self._record_classes if is_root_model(kind)
        }

    @cached_property
    def reachable(self) -> list[Slot]:
        """This slot and the distinct slots at any depth below it."""
        slots: list[Slot] = [self]
        seen = set[object]()
        for slot in slots:
            identity = (*map(_identity, slot.types), slot.owner)
            if slot.types and identity not in seen and len(seen) < _TYPES_MAX:
                seen.add(identity)
                slots += [slot.entry, *map(slot.item, range(slot._positions + 1))]
                for record in slot.records:
                    slots += [inner for _, inner in slot.fields(class_of(record))]
        return slots

    @cached_property
    def has_records(self) -> bool:
        return any(slot.records for slot in self.reachable)

    @cached_property
    def may_have_records(self) -> bool:
        return any(slot.records or slot.is_open for slot in self.reachable)

    @cached_property
    def has_unions(self) -> bool:
        return any(slot.is_union for slot in self.reachable)

    @cached_property
    def has_rows(self) -> bool:
        """Whether this is within or around a SQLModel table, which does not validate its fields.

        `==` cannot check such a value, because an enum's member may equal its plain value.
        """
        return any(getattr(x.owner, "model_config", {}).get("table") for x in self.reachable)

    @cached_property
    def reads_marks(self) -> bool:
        """Whether class tags or unset fields can affect a value of this slot."""
        kinds = [class_of(record) for slot in self.reachable for record in slot.records]
        return self.has_unions or any(map(is_pydantic_model, kinds))

    @cached_property
    def has_renamed_fields(self) -> bool:
        return any(
            field.is_renamed
            for slot in self.reachable
            for record in slot.records
            for field, _ in slot.fields(class_of(record))
        )

    def map_parts(self, value: Any, convert: Callable[[Slot, Any], object]) -> object:
        """Convert the direct parts of a container or a record. Return `value` if none changes."""
        kind: type[Any] = value.__class__
        if isinstance(value, Mapping):
            entries = cast("Mapping[object, object]", value)
            slots, other = self.entry_slots(entries)
            converted = {key: convert(slots.get(key, other), item) for key, item in entries.items()}
            return entries if _are_same(entries.values(), converted.values()) else converted
        if is_record(kind) and not is_pydantic_model(kind):
            fields = self.fields(self.record_of(value) or kind)
            parts = [(field.name, slot, getattr(value, field.name, None)) for field, slot in fields]
            changes = {
                name: new for name, slot, old in parts if (new := convert(slot, old)) is not old
            }
            return with_fields(value, changes) if changes else value
        if isinstance(value, COLLECTIONS):
            items = cast("Collection[object]", value)
            array = self.unwrapped()  # The items may be given for a `RootModel`.
            new_items = [convert(array.item(index), item) for index, item in enumerate(items)]
            if _are_same(items, new_items):
                return items
            return tuple(new_items) if kind is tuple else new_items
        return value

    def unwrapped(self) -> Slot:
        """Return the slot of plain data that is given for a `RootModel`, or else this slot."""
        root = None if self.is_union else next(iter(self.roots.values()), None)
        return self if root is None else root.unwrapped()

    def entry_slots(self, entries: Mapping[Any, Any]) -> tuple[dict[object, Slot], Slot]:
        """Return the slots of a map's values by key, and the slot for all other keys."""
        slot = self.unwrapped()
        matching_class = slot.record_for(entries)
        # If no single class matches, the map could be any of the slot's records.
        kinds = [*map(class_of, slot.records)] if matching_class is None else [matching_class]
        can_stay_dict = slot.is_open or bool(slot.entry.types)  # It allows `Any` or a mapping.
        if can_stay_dict:
            kinds = [kind for kind in kinds if is_typed_dict(kind)]
        by_key: dict[object, list[Slot]] = {}
        for kind in kinds:
            for field, field_slot in slot.fields(kind):
                top_level_aliases = [path[0] for path in field.paths if len(path) == 1]
                for key in {field.key, *top_level_aliases}:
                    by_key.setdefault(key, []).append(field_slot)
        return {key: _merged(slots) for key, slots in by_key.items()}, slot.entry


def _merged(slots: list[Slot]) -> Slot:
    if len(slots) == 1:
        return slots[0]
    return Slot(*(member for slot in slots for member in slot.types), owner=slots[0].owner)


def _identity(annotation: Any) -> object:
    try:
        hash(annotation)
    except TypeError:  # Metadata can be a dict.
        return repr(annotation)
    return annotation


def _are_same(old: Iterable[object], new: Iterable[object]) -> bool:
    return all(one is other for one, other in zip(old, new, strict=True))
