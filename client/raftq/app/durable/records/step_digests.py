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
from typing import Any, Final, NamedTuple, cast
from uuid import UUID
from zlib import crc32

import msgspec

from raftq.app.durable.records.function_internals import captured_values, names_and_strings
from raftq.app.serialization.standard_types import real_class

DIGEST_BYTES: Final = 8
_encode: Final = msgspec.msgpack.Encoder().encode
_DICT_TUPLE_AND_FUNCTION_TYPES: Final = frozenset({dict, tuple, FunctionType})
_SAMPLED_ITEMS_MAX: Final = 16
"""How many items of a dict or a tuple are digested."""
_SCALAR_TYPES: Final = frozenset(
    {str, bytes, int, float, bool, type(None), UUID, Decimal, time, timedelta}
    | {real_class(date), real_class(datetime)}
)
_FORMER_RAFTQ_MODULES: Final = {
    "raftq.app.context.context": "raftq.app.context",
    "raftq.app.context.step_options": "raftq.app.durable.steps",
}
"""Maps modules of raftq to their former names, which stored digests of its functions contain."""


def digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=DIGEST_BYTES).digest()


def of_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes | None:
    """Return the digest by which a replay detects changed arguments, or None for no check.

    In `charge(connection, 100)`, only the 100 is covered. Anything but a scalar may differ in a
    correct replay, for example a connection, or a list that an earlier step appended to.
    """
    # In an `except` block, a step may be passed the traceback, which differs in a replay.
    is_in_except_block = sys.exception() is not None
    if is_in_except_block or not (args or kwargs):
        return None
    scalars = [_encodable_scalar_or_none(argument) for argument in args]
    if kwargs:
        scalars += [{key: _encodable_scalar_or_none(kwargs[key])} for key in sorted(kwargs)]
    return _digest_encodable(scalars)


def _digest_encodable(values: list[object]) -> bytes:
    """Return the digest of some values, which have only types that MessagePack supports."""
    try:
        return digest(_encode(values))
    except UnicodeError:  # A string has a lone surrogate, which MessagePack cannot encode.
        return digest(ascii(values).encode())


def _encodable_scalar_or_none(value: object) -> object:
    """Return the form in which a scalar is digested, or None for anything but a scalar."""
    kind = type(value)
    if kind is str or kind is bytes:
        return [value]  # The list distinguishes the string "1.5" from `str(1.5)` below.
    if kind is int:
        return hex(cast(int, value))  # MessagePack and `str` reject very large integers.
    if real_class(kind) in _SCALAR_TYPES:  # `real_class` sees through freezegun's fake dates.
        return str(value)  # It is a float, a bool, None, a UUID, a Decimal, a date or a time.
    return value.name if isinstance(value, Enum) else None


def of_function(function: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> int:
    """Return a digest of a step's function and inputs, by which a renamed step is recognized.

    If `run.step("pay", charge, {"id": 7})` is renamed to "bill", the digest stays equal, so the
    task can be stopped before it charges twice. With {"id": 8}, the step does other work and has
    another digest. Two different steps may look equal too, which errs on the safe side.
    """
    is_decorated = hasattr(function, "__wrapped__")
    if is_decorated:
        function = inspect.unwrap(function)
    inner_function, partial_arguments = _unwrap_partials(function)
    arguments = [*args, *map(kwargs.get, sorted(kwargs))]
    # `of_arguments` covers the scalar arguments, so this digest needs only the dicts, tuples and
    # functions. In an `except` block `of_arguments` covers nothing, so the scalars are kept here.
    are_scalars_digested_separately = sys.exception() is None
    if are_scalars_digested_separately:
        arguments = [value for value in arguments if type(value) in _DICT_TUPLE_AND_FUNCTION_TYPES]
    inputs = [*arguments, *partial_arguments, *_defaults_and_captured_values(inner_function)]
    inputs_digest = _digest_function_inputs(inputs) if inputs else b""
    return crc32(_name_of(inner_function).encode() + inputs_digest)


class _UnwrappedPartial(NamedTuple):
    function: object
    arguments: list[object]


def _unwrap_partials(function: Any) -> _UnwrappedPartial:
    """Separate a function from the arguments that `functools.partial` has bound to it."""
    arguments: list[object] = []
    while isinstance(function, partial):
        wrapper = cast(Any, function)
        arguments += [*wrapper.args, wrapper.keywords]
        function = wrapper.func
    return _UnwrappedPartial(function, arguments)


def _defaults_and_captured_values(function: object) -> list[object]:
    """Return the default arguments and the captured variables of a lambda or a local function."""
    if type(function) is not FunctionType:
        return []
    is_lambda_or_local = "<" in function.__qualname__  # It has "<lambda>" or "<locals>".
    if not is_lambda_or_local:
        return []
    # Captured dicts are left out, because steps often change them, and a replay skips those steps.
    captured = [value for value in captured_values(function) if type(value) is not dict]
    return [*(function.__defaults__ or ()), *captured]


def _digest_function_inputs(inputs: list[object]) -> bytes:
    """Return a digest of the scalars that a step's function receives, even in a dict or a tuple.

    For example, [{"id": 7}, connection] is flattened to [7, connection]. The connection is not a
    scalar and may differ in a replay, so it is digested as None.
    """
    flattened_inputs = [part for value in inputs for part in _flatten_for_digest(value)]
    return _digest_encodable([_encodable_scalar_or_none(part) for part in flattened_inputs])


def _flatten_for_digest(value: Any) -> Iterable[object]:
    """Return the values that stand for one input of a step's function in the step's digest.

    For example, {"id": 7, "size": 2} becomes 7 and 2. Only the first items of a large dict or tuple
    are sampled. A list is not unpacked, because an earlier step may have appended to it, which a
    replay does not repeat.
    """
    kind = type(cast(object, value))
    if kind is FunctionType:
        return [_name_of(value)]
    if kind is dict:
        return islice(value.values(), _SAMPLED_ITEMS_MAX)
    if kind is tuple:
        return islice(value, _SAMPLED_ITEMS_MAX)
    may_be_traceback = kind is str and "\n" in value  # A traceback differs in a replay.
    return [] if may_be_traceback else [value]


def _name_of(function: Any) -> str:
    """Return a function's full name. A lambda is named after the names and strings in its code."""
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if type(function) is FunctionType and function.__name__ == "<lambda>":
        name = ascii(names_and_strings(function))
    module = f"{getattr(function, '__module__', '')}"
    return f"{_FORMER_RAFTQ_MODULES.get(module, module)}.{name}"
