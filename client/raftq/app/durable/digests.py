"""Digests of the arguments of steps and child tasks, which are equal in every process."""

import sys
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from hashlib import blake2b
from typing import Any, Final, cast
from uuid import UUID

import msgspec

from raftq.app.serialization import envelope
from raftq.app.tasks.drafts import Draft

_DIGEST_BYTES: Final = 8
_encode: Final = msgspec.msgpack.Encoder().encode
_SCALARS: Final = frozenset(
    {str, bytes, int, float, bool, type(None), UUID, Decimal, date, datetime, time, timedelta}
)


def of_arguments(args: Sequence[object], kwargs: Mapping[str, object]) -> bytes | None:
    """Return the digest of the scalar arguments, or None if they are not checked.

    Other arguments may be connections, or lists that earlier steps changed. A step in an `except`
    block is not checked, because it may receive the traceback, which differs in a replay.
    """
    if not (args or kwargs) or sys.exception() is not None:
        return None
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
    if kind in _SCALARS:
        return str(value)
    return value.name if isinstance(value, Enum) else None


def of_job(drafts: Sequence[Draft[Any]]) -> bytes:
    """Return the digest of the calls that make up one job.

    The first half covers their exact bytes. The second half ignores the order inside arguments,
    because a set is encoded as a list whose order differs between processes.
    """
    exact: list[object] = []
    unordered: list[object] = []
    for draft in drafts:
        call, options = envelope.unpack(draft._new_task.payload), draft._new_task.options
        keys = options and (
            options.unique_key,
            options.order_key,
            options.limit_key,
            options.fair_key,
        )
        arguments = [*enumerate(call.args), *sorted(call.kwargs.items())]
        exact.append([call.name, draft.queue, keys, arguments])
        values = [(place, _unordered(value)) for place, value in arguments]
        unordered.append([call.name, draft.queue, keys, values])
    return _digest(_encode(exact)) + _digest(_encode(unordered))


def _unordered(stored: msgspec.Raw) -> bytes:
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


def pair_jobs(planned: Sequence[bytes], recorded: Sequence[bytes]) -> tuple[list[int], bool]:
    """Return the index of the recorded job for each planned one, and whether all of them match.

    Jobs without a match are paired in order. If the counts differ, the recorded order is kept.
    """
    if len(planned) != len(recorded):
        return list(range(len(recorded))), False
    pairs: dict[int, int] = {}
    is_match = True
    for part in (slice(_DIGEST_BYTES), slice(_DIGEST_BYTES, None), slice(0)):
        is_match = part != slice(0) or len(pairs) == len(planned)
        free: defaultdict[bytes, deque[int]] = defaultdict(deque)
        for index in sorted(set(range(len(recorded))) - set(pairs.values())):
            free[recorded[index][part]].append(index)
        for at, digest in enumerate(planned):
            if at not in pairs and (indexes := free[digest[part]]):
                pairs[at] = indexes.popleft()
    return [pairs[at] for at in range(len(planned))], is_match


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_DIGEST_BYTES).digest()
