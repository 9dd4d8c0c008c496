"""Ids of new tasks: their random bits, and which of them were not sent yet."""

import os
from array import array
from collections.abc import Callable, Collection, Sequence
from random import Random, SystemRandom
from typing import ClassVar, Final

from raftq.protocol.uuid7 import Uuid7

_BLOCK_BYTES: Final = 4_096
_LARGE_BITS: Final = 1_024
"""What is worth a system call of its own."""
_WORD: Final = "I"
_WORD_BITS: Final = 8 * array(_WORD).itemsize


class TaskIds:
    """Makes ids of new tasks: UUIDv7, each greater than those before; safe on any thread.

    Args:
        wall_ms: Milliseconds since 1970.
        random: Makes their random bits; the operating system unless given.
    """

    def __init__(self, wall_ms: Callable[[], int], random: Random | None = None) -> None:
        if random is None or isinstance(random, SystemRandom):
            self._next = Uuid7(wall_ms, RandomBits())
        else:
            self._next = Uuid7(wall_ms, random.getrandbits)

    def new(self) -> bytes:
        """Return a new id."""
        made = self._next()
        _mark_unsent((made,))
        return made

    def many(self, count: int) -> list[bytes]:
        """Return so many new ids."""
        made = self._next.many(count)
        _mark_unsent(made)
        return made


class _Process:
    """Counts the forks that led to this process."""

    forks = 0


def _on_fork() -> None:
    _Process.forks += 1


os.register_at_fork(after_in_child=_on_fork)


class RandomBits:
    """Returns random integers of the operating system, which it fetches in blocks.

    A system call for each id costs more than everything else about an id. Safe on any thread, and
    in the middle of itself, as when a signal handler makes an id: no word of a block is taken
    twice. A forked process fetches a block of its own, so that no two processes make equal ids.
    """

    def __init__(self) -> None:
        self._words = iter(array(_WORD))
        self._forks = _Process.forks

    def __call__(self, bits: int) -> int:
        """Return an integer of so many bits."""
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
            word = next(self._words, None)  # Others may have used up this block already.
        return word


_GENERATION: Final = 50_000
"""Ids that were made and are never sent must not fill the memory."""


class _Unsent:
    """Task ids that this process made and has not sent yet.

    A cluster can know a task with such an id only through the call that sends it. So if that call
    was tried again and hears that the task is there, it was this very call that created it. Of any
    other id nobody can tell, unless the cluster remembers the call, which costs it more.

    Two generations: when the younger one is full, the older one goes.
    """

    young: ClassVar[set[bytes]] = set()
    old: ClassVar[set[bytes]] = set()


def _mark_unsent(ids: Collection[bytes]) -> None:
    """Note that ids were made; safe on any thread."""
    if len(_Unsent.young) >= _GENERATION:
        _Unsent.young, _Unsent.old = set(), _Unsent.young
    _Unsent.young.update(ids)


def take_unsent(ids: Sequence[bytes]) -> bool:
    """Tell whether all of these were made here and are sent for the first time now.

    Safe on any thread: each id is taken once, whoever takes others meanwhile.
    """
    return sum(map(_take, ids)) == len(ids)


def _take(made: bytes) -> bool:
    for generation in (_Unsent.young, _Unsent.old):
        try:
            generation.remove(made)
        except KeyError:
            continue
        return True
    return False


def forget_unsent() -> None:
    """Forget all: they may be sent from elsewhere, too."""
    _Unsent.young, _Unsent.old = set(), set()


os.register_at_fork(before=forget_unsent)  # Parent and child could both send what was made before.
