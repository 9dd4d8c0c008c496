"""Inspection of type annotations and of the fields of classes."""

import dataclasses
import inspect
import sys
from annotationlib import Format
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

import msgspec

from raftq.app.serialization.standard_types import MAPPINGS

CLASSES_CACHED_MAX: Final = 1_024
COLLECTIONS: Final = (list, tuple, set, frozenset, deque)
_OPEN: Final = (Any, object, dict, *COLLECTIONS, *MAPPINGS)
"""Types that can hold anything, including containers without type parameters."""


def signature_of(function: Callable[..., object], follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, even if its annotations cannot be evaluated yet.

    `inspect.signature` evaluates annotations, which may name classes that are defined later. They
    are then returned as strings, as with `from __future__ import annotations`.
    """
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except Exception:
        return inspect.signature(
            function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING
        )


def is_open(annotation: Any, around: tuple[Any, ...] = ()) -> bool:
    """Return whether an annotation leaves the type of a value unspecified at any depth.

    `around` holds the enclosing classes, which guards against recursive types.
    """
    if is_untyped(annotation) or any(is_open(part, around) for part in get_args(annotation)):
        return True
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type) or any(kind is outer for outer in around):
        return False
    return any(is_open(field, (*around, kind)) for field in field_annotations(kind))


def is_untyped(annotation: Any) -> bool:
    """Return whether an annotation is open, ignoring the fields of its classes."""
    # Compare by identity, because `Annotated` metadata may not support `==`.
    if isinstance(annotation, TypeVar) or any(annotation is open_type for open_type in _OPEN):
        return True
    return any(map(is_untyped, get_args(annotation)))


def field_annotations(kind: type[Any], include_extras: bool = False) -> list[Any]:
    """Return the annotations of a class's fields, or an empty list if they cannot be resolved."""
    if is_pydantic_model(kind):
        fields = kind.model_fields.values()
        return [info.rebuild_annotation() if include_extras else info.annotation for info in fields]
    names = field_names(kind)
    try:
        if {tuple, dict} & set(kind.__mro__):  # A NamedTuple or a TypedDict.
            names = list(getattr(kind, "__annotations__", ()))
        hints = get_type_hints(kind, include_extras=include_extras) if names else {}
    except Exception:  # A name is undefined. The serializer reports that if it matters.
        return []
    return [hints[name] for name in names if name in hints]


def shown(annotation: Any) -> str:
    """Format an annotation for a message."""
    return annotation.__qualname__ if isinstance(annotation, type) else str(annotation)


def is_pydantic_model(kind: type[Any]) -> bool:
    """Return whether a class is a pydantic model, without importing pydantic."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and pydantic.BaseModel in kind.__mro__


def field_names(kind: type[Any]) -> list[str]:
    if is_pydantic_model(kind):
        return list(kind.model_fields)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    return list(kind.__struct_fields__) if issubclass(kind, msgspec.Struct) else []
