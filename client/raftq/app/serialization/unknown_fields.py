"""Finds the stored fields that a value's classes do not declare, and copies them to a new encoding.

Decoding ignores such a field, which a newer release has added or this one has removed. These
functions read only MessagePack and annotations, so they run none of the application's validators.
A *record* is a class with named fields, and a `Slot` holds the types allowed at one place.
"""

from collections import Counter
from collections.abc import MutableSet, Sequence, Set
from functools import lru_cache
from itertools import chain, islice
from typing import Any, Final, cast

from msgspec import DecodeError, msgpack

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX
from raftq.app.serialization.pydantic_internals import KeyPath, has_free_keys
from raftq.app.serialization.slots import Slot, class_of, named
from raftq.protocol.wire.marks import (
    ARRAY_HEADERS,
    MAP_HEADER_BYTES,
    TYPE_KEY,
    Tagged,
    class_tag,
    join_array,
    join_map,
    split_array,
    split_map,
    untag,
)

_NO_RECORDS: Final = Slot()


def unknown_places(slot: Slot, stored: bytes, parts_max: int | None = None) -> list[str]:
    """Return places such as ".items[…].discount", from the `parts_max` outermost parts."""
    try:
        parts: list[tuple[Slot, Any, str]] = [(slot, _decode(stored), "")]
    except DecodeError, TypeError, RecursionError:  # For example, the keys of a map are maps.
        return []
    places: dict[str, None] = {}
    for outer, part, place in islice(parts, parts_max):  # The list grows during the loop.
        tag, node, inside = None, part, f"{place}[…]"
        while isinstance(node, Tagged):
            tag, node = node.name, cast(Any, node.value)
        if node.__class__ is list:
            array, items = outer.unwrapped(), enumerate(node[:parts_max])
            parts += [(array.item(index), item, inside) for index, item in items]
        elif node.__class__ is dict:
            fields, other = _layout(outer, tag, node)
            for key, item in islice(node.items(), parts_max):
                if (inner := fields.get(key, other)) is None:
                    # A key that cannot be the name of a field may be data.
                    places[f"{place}.{key}" if str(key).isidentifier() else inside] = None
                elif inner.has_records:
                    parts.append((inner, item, f"{place}.{key}" if key in fields else inside))
    return list(places)


def _decode(stored: bytes) -> Any:
    """Decode a value with its class tags. This is much faster than `decode_marked`."""
    return msgpack.decode(stored, ext_hook=_decode_tag)


def _decode_tag(code: int, data: memoryview) -> object:
    name, inner = untag(stored := msgpack.encode(msgpack.Ext(code, bytes(data))))
    node = stored if inner is stored else _decode(inner)
    return node if name is None else Tagged(name, node)


def with_unknown_fields(slot: Slot, stored: bytes, encoded: bytes) -> bytes:
    """Add the unknown fields of `stored` to `encoded`, the encoding of its decoded value."""
    if stored == encoded or not slot.has_records:
        return encoded
    (old_tag, old), (tag, new) = _untagged(stored), _untagged(encoded)
    merged = new
    if old[0] in ARRAY_HEADERS and new[0] in ARRAY_HEADERS:
        old_items, items = split_array(old), split_array(new)
        is_set = any(kind in (set, frozenset, Set, MutableSet) for kind in slot.unwrapped().classes)
        for old_at, at in _paired_indexes(old_items, items, is_set):
            items[at] = with_unknown_fields(slot.unwrapped().item(at), old_items[old_at], items[at])
        merged = join_array(items)
    elif old[0] in MAP_HEADER_BYTES and new[0] in MAP_HEADER_BYTES:
        merged = _merged_maps(slot, tag or old_tag, old, new)
    if merged == new:
        return encoded
    return merged if tag is None else msgpack.encode(class_tag(tag, merged))


def _merged_maps(slot: Slot, tag: str | None, old: bytes, new: bytes) -> bytes:
    """The keys stay encoded, because their headers mark the unset fields of a model."""
    keys = {_key_text(key): key for key, _ in split_map(new)}
    entries = {_key_text(key): item for key, item in split_map(new)}
    fields, other = _layout(slot, tag, _decode(new))
    for stored_key, item in split_map(old):
        key = _key_text(stored_key)
        if (inner := fields.get(key, other)) is None:
            keys.setdefault(key, stored_key)
            entries.setdefault(key, item)
        elif key in entries:
            entries[key] = with_unknown_fields(inner, item, entries[key])
    return join_map([(keys[key], item) for key, item in entries.items()])


def _paired_indexes(
    old: Sequence[bytes], new: Sequence[bytes], is_set: bool
) -> list[tuple[int, int]]:
    """Pair the items of two arrays by their content, because a set or a validator reorders them.

    Only those scalars count that both arrays contain equally often. That leaves out the unknown
    fields, and those that decoding has converted. Items that are then equal keep their order,
    which a set does not have. Nothing is paired if it is in doubt.
    """
    sides = [[*map(_features, items)] for items in (old, new)]
    old_counts, new_counts = (Counter(chain(*side)) for side in sides)
    old_keys, new_keys = (
        [tuple(x for x in item if old_counts[x] == new_counts[x]) for item in side]
        for side in sides
    )
    if len(old) != len(new) or (is_set and len(set(new_keys)) < len(new)):
        return []
    old_order, new_order = (sorted(range(len(x)), key=x.__getitem__) for x in (old_keys, new_keys))
    pairs = zip(old_order, new_order, strict=True)
    return [(old_at, at) for old_at, at in pairs if old_keys[old_at] == new_keys[at]]


def _features(item: bytes) -> list[tuple[str, bytes]]:
    """Return the scalars with the keys above them, but no indexes, which differ in a nested set."""
    return sorted(
        (".".join(step for step in path if isinstance(step, str)), scalar)
        for path, scalar in scalars_of(item).items()
    )


def scalars_of(stored: bytes, path: KeyPath = ()) -> dict[KeyPath, bytes]:
    """Return the encoded scalars of a value by their paths of keys and indexes."""
    _, stored = _untagged(stored)
    if stored[0] in ARRAY_HEADERS:
        parts: list[tuple[str | int, bytes]] = [*enumerate(split_array(stored))]
    elif stored[0] in MAP_HEADER_BYTES:
        parts = [(_key_text(key), item) for key, item in split_map(stored)]
    else:
        return {path: stored}
    return {at: x for step, item in parts for at, x in scalars_of(item, (*path, step)).items()}


def _untagged(stored: bytes) -> tuple[str | None, bytes]:
    """Return the innermost class tag around a value, and the value without these tags."""
    tag, inner = untag(stored)
    if inner is stored:
        return None, stored
    inner_tag, inner = _untagged(inner)
    return inner_tag or tag, inner


def _key_text(key: bytes) -> str:
    """Return a key as a string, which is the only kind of key in an argument from JSON."""
    return str(msgpack.decode(key))


def _layout(
    slot: Slot, tag: str | None, entries: dict[str, object]
) -> tuple[dict[str, Slot], Slot | None]:
    """Return the slots of a map's fields, and that of its other keys unless they are unknown."""
    slot = slot.unwrapped()
    kinds = [*map(class_of, slot.records)]
    if tag and (tagged := named(kinds, tag)):
        return _fields_by_key(slot, *tagged)
    if slot.is_open or slot.entry.types or not kinds:
        return {}, slot.entry  # It may be an ordinary mapping.
    if len(kinds) > 1:
        best = next((kind for kind in kinds if _has_struct_tag(kind, entries)), None)
        best = best or slot.record_for(entries)
        kinds = kinds if best is None else [best]
    return _fields_by_key(slot, *kinds)


def _has_struct_tag(kind: Any, entries: dict[str, object]) -> bool:
    config = getattr(kind, "__struct_config__", None)
    return bool(config and config.tag_field and entries.get(config.tag_field) == config.tag)


@lru_cache(CLASSES_CACHED_MAX)
def _fields_by_key(slot: Slot, *kinds: Any) -> tuple[dict[str, Slot], Slot | None]:
    """Return the `_layout` of a map that is read as one of these records."""
    fields = {TYPE_KEY: _NO_RECORDS}
    for kind in kinds:
        if tag_field := getattr(getattr(kind, "__struct_config__", None), "tag_field", None):
            fields[tag_field] = _NO_RECORDS
        for field, inner in slot.fields(kind):
            for key, *rest in (*field.paths, (field.key,)):
                # Nothing is known below a key that has several types, or starts a longer path.
                is_clear = not rest and fields.get(str(key), inner).types == inner.types
                fields[str(key)] = inner if is_clear else _NO_RECORDS
    is_free = any(has_free_keys(kind, slot.owner) for kind in kinds)
    return fields, _NO_RECORDS if is_free else None
