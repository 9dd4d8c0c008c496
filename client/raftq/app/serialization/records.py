"""Records, which are classes with named fields, and the keys under which their fields are stored.

Outside a pydantic model, msgspec chooses the keys. Inside one, pydantic does, also for dataclasses
and TypedDicts, and it may write a field under one key but read it from another. The enclosing model
is called the *owner* here.
"""

import copy
import dataclasses
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple, get_type_hints

import msgspec

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, field_names, is_pydantic_model
from raftq.app.serialization.pydantic_internals import KeyPath, field_keys, is_complete


class StoredField(NamedTuple):
    name: str
    annotation: Any
    key: str
    """The key under which the field is written."""
    paths: tuple[KeyPath, ...]
    """The places from which the class reads the field, in the order of preference."""

    @property
    def is_renamed(self) -> bool:
        """Whether the class does not read the key that it writes."""
        return (self.key,) not in self.paths


def is_record(kind: object) -> bool:
    if not isinstance(kind, type):
        return False
    checks = (is_pydantic_model, dataclasses.is_dataclass, is_named_tuple, is_typed_dict)
    return (
        any(check(kind) for check in checks)
        or hasattr(kind, "__attrs_attrs__")
        or msgspec.Struct in kind.__mro__
    )


def is_named_tuple(kind: type[Any]) -> bool:
    return tuple in kind.__mro__ and hasattr(kind, "_fields")


def is_typed_dict(kind: type[Any]) -> bool:
    return dict in kind.__mro__ and hasattr(kind, "__required_keys__")


def stored_fields(kind: Any, owner: Any = None) -> tuple[StoredField, ...]:
    """Return the fields of a record. If one annotation cannot be evaluated, all are `Any`."""
    try:
        return _stored_fields(kind, owner, with_types=True)
    except NameError:  # This is not cached, because the name may be defined later.
        return _stored_fields(kind, owner, with_types=False)


@lru_cache(CLASSES_CACHED_MAX)
def _stored_fields(kind: Any, owner: Any, with_types: bool) -> tuple[StoredField, ...]:
    """List a record's fields, with the aliases of the enclosing pydantic model `owner`, if any."""
    # `field_keys` rebuilds an incomplete model, which evaluates its annotations.
    may_read_schema = with_types or is_complete(owner)
    aliases = field_keys(owner).get(kind, {}) if owner is not None and may_read_schema else {}
    hints = type_hints(kind) if with_types else {}
    names = field_names(kind) or list(getattr(kind, "_fields", ()))  # Named tuples have `_fields`.
    if is_typed_dict(kind):
        names = list(kind.__annotations__)
    keys: list[str] = list(getattr(kind, "__struct_encode_fields__", names))  # A Struct may rename.
    return tuple(
        # An alias is (written key, paths to read). Without one, the only path is `(key,)`.
        StoredField(name, hints.get(name, Any), *aliases.get(name, (key, ((key,),))))
        for name, key in zip(names, keys, strict=True)
    )


def type_hints(kind: Any) -> dict[str, Any]:
    """Evaluate the annotations of a class, which may name the parameters of `class Box[T]`."""
    if is_pydantic_model(kind):
        return {name: field.annotation for name, field in kind.model_fields.items()}
    names = {parameter.__name__: parameter for parameter in getattr(kind, "__type_params__", ())}
    return get_type_hints(kind, localns=names or None, include_extras=True)


def with_fields(record: Any, changes: Mapping[str, object]) -> object:
    """Return a shallow copy of a record with other values, without running its constructor."""
    if is_named_tuple(record.__class__):
        return record._replace(**changes)
    changed = copy.copy(record)
    assign = (
        msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    )
    for name, value in changes.items():
        assign(changed, name, value)
    return changed
