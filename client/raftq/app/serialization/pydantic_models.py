"""Writes and reads pydantic models with their unset fields, aliases and union members.

A model is stored as `model_dump(mode="json", by_alias=True)` with the marks of `wire.marks`.
pydantic is imported only after the application has imported it.

A *mark* flags an unset field, or is a *class tag*, which names the class of a value. A *node* is
decoded data with its marks. A *record* is a class with named fields. A field is written under its
`key` and validated from one of its `paths`; it is *renamed* if they differ. A `Slot` holds the
types that are allowed at one place, and is *open* if it allows `Any`.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast

import msgspec
from msgspec import Raw

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, COLLECTIONS, is_pydantic_model
from raftq.app.serialization.exact_numbers import dump_numeric
from raftq.app.serialization.pydantic_internals import KeyPath, extra_fields, is_pydantic_dataclass
from raftq.app.serialization.records import StoredField, is_record, is_typed_dict
from raftq.app.serialization.round_trip import MISSING, are_equal, is_kept
from raftq.app.serialization.slots import Slot, class_of, named, not_a_member
from raftq.protocol.wire.marks import (
    TYPE_KEY,
    MarkedMap,
    Tagged,
    Unset,
    class_tag,
    decode_marked,
    encode_marked,
    tag_name,
    unmarked,
)

_OPEN: Final = Slot(Any)
_DUMP_OPTIONS: Final = {"mode": "json", "by_alias": True, "round_trip": True}
_MAY_HAVE_MARKS: Final = (MarkedMap, Tagged, list)
_CONSTANT_FACTORIES: Final = (list, dict, set, frozenset, tuple)


class ModelForm(NamedTuple):
    """What is written in addition to a model's own dump."""

    has_class_tags: bool = False
    """Whether the members of unions have class tags."""
    has_validation_keys: bool = False
    """Whether fields are written where validation reads them, and not by serialization alias."""
    has_tags_for_aliases: bool = False
    """Whether a member of a union has a class tag if its keys cannot be converted without one."""


@lru_cache(CLASSES_CACHED_MAX)
def slot_of(kind: Any) -> Slot:
    return Slot(
        kind, owner=kind if is_pydantic_model(kind) or is_pydantic_dataclass(kind) else None
    )


def dump_pydantic(model: Any, form: ModelForm) -> Raw:
    try:
        dumped = model.model_dump(**_DUMP_OPTIONS)
    except ValueError as error:
        try:  # A field of any type can hold a numpy scalar. Before 2.11, this option is unknown.
            dumped = model.model_dump(**_DUMP_OPTIONS, fallback=_plain_number)
        except TypeError, ValueError:
            raise error from None
    return Raw(encode_marked(_marked(slot_of(model.__class__), model, dumped, form)))


def _plain_number(value: object) -> object:
    if (plain := dump_numeric(value)) is None:
        raise TypeError(f"{type(value).__qualname__} is not a number")
    return plain


def readable_form(model: Any) -> ModelForm:
    """Return the first way to store a model that survives a round trip, or else the tagged one.

    The second form is for a serialization alias that looks like a validation alias. The third is
    untagged: with tags, pydantic validates Python values instead of JSON, and `UUID | str` then
    selects another member.
    """
    tagged, slot = ModelForm(has_class_tags=True), slot_of(model.__class__)
    if slot.has_renamed_fields or slot.has_unions:
        for form in (tagged, tagged._replace(has_validation_keys=True), ModelForm()):
            with suppress(Exception):  # A validator may not expect an instance.
                node = decode_marked(bytes(dump_pydantic(model, form)))
                if are_equal(load_pydantic(model.__class__, node), model):
                    return form
    return tagged


def _marked(slot: Slot, value: Any, dumped: Any, form: ModelForm) -> object:
    """Add class tags and unset flags to a dump, except where a custom serializer reshaped it."""
    if not slot.may_have_records or (not slot.has_records and is_kept(value)):
        return dumped  # Plain data contains no model or other record.
    kind = slot.record_of(value)
    if kind is None and slot.is_open and is_record(value.__class__):
        # The reader may know the type, for example the parameter of a generic model.
        kind = value.__class__
        marked = _marked(slot_of(kind), value, dumped, form)
        return class_tag(tag_name(kind), encode_marked(marked)) if form.has_class_tags else marked
    if kind is None:
        return _marked_container(slot, value, dumped, form)
    if (root := slot.roots.get(kind)) is not None:  # It is a `RootModel`.
        marked = _marked(root, value.root, dumped, form)
    elif type(dumped) is dict:
        marked = _marked_fields(slot, kind, value, dumped, form)
    else:
        marked = _marked_container(slot, value, dumped, form)
    if slot.is_union and _needs_tag(slot, kind, dumped, form):
        return class_tag(tag_name(kind), encode_marked(marked))
    return marked


def _marked_container(slot: Slot, value: object, dumped: object, form: ModelForm) -> object:
    """Add marks to the items of a dumped list or dict, unless they do not match `value`."""
    pairs = _pairs(value, dumped)  # It is empty if a custom serializer has changed the shape.
    if not isinstance(dumped, dict):
        return [_marked(slot.item(at), *pair, form) for at, pair in enumerate(pairs)] or dumped
    entries = cast("dict[object, object]", dumped)
    kind = slot.record_for(entries)
    if kind is not None and is_typed_dict(kind):
        return _marked_fields(slot, kind, value, entries, form)
    marked = [_marked(slot.entry, *pair, form) for pair in pairs]
    return dict(zip(entries, marked, strict=True)) if marked else entries


def _needs_tag(slot: Slot, kind: Any, dumped: Any, form: ModelForm) -> bool:
    """Return whether a member of a union gets a class tag when it is stored in `form`."""
    if form.has_class_tags:
        return True
    if not form.has_tags_for_aliases:
        return False
    # A reader needs the class to convert aliases, so add a tag unless the keys identify the class.
    is_renamed = any(
        field.is_renamed or nested.has_renamed_fields for field, nested in slot.fields(kind)
    )
    if is_renamed and type(dumped) is dict:
        return slot.record_for(cast(Any, dumped)) is not kind
    return is_renamed


def _marked_fields(slot: Slot, kind: Any, value: Any, dumped: Any, form: ModelForm) -> object:
    """Flag a record's unset fields, and move fields to their validation aliases if `form` asks."""
    entries: dict[Any, Any] = dict(dumped)
    fields_set = value.model_fields_set if is_pydantic_model(kind) else None
    unset_keys: set[object] = set()
    moved: list[tuple[StoredField, object, bool]] = []
    for field, field_slot in slot.fields(kind):
        if field.key not in dumped:
            continue
        field_value = field_of(value, field.name)
        entries[field.key] = _marked(field_slot, field_value, dumped[field.key], form)
        is_unset = fields_set is not None and field.name not in fields_set
        if form.has_validation_keys and field.is_renamed:
            moved.append((field, entries.pop(field.key), is_unset))
        elif is_unset:
            unset_keys.add(field.key)
    for key, extra in extra_fields(value).items():
        if key in dumped:
            entries[key] = _marked(_OPEN, extra, dumped[key], form)
    # Insert the moved fields last, because one's new key may be another's old key.
    for field, dumped_field, is_unset in moved:
        validation_path = field.paths[0]
        entries = _put(entries, validation_path, dumped_field)
        if is_unset:
            marked_key = _marked_key(field, validation_path)  # The unset flag is put on this key.
            entries.setdefault(marked_key, dumped_field)  # A nested path needs a top-level copy.
            unset_keys.add(marked_key)
    return {Unset(key) if key in unset_keys else key: item for key, item in entries.items()}


def _marked_key(field: StoredField, path: KeyPath) -> str | int:
    """A longer path may end in an array, so its mark is on the field's own key."""
    return path[0] if len(path) == 1 else field.key


def load_pydantic(kind: Any, node: object) -> object:
    """Build a model from plain values or a result of `decode_marked`, or raise ValueError."""
    slot = slot_of(kind)
    if not (type(node) in _MAY_HAVE_MARKS or slot.has_unions or slot.has_renamed_fields):
        return _validate_json(kind, kind, node)
    return _load(slot, kind, node)


def _load(slot: Slot, record: Any, node: object) -> object:
    preparation, kind = _Preparation(), class_of(record)
    data = preparation.record(slot, kind, node, may_omit=True)
    if not preparation.has_instances:
        model = _validate_json(record, slot.owner, data)
    elif is_pydantic_model(kind):
        # JSON cannot hold an instance, and only lax validation accepts the JSON form of the rest.
        model = record.model_validate(data, strict=False)
    else:
        (model,) = _list_adapter(record, slot.owner).validate_python([data], strict=False)
    _restore_unset(slot, model, node)
    return model


def _validate_json(record: Any, owner: Any, data: object) -> Any:
    # Go through JSON, because strict models accept a string for a datetime only from JSON. The
    # standard library's encoder also handles non-finite numbers.
    try:
        text = json.dumps(data)
    except TypeError:  # A dict that was passed for a model can contain bytes or a datetime.
        text = json.dumps(msgspec.to_builtins(data))
    if is_pydantic_model(class_of(record)):
        return record.model_validate_json(text)
    return _list_adapter(record, owner).validate_json(f"[{text}]")[0]


@lru_cache(CLASSES_CACHED_MAX)
def _list_adapter(record: Any, owner: Any) -> Any:
    """Return a validator of `list[record]` with the configuration of the enclosing model.

    The list is needed because `TypeAdapter` rejects a configuration for a bare dataclass.
    """
    from pydantic import TypeAdapter

    list_type: Any = list
    return TypeAdapter[Any](list_type[record], config=getattr(owner, "model_config", None))


class _Preparation:
    """Converts stored data to the input of pydantic's validation.

    Fields move to where validation reads them, and a tagged member of a union becomes an instance.
    With `may_omit`, an unset field that has its default is left out, so validators see it as unset.
    """

    has_instances = False

    def value(self, slot: Slot, node: Any, may_omit: bool) -> object:
        if not slot.has_records:
            return unmarked(node)
        if slot.is_union and (chosen := _chosen_class(slot, node)) is not None:
            self.has_instances = True
            return _load(slot, *chosen)
        # pydantic chooses the member of a union by the fields that are given.
        may_omit = may_omit and not slot.is_union
        kind = None if slot.is_union or not slot.records else class_of(slot.records[0])
        if isinstance(node, dict) and slot.is_union:
            kind = slot.record_for(cast("dict[object, object]", node))
        if kind is None:
            return self._container(slot, node, may_omit)
        return self.record(slot, kind, node, may_omit)

    def _container(self, slot: Slot, node: Any, may_omit: bool) -> object:
        """Prepare a list or dict for validation. `may_omit` lets records drop unset defaults."""
        if isinstance(node, Tagged):
            return self._container(slot, node.value, may_omit)
        if isinstance(node, list):
            items = enumerate(cast("list[object]", node))
            return [self.value(slot.item(index), item, may_omit) for index, item in items]
        if isinstance(node, dict):
            entries = cast("dict[object, object]", node).items()
            return {key: self.value(slot.entry, item, may_omit) for key, item in entries}
        return node

    def record(self, slot: Slot, kind: Any, node: Any, may_omit: bool) -> object:
        root = slot.roots.get(kind)
        # A `RootModel` is stored as its root, so the tag can be that of the root.
        if isinstance(node, Tagged) and (root is None or named([kind], node.name)):
            node = node.value
        if root is not None:
            return self.value(root, node, may_omit)
        if not isinstance(node, dict):
            return self._container(slot, node, may_omit)
        entries = cast("dict[object, object]", node)
        taken, located = _locate(slot, kind, entries)
        data = {key: unmarked(item) for key, item in entries.items() if key not in taken}
        kept = len(data)
        for _, below, path, target, _, default in located:
            part = _get(entries, path)
            if len(target) != 1:
                data = _put(data, target, self.value(below, part, may_omit))
            elif not (may_omit and default == part):
                data[target[0]] = self.value(below, part, may_omit)
        if len(data) == kept:
            return data
        # A validator or a custom serializer may depend on the order of the keys.
        return {key: data[key] for key in entries if key in data} | data


def _chosen_class(slot: Slot, node: Any) -> tuple[Any, object] | None:
    """Return the member of a union that a tag or a `$type` key names, and the data for it."""
    if isinstance(node, Tagged):
        records = named(slot.records, node.name)
        if not records:
            raise not_a_member(node.name)
        return records[0], node.value
    entries = cast("dict[object, object]", node) if isinstance(node, dict) else {}
    name = entries.get(TYPE_KEY)
    if isinstance(name, str) and (records := named(slot.records, name)):
        return records[0], {key: entries[key] for key in entries if key != TYPE_KEY}
    return None


class _Located(NamedTuple):
    name: str
    slot: Slot
    path: KeyPath
    target: KeyPath
    """Where validation reads the field."""
    is_unset: bool
    default: object
    """The stored value with which the field can be left out, or MISSING."""


def _locate(slot: Slot, kind: Any, entries: Any) -> tuple[set[object], list[_Located]]:
    """Find a record's fields in the stored map `entries`. `_layout` describes the result.

    A field with `serialization_alias="n"` and `validation_alias=AliasPath("user", "name")` is found
    at the path `("n",)`, and must *move* to the target `("user", "name")` to be validated.
    """
    keys, nested_paths = _candidate_paths(slot, kind)
    present = keys.intersection(entries)
    for path in nested_paths:
        if _get(entries, path) is not MISSING:
            present |= {path}
    unset = keys.intersection(getattr(entries, "unset", ()))
    return _layout(slot, kind, present, unset)


@lru_cache(CLASSES_CACHED_MAX)
def _candidate_paths(slot: Slot, kind: Any) -> tuple[frozenset[object], list[KeyPath]]:
    """Return the top-level keys and the nested paths at which a record's fields can be stored."""
    paths = [path for field, _ in slot.fields(kind) for path in (*field.paths, (field.key,))]
    return frozenset(path[0] for path in paths), [path for path in paths if len(path) > 1]


@lru_cache(CLASSES_CACHED_MAX)
def _layout(
    slot: Slot, kind: Any, present: frozenset[object], unset: frozenset[object]
) -> tuple[set[object], list[_Located]]:
    """Return the top-level keys that the fields occupy, and each field's stored and target path.

    `present` has a map's keys and nested paths, and `unset` has its keys with an unset flag. If no
    field moves, only those that are unset or may hold records are returned; the rest can be copied.
    """
    fields = slot.fields(kind)
    paths = _stored_paths([field for field, _ in fields], present, unset)
    located: list[_Located] = []
    for (field, field_slot), path in zip(fields, paths, strict=True):
        if path is not None:
            target = path if path in field.paths else field.paths[0]
            is_unset = _marked_key(field, path) in unset
            default = _omittable_defaults(kind).get(field.name, MISSING) if is_unset else MISSING
            located.append(_Located(field.name, field_slot, path, target, is_unset, default))
    # A field that moves or shares its key can overwrite another, so all are then returned in order.
    in_place = {at.path for at in located if at.path == at.target and len(at.path) == 1}
    if len(in_place) == len(located):
        located = [at for at in located if at.is_unset or at.slot.may_have_records]
    return {at.path[0] for at in located if len(at.path) == 1}, located


def _stored_paths(
    fields: list[StoredField], present: frozenset[object], unset: frozenset[object]
) -> Iterator[KeyPath | None]:
    """Yield where each field is stored: at its serialization key, a validation path, or None."""
    paths = present | {(key,) for key in present}
    validation_paths = [next((x for x in field.paths if x in paths), None) for field in fields]
    validation_keys = {path[0] for path in validation_paths if path}
    pairs = list(zip(fields, validation_paths, strict=True))
    # A key is ambiguous if one field writes it and another one reads it. If any field is found only
    # under its serialization key, assume that the whole map was written with such keys.
    has_serialization_keys = any(path is None and field.key in present for field, path in pairs)
    for field, validation_path in pairs:
        # An unset field with a nested path has a copy under its own key, which carries the mark.
        is_marked_copy = field.key in unset and field.key not in validation_keys
        is_under_own_key = field.key in present and (has_serialization_keys or is_marked_copy)
        yield (field.key,) if is_under_own_key else validation_path


@lru_cache(CLASSES_CACHED_MAX)
def _omittable_defaults(kind: Any) -> dict[str, object]:
    """Return the JSON form of the defaults that pydantic restores if their fields are left out.

    A default that contains a map is excluded: it can be a nested model, and leaving that out would
    lose which of its own fields have been set.
    """
    from pydantic_core import to_jsonable_python

    defaults: dict[str, object] = {}
    declared: dict[str, Any] = kind.model_fields if is_pydantic_model(kind) else {}
    for name, field in declared.items():
        # Any other factory could return a new value or have a side effect.
        if not field.is_required() and field.default_factory in (None, *_CONSTANT_FACTORIES):
            with suppress(ValueError):  # The default has no JSON form.
                defaults[name] = to_jsonable_python(field.get_default(call_default_factory=True))
    return {name: default for name, default in defaults.items() if not _has_maps(default)}


def _has_maps(node: object) -> bool:
    """Return whether JSON data is or contains a map that is not empty."""
    if isinstance(node, list):
        return any(map(_has_maps, cast("list[object]", node)))
    return isinstance(node, dict) and node != {}


def _restore_unset(slot: Slot, value: Any, node: Any) -> None:
    """Remove the fields that `node` flags as unset from `model_fields_set`, recursively."""
    while isinstance(node, Tagged):
        node = node.value
    if not slot.may_have_records or type(node) not in _MAY_HAVE_MARKS:
        return
    if slot.is_open and is_record(value.__class__):
        slot = slot_of(value.__class__)
    kind = slot.record_of(value)
    if kind is None and isinstance(node, MarkedMap):
        kind = slot.record_for(node)  # For example, a TypedDict, whose instances are plain dicts.
    if (root := slot.roots.get(kind)) is not None:  # It is a `RootModel`.
        _restore_unset(root, getattr(value, "root", None), node)
    elif kind is not None and isinstance(node, MarkedMap):
        _, stored_fields = _locate(slot, kind, node)
        for field in stored_fields:
            if field.is_unset and is_pydantic_model(value.__class__):
                value.model_fields_set.discard(field.name)
            if field.slot.may_have_records:
                _restore_unset(field.slot, field_of(value, field.name), _get(node, field.path))
        for key, extra in extra_fields(value).items():
            _restore_unset(_OPEN, extra, node.get(key))
    else:  # It may be a container with models among its items.
        is_unordered = isinstance(value, set | frozenset)
        items = cast(object, _in_stored_order(value, node) if is_unordered else value)
        for index, (item, item_node) in enumerate(_pairs(items, cast(object, node))):
            item_slot = slot.entry if isinstance(node, dict) else slot.item(index)
            _restore_unset(item_slot, item, item_node)


def _in_stored_order(items: Any, nodes: Any) -> list[object]:
    """Order a set's records like the stored `nodes`, with None for a node that matches no dump."""
    from pydantic_core import to_jsonable_python

    by_dump = {
        repr(to_jsonable_python(item, round_trip=True, serialize_unknown=True)): item
        for item in items
        if is_record(item.__class__)
    }
    return [by_dump.get(repr(unmarked(node))) for node in nodes]


def _pairs(value: object, stored: object) -> list[tuple[Any, Any]]:
    """Pair a container's items with their stored forms, or return [] if the shapes differ."""
    if isinstance(value, Mapping) and isinstance(stored, dict):
        value, stored = [*cast(Any, value).values()], [*cast(Any, stored).values()]
    if not isinstance(value, COLLECTIONS) or not isinstance(stored, list):
        return []
    items, dumps = cast("Collection[object]", value), cast("list[object]", stored)
    return list(zip(items, dumps, strict=True)) if len(items) == len(dumps) else []


def field_of(record: Any, name: str) -> object:
    if isinstance(record, dict):
        return cast("dict[str, object]", record).get(name)
    # Reading a deprecated field as an attribute would warn.
    value = getattr(record, "__dict__", {}).get(name, MISSING)
    return getattr(record, name, None) if value is MISSING else value


def _get(data: Any, path: KeyPath) -> object:
    try:
        for step in path:
            if not issubclass(data.__class__, (dict, list)):
                return MISSING
            data = data[step]
    except LookupError, TypeError:
        return MISSING
    return data


def _put(data: Any, path: Sequence[str | int], value: object) -> Any:
    """Return a copy of nested data with a value at a path."""
    if not path:
        return value
    step, rest = path[0], path[1:]
    if isinstance(step, str):
        entries = cast("dict[object, object]", data) if isinstance(data, dict) else {}
        return {**entries, step: _put(entries.get(step), rest, value)}
    items: list[object] = [*cast("list[object]", data)] if isinstance(data, list) else []
    items += [None] * (max(step + 1, -step) - len(items))
    if step < 0 and not rest and items[step] is not None and items[step] != value:
        items += [None] * -step  # Another field counts from the start of the same array.
    items[step] = _put(items[step], rest, value)
    return items
