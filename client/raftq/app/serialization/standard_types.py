"""Types of the standard library that msgspec does not support: paths, addresses, collections.

Each is stored as the plain value that a program in another language would write, and the annotation
converts it back.
"""

import ipaddress
import os
import sys
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime
from fractions import Fraction
from pathlib import Path, PurePath
from types import MappingProxyType, UnionType
from typing import Annotated, Any, ClassVar, Final, TypeAlias, Union, cast, get_args, get_origin
from zoneinfo import ZoneInfo

import msgspec

Convert: TypeAlias = Callable[[Any, object], Any]
"""Converts a plain value to the type of an annotation, which is its first argument."""

_STORED_AS_STRING: Final = (
    PurePath,
    ipaddress.IPv4Address,
    ipaddress.IPv6Address,
    ipaddress.IPv4Interface,
    ipaddress.IPv6Interface,
    ipaddress.IPv4Network,
    ipaddress.IPv6Network,
    Fraction,
    complex,
    ZoneInfo,
)
MAPPINGS: Final[tuple[type[Any], ...]] = (
    Counter,
    OrderedDict,
    defaultdict,
    ChainMap,
    MappingProxyType,
)
_DEFAULT_FACTORIES: Final[tuple[type[Any], ...]] = (
    list,
    set,
    dict,
    int,
    float,
    str,
    Counter,
    deque,
)
_SUPPORTED: Final[tuple[type[Any], ...]] = (*_STORED_AS_STRING, *MAPPINGS, deque, os.PathLike)
_DICT: Final[Any] = dict
_LIST: Final[Any] = list
_UNION: Final[Any] = Union


def stored_class(kind: type[Any]) -> type[Any]:
    """Return the built-in base of a subclass of date or datetime, and any other class as it is.

    freezegun replaces those two classes in every module, so only the bases lead to the real ones.
    """
    if not issubclass(kind, date):
        return kind
    return next(base for base in kind.__mro__ if base.__module__ == "datetime")


def real_class(kind: type[Any]) -> type[Any]:
    """Return the built-in class that a class of freezegun stands for, and any other as it is."""
    base = stored_class(kind)
    return base if base is not kind and issubclass(base, kind) else kind


def _plain_date(value: date) -> object:
    kind, day = stored_class(type(value)), (value.year, value.month, value.day)
    if not isinstance(value, datetime):
        return kind(*day)
    clock = value.hour, value.minute, value.second, value.microsecond
    return kind(*day, *clock, value.tzinfo, fold=value.fold)


def dump_standard(value: object) -> object:
    """Return the plain form of a value, or None if its type is not supported here."""
    if isinstance(value, date):
        plain = _plain_date(value)
        return plain if value == plain else None  # A timestamp of pandas can have nanoseconds.
    if isinstance(value, ZoneInfo):
        return value.key
    if isinstance(value, _STORED_AS_STRING):
        return str(value)
    if isinstance(value, deque):
        return list(cast("deque[object]", value))
    lazy = sys.modules.get("django.utils.functional")
    if lazy is not None and isinstance(value, lazy.Promise) and value == (text := str(value)):
        return str.__str__(text)  # A lazy string, which is translated in the sender's language.
    return dict[object, object](cast(Any, value)) if isinstance(value, MAPPINGS) else None


def is_standard(annotation: Any) -> bool:
    """Return whether `load_standard` supports an annotation."""
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type):
        return False
    return (
        real_class(kind) is not kind or kind in _SUPPORTED or issubclass(kind, (PurePath, _OneOf))
    )


def load_standard(annotation: Any, stored: object, convert: Convert) -> object:
    """Convert a plain value to the annotated type.

    Raises:
        ValueError: The value does not fit the annotation.
    """
    kind: Any = get_origin(annotation) or annotation
    create: Callable[..., object] = kind
    parameters = get_args(annotation)
    if (base := stored_class(kind)) is not kind:
        return convert(base, stored)
    if kind is deque:
        return deque[object](convert(_LIST[parameters or Any], stored))
    if kind in MAPPINGS:
        key, item = (*parameters, Any, Any)[:2]
        entries = convert(_DICT[key, item], stored)
        return create(_default_factory(item), entries) if kind is defaultdict else create(entries)
    if _OneOf in kind.__mro__:
        return _load_one_of(kind.members, stored, convert)
    is_number = kind in (Fraction, complex) and type(stored) in (int, float)
    if not isinstance(stored, str) and not is_number:
        raise ValueError(f"Expected `str` for {kind.__name__}, got `{type(stored).__name__}`")
    if kind is Fraction and isinstance(stored, str) and "e" in stored.lower():
        # Fraction("1e999999999") would compute the whole number.
        raise ValueError("Expected a fraction without an exponent, such as '1/3'")
    try:
        return Path(str(stored)) if kind is os.PathLike else create(stored)
    except (KeyError, ArithmeticError, OSError) as error:
        raise ValueError(f"Invalid {kind.__name__}: {error}") from None


def _default_factory(item: Any) -> Any:
    """A function cannot be stored, so a defaultdict gets the type of its values as its factory."""
    kind = get_origin(item) or item
    return kind if kind in _DEFAULT_FACTORIES else None


class _AcceptsAnyInstance(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec checks that a hook returns an instance of the annotated class.


class _OneOf(metaclass=_AcceptsAnyInstance):
    """Replaces a union such as `str | Path`, which msgspec rejects."""

    members: ClassVar[tuple[Any, ...]] = ()


def with_readable_unions(annotation: Any) -> Any:
    """Return an annotation in which msgspec can read the unions that contain a standard type."""
    origin, parts = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        inner = with_readable_unions(parts[0])
        return annotation if inner is parts[0] else inner
    is_union = origin in (Union, UnionType)
    members = [part for part in parts if part is not type(None)]
    if is_union and len(members) > 1 and any(part is object for part in parts):
        return Any
    if is_union and len(members) > 1 and any(map(is_standard, members)):
        # Native types come first, so that a string stays a string.
        return type("OneOf", (_OneOf,), {"members": tuple(sorted(parts, key=is_standard))})
    readable = tuple(map(with_readable_unions, parts))
    if all(new is old for new, old in zip(readable, parts, strict=True)):
        return annotation
    generic: Any = _UNION if is_union else origin
    return generic[readable]


def _load_one_of(members: tuple[Any, ...], stored: object, convert: Convert) -> object:
    problems: list[str] = []
    for member in members:
        try:
            return convert(member, stored)
        except (ValueError, TypeError, msgspec.DecodeError) as error:
            problems.append(str(error))
    raise ValueError("; ".join(problems))
