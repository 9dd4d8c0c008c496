"""Digests of a step's arguments and function, which are equal in every process.

A replay compares them with those in a record's `Note` to detect a changed call. They are stored, so
the way in which they are computed must not change.
"""

import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from types import FunctionType
from typing import Any, Final, cast
from uuid import UUID
from zlib import crc32

import msgspec

from raftq.app.durable.records.function_internals import captured_values, names_and_strings
from raftq.app.serialization.standard_types import real_class

DIGEST_BYTES: Final = 8
_encode: Final = msgspec.msgpack.Encoder().encode
_COMPOUND: Final = frozenset({dict, tuple, FunctionType})
"""The types of the non-scalar arguments that `of_function` covers."""
_PARTS_MAX: Final = 16
"""How many items of a dict or a tuple are digested."""
_SCALARS: Final = frozenset(
    {str, bytes, int, float, bool, type(None), UUID, Decimal, time, timedelta}
    | {real_class(date), real_class(datetime)}
)
_RECORDED_MODULES: Final = {
    "raftq.app.context.context": "raftq.app.context",
    "raftq.app.context.step_options": "raftq.app.durable.steps",
}
"""A step can use functions of raftq, which stored digests have under their earlier modules."""


def digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=DIGEST_BYTES).digest()


def of_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes | None:
    """Return the digest by which a replay detects changed arguments, or None for no check.

    In `charge(connection, 100)`, only the 100 is covered. Anything but a scalar may differ in a
    correct replay, for example a connection, or a list that an earlier step appended to.
    """
    # In an `except` block, a step may be passed the traceback, which differs in a replay.
    if not (args or kwargs) or sys.exception() is not None:
        return None
    return _of_scalars(args, kwargs)


def _of_scalars(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    """Return the digest of some arguments, in which all non-scalar values count as equal."""
    scalars = list(map(_scalar, args))
    if kwargs:
        scalars += [{key: _scalar(kwargs[key])} for key in sorted(kwargs)]
    try:
        return digest(_encode(scalars))
    except UnicodeError:  # A string has a lone surrogate.
        return digest(ascii(scalars).encode())


def _scalar(value: object) -> object:
    """Return the form in which a scalar is digested, or None for any other value."""
    kind = type(value)
    if kind is str or kind is bytes:
        return [value]  # The list distinguishes the string "1.5" from the number.
    if kind is int:
        return hex(cast(int, value))  # MessagePack and `str` reject very large integers.
    if real_class(kind) in _SCALARS:
        return str(value)
    return value.name if isinstance(value, Enum) else None


def of_function(function: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> int:
    """Return a checksum that recognizes the same work under another step name.

    If `run.step("pay", charge, 100)` is renamed to "bill", this checksum and `of_arguments` stay
    equal, so the task can be stopped before it charges twice. It covers the function's name, the
    values bound to it, and the arguments that `of_arguments` omits.

    Arbitrary objects are left out, so two different steps may look equal. That errs on the safe
    side, because it stops the task.
    """
    if hasattr(function, "__wrapped__"):  # It is decorated.
        function = inspect.unwrap(function)
    values = _arguments_for_checksum(args, kwargs)
    while isinstance(function, partial):
        bound = cast(Any, function)
        values += [*bound.args, bound.keywords]
        function = bound.func
    values += _values_of_local_function(function)
    parts = [part for value in values for part in _stable_parts(value)]
    details = _of_scalars(parts, {}) if values else b""
    return crc32(_name_of(function).encode() + details)


def _arguments_for_checksum(args: Sequence[object], kwargs: Mapping[str, object]) -> list[object]:
    """Return the arguments that `of_function` covers because `of_arguments` omits them.

    Those are the dicts, tuples and functions. In an `except` block they are all arguments, because
    `of_arguments` computes no digest there.
    """
    values = [*args, *map(kwargs.get, sorted(kwargs))]
    is_in_except_block = sys.exception() is not None
    if is_in_except_block:
        return values
    return [value for value in values if type(value) in _COMPOUND]


def _values_of_local_function(function: object) -> list[object]:
    """Return the defaults and the captured variables of a lambda or a closure."""
    # Their qualified names contain "<lambda>" or "<locals>".
    if type(function) is not FunctionType or "<" not in function.__qualname__:
        return []
    # Captured dicts are left out, because steps often change them and a replay does not.
    captured = [value for value in captured_values(function) if type(value) is not dict]
    return [*(function.__defaults__ or ()), *captured]


def _stable_parts(value: Any) -> Iterable[object]:
    """Return the parts of a value that go into a checksum, which must be equal in a replay.

    A function gives its name, and a dict or a tuple its first values. A string of several lines
    gives nothing, because it may be a traceback.
    """
    kind = type(cast(object, value))
    if kind is FunctionType:
        return [_name_of(value)]
    if kind is dict:
        return islice(value.values(), _PARTS_MAX)
    if kind is tuple:
        return islice(value, _PARTS_MAX)
    may_be_traceback = kind is str and "\n" in value
    return [] if may_be_traceback else [value]


def _name_of(function: Any) -> str:
    """Return a function's full name. A lambda is named after the names and strings in its code."""
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if type(function) is FunctionType and function.__name__ == "<lambda>":
        name = ascii(names_and_strings(function))
    module = f"{getattr(function, '__module__', '')}"
    # Some of raftq's own functions have moved. Stored checksums have their earlier modules.
    return f"{_RECORDED_MODULES.get(module, module)}.{name}"
