"""Digests of the calls of steps and child tasks, which are equal in every process.

A replay compares them with those in a record's `Note` to detect a changed call. An *outline* is the
encoded name, queue, keys and arguments of a child task, and a job has one for each of its tasks. A
job's `planned` outlines are exact, and its `calls` omit what the tasks' declarations add.
"""

import inspect
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from types import FunctionType
from typing import Any, Final, TypeAlias, cast
from uuid import UUID
from zlib import crc32

import msgspec
from msgspec import Raw

from raftq.app.durable.function_internals import captured_values, names_and_strings
from raftq.app.durable.notes import Note
from raftq.app.serialization.standard_types import real_class

_DIGEST_BYTES: Final = 8
_CALL_BYTES: Final = 5
"""Each half of a digest in `Note.child_calls`. The note of the largest group then has 28 kB."""
_Jobs: TypeAlias = Sequence[Sequence[Raw]]
_Digest: TypeAlias = Callable[[Sequence[Raw]], bytes]
_Call: TypeAlias = tuple[str, str, Any, list[Any]]
_encode: Final = msgspec.msgpack.Encoder().encode
_outline_decoder: Final = msgspec.msgpack.Decoder(tuple[str, str, Any, list[tuple[Any, Raw]]])
_COMPOUND: Final = frozenset({dict, tuple, FunctionType})
_PARTS_MAX: Final = 16
_SCALARS: Final = frozenset(
    {str, bytes, int, float, bool, type(None), UUID, Decimal, time, timedelta}
    | {real_class(date), real_class(datetime)}
)


def of_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes | None:
    """Return the digest of the scalar arguments, or None if they are not checked.

    Other arguments may be connections, or lists that earlier steps changed. A step in an `except`
    block is not checked, because it may receive the traceback, which differs in a replay.
    """
    if not (args or kwargs) or sys.exception() is not None:
        return None
    return _of_scalars(args, kwargs)


def _of_scalars(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    """Return the digest of some arguments, in which all non-scalar values count as equal."""
    scalars = list(map(_scalar, args))
    if kwargs:
        scalars += [{key: _scalar(kwargs[key])} for key in sorted(kwargs)]
    try:
        return _digest(_encode(scalars))
    except UnicodeError:  # A string has a lone surrogate.
        return _digest(ascii(scalars).encode())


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
    """Return a checksum of a function's name, its bound values and what `of_arguments` omits.

    It reveals a new step that would repeat a recorded one. Arbitrary objects are left out, so two
    different steps may look equal. That is safe: it stops the task instead of repeating an effect.
    """
    if hasattr(function, "__wrapped__"):
        function = inspect.unwrap(function)
    values = [*args, *map(kwargs.get, sorted(kwargs))]
    if sys.exception() is None:  # Outside an `except` block, `of_arguments` covers the scalars.
        values = [value for value in values if type(value) in _COMPOUND]
    while isinstance(function, partial):
        bound = cast(Any, function)
        values += [*bound.args, bound.keywords]
        function = bound.func
    if type(function) is FunctionType and "<" in function.__qualname__:  # A lambda or a closure.
        values += function.__defaults__ or ()
        # Captured dicts are left out, because steps often change them and a replay does not.
        values += [value for value in captured_values(function) if type(value) is not dict]
    parts = [part for value in values for part in _parts(value)]
    details = _of_scalars(parts, {}) if values else b""
    return crc32(_name_of(function).encode() + details)


def _parts(value: Any) -> Iterable[object]:
    """Omit lists, which a step may have changed, and strings that may be tracebacks."""
    kind = type(cast(object, value))
    if kind is FunctionType:
        return [_name_of(value)]
    if kind in _COMPOUND:
        return islice(value.values() if kind is dict else value, _PARTS_MAX)
    return [] if kind is str and "\n" in value else [value]


def _name_of(function: Any) -> str:
    name = getattr(function, "__qualname__", type(function).__qualname__)
    if type(function) is FunctionType and function.__name__ == "<lambda>":
        name = ascii(names_and_strings(function))  # Nothing else distinguishes it.
    return f"{getattr(function, '__module__', '')}.{name}"


def of_job(outlines: Sequence[Raw]) -> bytes:
    """Return the digest of the calls that make up one job.

    The first half covers their exact bytes. The second half ignores the order inside arguments,
    because a set is encoded as a list whose order differs between processes.
    """
    return of_outlines(outlines) + _unordered_digest(outlines)


def of_calls(jobs: _Jobs) -> bytes:
    """Return `Note.child_calls`, which is a shorter `of_job` for each job."""
    halves = of_outlines, _unordered_digest
    return b"".join([half(outlines)[:_CALL_BYTES] for outlines in jobs for half in halves])


def of_outlines(outlines: Sequence[Raw | Sequence[Raw]]) -> bytes:
    return _digest(_encode(outlines))


def _unordered_digest(outlines: Sequence[Raw]) -> bytes:
    """Return a digest of outlines that ignores the order of the items inside each argument."""
    return _digest(_encode(_unordered_calls(outlines)))


def _unordered_calls(outlines: Sequence[Raw]) -> list[_Call]:
    return [
        (name, queue, keys, [(place, _unordered(value)) for place, value in arguments])
        for name, queue, keys, arguments in map(_outline_decoder.decode, outlines)
    ]


def _unordered(stored: Raw) -> bytes:
    try:
        return _sorted_encoding(msgspec.msgpack.decode(stored))
    except msgspec.DecodeError, TypeError, RecursionError:
        return bytes(stored)  # For example, the keys of a map are maps.


def _sorted_encoding(value: object) -> bytes:
    """Encode a value with all nested collections sorted, so that their order has no effect."""
    if isinstance(value, dict):
        items = cast("dict[object, object]", value).items()
        value = sorted([_sorted_encoding(key) + _sorted_encoding(item) for key, item in items])
    elif isinstance(value, list | tuple):
        value = sorted(map(_sorted_encoding, cast("Sequence[object]", value)))
    return _encode(value)


def pair_jobs(planned: _Jobs, note: Note) -> Sequence[int] | None:
    """Return the index of the recorded job for each planned one, or None unless all match."""
    if note.all_children == of_outlines(planned):
        return range(len(planned))
    pairs = find_jobs(planned, (), note)
    is_match = len(pairs) == len(planned) == len(note.children or ())
    return [pairs[at] for at in sorted(pairs)] if is_match else None


def find_jobs(planned: _Jobs, calls: _Jobs, note: Note) -> dict[int, int]:
    """Map each job's index to that of the recorded job that matches its `calls` or `planned`.

    The calls come first, because a changed declaration can make one member exactly what another
    one was, for example by moving it to the queue that the other one specifies.
    """
    # A note has two digests for each job: the exact one, and then the unordered one.
    call_digests = _split(note.child_calls, _CALL_BYTES)
    plan_digests = _split(b"".join(note.children or ()), _DIGEST_BYTES)
    pairs: dict[int, int] = {}
    _pair_remaining(pairs, calls, of_outlines, call_digests[0::2])  # Exact matches take precedence.
    _pair_remaining(pairs, planned, of_outlines, plan_digests[0::2])
    _pair_remaining(pairs, calls, _unordered_digest, call_digests[1::2])
    _pair_remaining(pairs, planned, _unordered_digest, plan_digests[1::2])
    return pairs


def _pair_remaining(
    pairs: dict[int, int], jobs: _Jobs, digest_of: _Digest, recorded: list[bytes]
) -> None:
    """Add `job index: recorded index` to `pairs` for unpaired jobs with equal digests, in order."""
    paired = set(pairs.values())
    unpaired: defaultdict[bytes, deque[int]] = defaultdict(deque)
    for recorded_index, digest in enumerate(recorded):
        if recorded_index not in paired:
            unpaired[digest].append(recorded_index)
    for index, outlines in enumerate(jobs):
        if recorded and index not in pairs:
            digest = digest_of(outlines)[: len(recorded[0])]  # Recorded digests may be shortened.
            if matches := unpaired[digest]:
                pairs[index] = matches.popleft()


def with_recorded_names(calls: _Jobs, renamings: Sequence[Mapping[str, str]], note: Note) -> _Jobs:
    """Apply to each job the first renaming of tasks, if any, that gives it a recorded digest."""
    recorded = set(_split(note.child_calls, _CALL_BYTES)[1::2])

    def renamed(job: Iterable[_Call], names: Mapping[str, str]) -> list[Raw]:
        return [Raw(_encode((names.get(name, name), *rest))) for name, *rest in job]

    def as_recorded(outlines: Sequence[Raw]) -> Sequence[Raw]:
        unordered = _unordered_calls(outlines)
        for names in (dict[str, str](), *renamings):
            if of_outlines(renamed(unordered, names))[:_CALL_BYTES] in recorded:
                return renamed(map(_outline_decoder.decode, outlines), names)
        return outlines

    return [*map(as_recorded, calls)]


def _split(digests: bytes, size: int) -> list[bytes]:
    return [digests[start : start + size] for start in range(0, len(digests), size)]


def of_any_job(note: Note) -> set[bytes]:
    """Return digests that two spawns share if they start the same child, even a changed one."""
    return {*(note.children or ()), *_split(note.child_calls, 2 * _CALL_BYTES)}


def task_names(outlines: Sequence[Raw]) -> tuple[str, ...]:
    return tuple(_outline_decoder.decode(outline)[0] for outline in outlines)


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
