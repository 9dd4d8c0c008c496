"""Reads pydantic's core schemas and its `__pydantic_*__` attributes.

The ordinary interface shows neither the final aliases of nested records, nor a model's validators,
nor the values of its private attributes. These attributes also need no import of pydantic.
"""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, TypeAlias, cast

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, is_pydantic_model

KeyPath: TypeAlias = tuple[str | int, ...]
_RECORD_SCHEMAS: Final = ("model", "dataclass", "typed-dict")


def is_pydantic_dataclass(kind: type[Any]) -> bool:
    return dataclasses.is_dataclass(kind) and "__pydantic_validator__" in vars(kind)


def is_root_model(kind: type[Any]) -> bool:
    return getattr(kind, "__pydantic_root_model__", False)


def is_complete(kind: object) -> bool:
    """Return whether pydantic has resolved all annotations of a class."""
    return getattr(kind, "__pydantic_complete__", False)


def declared_fields(kind: object) -> Any:
    """Return the `FieldInfo` objects of a model or a pydantic dataclass by name, or else None."""
    return getattr(kind, "__pydantic_fields__", None) or getattr(kind, "model_fields", None)


def has_model_hooks(kind: Any) -> bool:
    """Return whether a model has a `model_post_init` or a model validator."""
    return bool(kind.__pydantic_post_init__ or kind.__pydantic_decorators__.model_validators)


def has_free_keys(kind: Any, owner: Any) -> bool:
    """Return whether a record within the model `owner` can write keys that are not its fields."""
    if getattr(getattr(kind, "__pydantic_decorators__", None), "model_serializers", None):
        return True
    if is_pydantic_model(kind):
        return is_root_model(kind) or kind.model_config.get("extra") == "allow"
    config = getattr(kind, "__pydantic_config__", None) or getattr(owner, "model_config", {})
    return dict in kind.__mro__ and config.get("extra") == "allow"


def extra_fields(record: object) -> dict[str, object]:
    return getattr(record, "__pydantic_extra__", None) or {}


def loaded_relationships(row: object) -> dict[str, object]:
    """Return the related rows that a SQLModel row holds, without querying its database."""
    names: Iterable[str] = getattr(type(row), "__sqlmodel_relationships__", ())
    return {name: vars(row)[name] for name in names if name in vars(row)}


def private_attributes(model: object) -> dict[str, object]:
    return getattr(model, "__pydantic_private__", None) or {}


@lru_cache(CLASSES_CACHED_MAX)
def field_keys(owner: Any) -> dict[Any, dict[str, tuple[str, tuple[KeyPath, ...]]]]:
    """Return, by class and field, the key that a model writes and the paths that it reads.

    The core schema is the only place where all kinds of aliases and generators have been applied.
    """
    if is_pydantic_model(owner) and not owner.__pydantic_complete__:
        owner.model_rebuild()
    return {
        schema["cls"]: {
            name: (field.get("serialization_alias") or name, _paths(name, field, schema))
            for name, field in _schema_fields(schema)
        }
        for schema in _record_schemas(owner.__pydantic_core_schema__, owner, set())
    }


def _record_schemas(schema: Any, owner: Any, seen: set[int]) -> Iterator[dict[str, Any]]:
    """Yield the schemas of the model `owner` and of the dataclasses and TypedDicts inside it."""
    if id(schema) in seen:
        return
    seen.add(id(schema))
    parts = cast("Iterable[object]", schema if isinstance(schema, list | tuple) else ())
    if isinstance(schema, Mapping):
        entries = cast("dict[str, Any]", schema)
        if entries.get("type") == "model" and entries.get("cls") is not owner:
            return  # A nested model determines its own aliases.
        if entries.get("type") in _RECORD_SCHEMAS and isinstance(entries.get("cls"), type):
            yield entries
        parts = entries.values()
    for part in parts:
        yield from _record_schemas(part, owner, seen)


def _schema_fields(schema: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the schema of each field of a class. A `RootModel` has none."""
    if schema.get("root_model"):
        return
    # Validators wrap the schema that has the fields.
    while schema["type"] not in ("model-fields", "dataclass-args", "typed-dict"):
        if "schema" not in schema:
            return
        schema = schema["schema"]
    if schema["type"] == "dataclass-args":
        yield from ((field["name"], field) for field in schema["fields"])
    else:
        yield from schema["fields"].items()


def _paths(name: str, field: dict[str, Any], record: dict[str, Any]) -> tuple[KeyPath, ...]:
    """Return where validation reads a field, best first. `("a", 0)` means `data["a"][0]`."""
    config, alias = record.get("config", {}), field.get("validation_alias")
    if alias is None or config.get("validate_by_alias") is False:
        return ((name,),)
    choices: list[Any] = [[alias]] if isinstance(alias, str) else alias
    if not isinstance(choices[0], list):  # It is one `AliasPath`, and not `AliasChoices`.
        choices = [choices]
    if config.get("validate_by_name") or config.get("populate_by_name"):
        choices = [*choices, [name]]
    return tuple(map(tuple, choices))
