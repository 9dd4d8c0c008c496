"""The stored form of an exception, and what its writer and its reader must agree on.

Records outlive workers. Keep the tags and the order of the fields, and add fields only at the end.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any, Final, TypeAlias
from uuid import UUID
from zoneinfo import ZoneInfo

from msgspec import Struct

from raftq.app.durable.failures.exceptions.interpreter_internals import is_native
from raftq.app.durable.failures.exceptions.loaded_classes import ClassName
from raftq.app.serialization.standard_types import real_class


class _Tagged(Struct, array_like=True):
    """A stored value that is encoded as an array, whose first item identifies its class."""


class Binary(_Tagged, tag=0):
    """A `bytes` value."""

    data: bytes


class Builtin(_Tagged, tag=1):
    """A value of one of the `BUILTINS`, as its parts."""

    kind: str
    parts: list[Value]


class Constant(_Tagged, tag=2):
    """An object that is compared by identity: a member of an enum, or a constant of its class or
    of that class's module. A combination of flags is named by its number."""

    kind: ClassName
    name: str | int


class Instance(_Tagged, tag=3):
    """An object whose whole state is in its attributes and in the `content` of a built-in base."""

    class_name: ClassName
    attributes: dict[str, Value]
    content: Value


class Opaque(_Tagged, tag=4):
    """A value that cannot be rebuilt. At most some of its public attributes are known."""

    public_attributes: dict[str, Value] = {}


class Itself(_Tagged, tag=6):
    """An exception's reference to itself, such as the `error_list` of Django's ValidationError."""


class ErrorClass(Struct, array_like=True):
    """One class in the method resolution order of a stored exception."""

    name: ClassName
    members: dict[str, Value]
    """The class's own public attributes, for a process in which the class is not loaded."""


class Error(_Tagged, tag=5):
    """A stored exception: the root of a record, or one that another exception refers to."""

    mro: list[ErrorClass]
    """The method resolution order."""
    state: dict[str, Value]
    texts: dict[str, Value]
    """The results of `__str__` and `__repr__`."""
    members: list[Error]
    """The exceptions of a group."""
    pydantic_errors: Value = None
    """The result of `errors()` for pydantic's ValidationError."""


Value: TypeAlias = (
    bool
    | int
    | float
    | str
    | Binary
    | Builtin
    | Constant
    | Instance
    | Opaque
    | Error
    | Itself
    | None
)


@dataclass(frozen=True)
class Conversion:
    """Splits a value of a standard type into storable parts, and joins them again."""

    split: Callable[[Any], list[Any]]
    join: Callable[[list[Any]], object]


def _as_text(kind: type) -> Conversion:
    """Return a conversion for a class that can be created from its own `str`."""
    return Conversion(lambda value: [str(value)], lambda parts: kind(*parts))


def _as_fields(kind: type, names: str) -> Conversion:
    """Return a conversion to and from the list of the attributes in space-separated `names`."""
    fields = names.split()
    return Conversion(
        lambda value: [getattr(value, field) for field in fields],
        lambda parts: kind(**dict(zip(fields, parts, strict=True))),
    )


def _as_items(kind: type) -> Conversion:
    """Return a conversion between a mapping and a flat list of its keys and values."""
    return Conversion(
        lambda value: [part for item in value.items() for part in item],
        lambda parts: kind(zip(parts[::2], parts[1::2], strict=True)),
    )


def _elements(base: Any, value: object) -> object:
    """Copy a collection with its built-in base's `__iter__`, bypassing a subclass's override."""
    return list(base.__iter__(value))


def _items(base: Any, value: object) -> object:
    """Copy a mapping with its built-in base's `items`, bypassing a subclass's override."""
    return dict(base.items(value))


_CLOCK: Final = "hour minute second microsecond tzinfo fold"
BUILTINS: Final[dict[type, Conversion]] = {
    **{kind: Conversion(list, kind) for kind in (list, tuple, set, frozenset)},
    **{kind: _as_items(kind) for kind in (dict, OrderedDict)},
    **{kind: _as_text(kind) for kind in (Decimal, UUID, ZoneInfo)},
    **{kind: _as_text(kind) for kind in (type(Path()), PurePosixPath, PureWindowsPath)},
    # MessagePack has neither integers of more than 64 bits nor lone surrogates.
    int: Conversion(lambda value: [hex(value)], lambda parts: int(parts[0], 16)),
    str: Conversion(
        lambda value: [value.encode(errors="surrogatepass")],
        lambda parts: parts[0].decode(errors="surrogatepass"),
    ),
    bytearray: Conversion(lambda value: [bytes(value)], lambda parts: bytearray(b"".join(parts))),
    complex: _as_fields(complex, "real imag"),
    real_class(date): _as_fields(real_class(date), "year month day"),
    time: _as_fields(time, _CLOCK),
    real_class(datetime): _as_fields(real_class(datetime), f"year month day {_CLOCK}"),
    timedelta: _as_fields(timedelta, "days seconds microseconds"),
    timezone: Conversion(lambda zone: list(zone.__getinitargs__()), lambda parts: timezone(*parts)),
}
COPIER_BY_BUILTIN_BASE: Final[dict[type, Callable[[Any], object]]] = {
    object: lambda _: None,
    SimpleNamespace: lambda _: None,
    int: int.__int__,
    float: float.__float__,
    str: str.__str__,
    bytes: bytes.__bytes__,
    **{kind: partial(_elements, kind) for kind in (tuple, list, set, frozenset)},
    **{kind: partial(_items, kind) for kind in (dict, OrderedDict, defaultdict)},
}
"""The built-in bases that an `Instance` can have, and how to copy, for example, a list's items."""
_NOT_STATE: Final = frozenset({"__class__", "__dict__", "__weakref__", "__traceback__"})


def native_base(kind: type) -> Any:
    """Return the class whose `__new__` allocates instances of `kind`.

    That is its nearest base that is not written in Python, such as `OSError`, `dict` or `object`.
    """
    base = kind
    # `base.__new__(kind)` needs `base` in the MRO. LimitReached, for one, omits Exception there.
    while not is_native(base) or base not in kind.__mro__:
        base = base.__base__ or object
    return base


def is_plain_data(kind: type) -> bool:
    """Return whether a replay can rebuild an instance of `kind` by copying its data.

    That works for an ordinary class, and for a subclass of a built-in type such as `list` or `str`.
    It does not work for a class such as `socket`, which keeps state in C, or for a class with
    `__del__`, whose copy would release the original's resources again.
    """
    if kind is object:  # A bare `object()` has only its identity.
        return False
    if native_base(kind) not in COPIER_BY_BUILTIN_BASE:
        return False
    owns_resource = hasattr(kind, "__del__")
    return not owns_resource


def is_plain_struct(kind: type) -> bool:
    """Return whether a class is a msgspec Struct whose constructor runs no code of its own."""
    return issubclass(kind, Struct) and not hasattr(kind, "__post_init__")


def is_pydantic_error(kind: type) -> bool:
    """Return whether a class is pydantic's ValidationError or a subclass, without importing it."""
    base: type = native_base(kind)
    return base.__name__ == "ValidationError" and base.__module__.startswith("pydantic_core")


def native_fields(kind: type) -> dict[str, Any]:
    """Return the descriptors of a class's slots, and of fields such as `OSError.errno`."""
    if issubclass(kind, Struct):
        return {name: getattr(kind, name) for name in kind.__struct_fields__}
    members: dict[str, Any] = {}
    for base in reversed(kind.__mro__):  # A subclass overrides its bases.
        members.update(vars(base))
    return {
        name: member
        for name, member in members.items()
        if type(member) in (MemberDescriptorType, GetSetDescriptorType) and name not in _NOT_STATE
    }
