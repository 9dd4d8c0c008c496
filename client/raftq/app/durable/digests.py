"""Digests of the arguments of steps and child tasks, which are equal in every process."""

import sys
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import blake2b
from typing import Any, Final, TypeAlias, cast
from uuid import UUID

import msgspec
from msgspec import Raw

from raftq.app.durable.notes import Note
from raftq.app.serialization.standard_types import real_class

_DIGEST_BYTES: Final = 8
_CALL_BYTES: Final = 5
"""Each half of a digest in `Note.child_calls`. The note of the largest group then has 28 kB."""
_Jobs: TypeAlias = Sequence[Sequence[Raw]]
_encode: Final = msgspec.msgpack.Encoder().encode
_outline_decoder: Final = msgspec.msgpack.Decoder(tuple[str, str, Any, list[tuple[Any, Raw]]])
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
    return of_scalars(args, kwargs)


def of_scalars(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
    scalars = list(map(_scalar, args))
    if kwargs:
        scalars += [{key: _scalar(kwargs[key])} for key in sorted(kwargs)]
    try:
        return _digest(_encode(scalars))
    except UnicodeError:  # A string has a lone surrogate.
        return _digest(ascii(scalars).encode())


def _scalar(value: object) -> object:
    kind = type(value)
    if kind is str or kind is bytes:
        return [value]
    if kind is int:
        return hex(cast(int, value))  # MessagePack and `str` reject very large integers.
    if real_class(kind) in _SCALARS:
        return str(value)
    return value.name if isinstance(value, Enum) else None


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
    calls = [
        (name, queue, keys, [(place, _unordered(value)) for place, value in arguments])
        for name, queue, keys, arguments in map(_outline_decoder.decode, outlines)
    ]
    return _digest(_encode(calls))


def _unordered(stored: Raw) -> bytes:
    try:
        return _sorted_encoding(msgspec.msgpack.decode(stored))
    except (msgspec.DecodeError, TypeError, RecursionError):
        return bytes(stored)  # For example, the keys of a map are maps.


def _sorted_encoding(value: object) -> bytes:
    if isinstance(value, dict):
        items = cast("dict[object, object]", value).items()
        value = sorted([_sorted_encoding(key) + _sorted_encoding(item) for key, item in items])
    elif isinstance(value, list | tuple):
        value = sorted(map(_sorted_encoding, cast("Sequence[object]", value)))
    return _encode(value)


def pair_jobs(planned: _Jobs, note: Note) -> tuple[Sequence[int], bool]:
    """Return the index of the recorded job for each planned one, and whether all match exactly."""
    if note.all_children == of_outlines(planned):
        return range(len(planned)), True
    pairs = find_jobs(planned, (), note)
    is_match = len(pairs) == len(planned) == len(note.children or ())
    return [pairs[at] for at in sorted(pairs)], is_match


def find_jobs(planned: _Jobs, calls: _Jobs, note: Note) -> dict[int, int]:
    """Map the index of each job that matches a recorded one, by either outline, to that one's.

    The calls come first, because a changed declaration can make one member exactly what another
    one was, for example by moving it to the queue that the other one specifies.
    """
    pairs: dict[int, int] = {}
    exact = b"".join(note.children or ())
    forms = (calls, note.child_calls, _CALL_BYTES), (planned, exact, _DIGEST_BYTES)
    for half, digest in enumerate([of_outlines, _unordered_digest]):
        for jobs, stored, size in forms:
            free: defaultdict[bytes, deque[int]] = defaultdict(deque)
            taken = set(pairs.values())
            for index, start in enumerate(range(half * size, len(stored), 2 * size)):
                if jobs and index not in taken:
                    free[stored[start : start + size]].append(index)
            for at, outlines in enumerate(jobs):
                if at not in pairs and (indexes := free[digest(outlines)[:size]]):
                    pairs[at] = indexes.popleft()
    return pairs


def of_any_job(note: Note) -> set[bytes]:
    """Return digests that two spawns share if they start the same child, even a changed one."""
    calls, size = note.child_calls, 2 * _CALL_BYTES
    return {*(note.children or ()), *(calls[at : at + size] for at in range(0, len(calls), size))}


def task_names(outlines: Sequence[Raw]) -> tuple[str, ...]:
    return tuple(_outline_decoder.decode(outline)[0] for outline in outlines)


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
