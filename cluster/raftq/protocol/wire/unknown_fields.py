"""Removes unknown fields from an unpacked reply.

Requests, log entries and replies share structs such as `TaskOptions`, and msgspec makes a class
either strict or tolerant for all of them. These classes are strict, so a client removes the unknown
fields itself. It does so only after a conversion has failed, which keeps other replies fast.
"""

from functools import cache
from typing import Final, cast

from msgspec import inspect

_type_info: Final = cache(inspect.type_info)


def without_unknown_fields(value: object, kind: type) -> object:
    """Return an unpacked `kind` with only its known fields. Malformed parts stay as they are."""
    return _pruned(value, _type_info(kind))


def _pruned(value: object, kind: inspect.Type) -> object:
    if type(value) is list:
        return _pruned_array(cast("list[object]", value), _unwrapped(kind))
    if type(value) is dict:
        return _pruned_map(cast("dict[str, object]", value), _unwrapped(kind))
    return value


def _unwrapped(kind: inspect.Type) -> inspect.Type:
    match kind:
        case inspect.Metadata(type=inner) | inspect.UnionType(types=(inner, inspect.NoneType())):
            return _unwrapped(inner)
        case _:
            return kind


def _pruned_array(items: list[object], kind: inspect.Type) -> list[object]:
    if isinstance(kind, inspect.CollectionType):
        return [_pruned(item, kind.item_type) for item in items]
    if isinstance(kind, inspect.StructType) and kind.array_like:
        tag = [] if kind.tag is None else items[:1]
        known = zip(items[len(tag) :], kind.fields, strict=False)
        return [*tag, *(_pruned(item, field.type) for item, field in known)]
    return items


def _pruned_map(entries: dict[str, object], kind: inspect.Type) -> dict[str, object]:
    if not isinstance(kind, inspect.StructType):
        return entries
    return {
        field.encode_name: _pruned(entries[field.encode_name], field.type)
        for field in kind.fields
        if field.encode_name in entries
    }
