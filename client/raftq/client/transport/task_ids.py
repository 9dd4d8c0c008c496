"""Generation of task ids, and tracking of the ids that have not been sent yet."""

import os
import sys
from collections.abc import Callable, Collection, Sequence
from random import Random, SystemRandom
from typing import ClassVar, Final

from raftq.client.transport.forks import after_fork, notice_fork
from raftq.common.uuid7 import Uuid7
from raftq.protocol.placement import in_group


class TaskIds:
    """Generates increasing UUIDv7 ids, by default from the system's randomness. Thread-safe."""

    def __init__(self, wall_ms: Callable[[], int], random: Random | None = None) -> None:
        self._next = Uuid7(wall_ms, (random or SystemRandom()).getrandbits)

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
    are_all_new = True
    for made in ids:
        try:
            _Unsent.young.remove(made)
        except KeyError:
            are_all_new &= _take(made)
    return are_all_new


def restore_unsent(ids: Collection[bytes]) -> None:
    """Undo `take_unsent` for ids whose call has certainly created nothing."""
    _record_unsent(ids)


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


if sys.platform != "win32":
    os.register_at_fork(before=clear_unsent)  # Parent and child could both send an existing id.
after_fork(clear_unsent)
