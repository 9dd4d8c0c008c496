"""Generation of task ids, and tracking of the ids that have not been sent yet."""

import os
from array import array
from collections.abc import Callable, Collection, Sequence
from random import Random, SystemRandom
from typing import ClassVar, Final

from raftq.client.transport.forks import after_fork, notice_fork
from raftq.common.uuid7 import Uuid7
from raftq.protocol.placement import in_group

_BLOCK_BYTES: Final = 4_096
_LARGE_BITS: Final = 1_024
"""A request for more bits than this gets its own system call."""
_WORD: Final = "I"
_WORD_BITS: Final = 8 * array(_WORD).itemsize


class TaskIds:
    """Generates increasing UUIDv7 ids, by default from the system's randomness. Thread-safe."""

    def __init__(self, wall_ms: Callable[[], int], random: Random | None = None) -> None:
        if random is None or isinstance(random, SystemRandom):
            self._next = Uuid7(wall_ms, RandomBits())
        else:
            self._next = Uuid7(wall_ms, random.getrandbits)

    def new(self) -> bytes:
        notice_fork()
        made = self._next()
        _record_unsent((made,))
        return made

    def many(self, count: int) -> list[bytes]:
        notice_fork()
        made = self._next.many(count)
        _record_unsent(made)
        return made


class _Process:
    """Counts the forks that led to this process."""

    forks = 0


def _on_fork() -> None:
    _Process.forks += 1
    clear_unsent()


after_fork(_on_fork)


class RandomBits:
    """Returns random integers from the operating system, which it reads in blocks.

    A system call per id would cost more than all other work on the id. The class is thread-safe and
    reentrant, for example from a signal handler: no word of a block is used twice. A forked process
    reads a new block, so that two processes never generate the same id.
    """

    def __init__(self) -> None:
        self._words = iter(array(_WORD))
        self._forks = _Process.forks

    def __call__(self, bits: int) -> int:
        if bits == _WORD_BITS:
            return self._word()
        if bits > _LARGE_BITS:
            return int.from_bytes(os.urandom((bits + 7) // 8), "big") >> -bits % 8
        value = 0
        missing = bits
        while missing > 0:
            value = value << _WORD_BITS | self._word()
            missing -= _WORD_BITS
        return value >> -missing

    def _word(self) -> int:
        word = next(self._words, None) if self._forks == _Process.forks else None
        while word is None:
            self._words = iter(array(_WORD, os.urandom(_BLOCK_BYTES)))
            self._forks = _Process.forks
            word = next(self._words, None)  # Another thread may have used up this block.
        return word


_GENERATION: Final = 50_000
"""Bounds the memory for ids that are generated but never sent."""


class _Unsent:
    """Task ids that this process has generated but not yet sent.

    The cluster can learn such an id only from the call that first sends it. If a retry of that call
    finds the task, the call itself must have created it. Any other id needs an idempotency key to
    determine this, which costs the cluster more.

    There are two generations. When the young one is full, the old one is dropped.
    """

    young: ClassVar[set[bytes]] = set()
    old: ClassVar[set[bytes]] = set()


def _record_unsent(ids: Collection[bytes]) -> None:
    if len(_Unsent.young) >= _GENERATION:
        _Unsent.young, _Unsent.old = set(), _Unsent.young
    _Unsent.young.update(ids)


def moved_to(made: bytes, group: int) -> bytes:
    """Return a spread id for a group, in place of a new id that nobody has seen."""
    _take(made)
    moved = in_group(made, group)
    _record_unsent((moved,))
    return moved


def take_unsent(ids: Sequence[bytes]) -> bool:
    """Return whether all ids were generated here and are now sent for the first time.

    This is thread-safe: each id is taken only once.
    """
    notice_fork()
    return sum(map(_take, ids)) == len(ids)


def _take(made: bytes) -> bool:
    for generation in (_Unsent.young, _Unsent.old):
        try:
            generation.remove(made)
        except KeyError:
            continue
        return True
    return False


def clear_unsent() -> None:
    """Stop tracking all ids, because another process may send them too."""
    _Unsent.young, _Unsent.old = set(), set()


os.register_at_fork(before=clear_unsent)  # Parent and child could both send an existing id.
