"""The state hash: FNV-1a over integers, which is the same on every platform.

A number is folded in as `(hash ^ number) * PRIME & MASK`. Bits above the mask never affect those
below it, so functions that fold in several numbers mask only once for each task.
"""

from collections.abc import Callable, Iterable, Sequence
from struct import Struct
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.tasks.spill import Blob
from raftq.core.tasks.task import DONE, LEASED, READY, SCHEDULED, STATE_NUMBERS, TaskRecord
from raftq.protocol.options import NewTask, TaskOptions

FIRST: Final = 0xCBF29CE484222325
PRIME: Final = 0x100000001B3
MASK: Final = 2**64 - 1
_NO_TOKEN: Final = PRIME * PRIME
"""Multiplying by this completes the current fold and also folds in a token of 0."""
_id_halves: Final[Callable[[bytes], tuple[int, int]]] = Struct(">QQ").unpack
_READY: Final = STATE_NUMBERS[READY]
_SCHEDULED: Final = STATE_NUMBERS[SCHEDULED]
_LEASED: Final = STATE_NUMBERS[LEASED]
_DONE: Final = STATE_NUMBERS[DONE]


def fold_leases(value: int, tasks: Iterable[TaskRecord], deadline_ms: int) -> int:
    for task in tasks:
        value = ((value ^ task.sequence) * PRIME ^ _LEASED) * PRIME
        value = ((value ^ task.token) * PRIME ^ deadline_ms) * PRIME & MASK
    return value


def fold_move(value: int, sequence: int, state: int, token: int) -> int:
    value = ((value ^ sequence) * PRIME ^ state) * PRIME
    return (value ^ token) * PRIME & MASK


def result_number(result: Blob | None) -> int:
    return 0 if result is None else 1 + crc32c(bytes(result))


def fold_done(value: int, tasks: Iterable[TaskRecord]) -> int:
    for task in tasks:
        value = ((value ^ result_number(task.result)) * PRIME ^ task.sequence) * PRIME
        value = ((value ^ _DONE) * PRIME ^ task.token) * PRIME & MASK
    return value


def fold_new_object(value: int, task: TaskRecord, options: TaskOptions) -> int:
    """Fold in a new task with options, before it gets its first state."""
    high, low = _id_halves(task.id)
    value = ((value ^ task.payload_crc) * PRIME ^ high) * PRIME
    value = ((value ^ low) * PRIME ^ task.priority) * PRIME
    value = ((value ^ task.attempts_max) * PRIME ^ task.sequence) * PRIME
    return _fold_keys(value, options)


def _fold_keys(value: int, options: TaskOptions) -> int:
    for key in (options.unique_key, options.order_key, options.limit_key, options.fair_key):
        value = (value ^ crc32c(key.encode()) if key else value) * PRIME
    return value & MASK


def fold_tasks(
    value: int,
    first_sequence: int,
    tasks: Sequence[NewTask],
    options: Sequence[TaskOptions | None],
    crcs: Sequence[int],
    wall_now_ms: int,
) -> int:
    """Fold in new tasks.

    The fields are the CRC, both halves of the id, priority, attempts_max, sequence number, state,
    token (0) and, for a scheduled task, the start time. A task with stored `options` has its keys
    and its sequence number once more before the state.
    """
    for position, new in enumerate(tasks):
        sequence = first_sequence + position
        high, low = _id_halves(new.id)
        value = ((value ^ crcs[position]) * PRIME ^ high) * PRIME
        value = ((value ^ low) * PRIME ^ new.priority) * PRIME
        value = ((value ^ new.attempts_max) * PRIME ^ sequence) * PRIME
        if stored := options[position]:
            value = (_fold_keys(value, stored) ^ sequence) * PRIME
        if new.delay_ms:
            value = (value ^ _SCHEDULED) * _NO_TOKEN
            value = (value ^ (wall_now_ms + new.delay_ms)) * PRIME & MASK
        else:
            value = (value ^ _READY) * _NO_TOKEN & MASK
    return value
