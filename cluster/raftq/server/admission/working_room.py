"""The memory in which a full node continues its accepted work.

Running a task takes memory before it frees any, so a node that allowed no growth would never drain,
and one that allowed any would die. On a full node, the state may therefore exceed its lowest size
since then by a fixed amount. See docs/decisions/admission-control.md.
"""

import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftq.core.machine import Machine
from raftq.core.queries.memory import TASK_BYTES
from raftq.core.tasks.task import TaskRecord
from raftq.protocol import limits

_SPARE_ROOMS: Final = 8
"""The measured use includes at least this many rooms of headroom, which is not allocated."""


class Purpose(IntEnum):
    """What needs memory, and the percentage of the room up to which it is admitted.

    The closer a purpose is to freeing memory, the more it gets, so that the earlier ones cannot
    block the work that would make room for them again.
    """

    GROW = 50
    """Steps, feed items, fan-outs and control messages."""
    DEEPEN = 75
    """The fan-outs of tasks that were created inside the room."""
    START = 100
    """The first lease of a task."""
    CONTINUE = 125
    """Awaited signals, and the follow-ups of bridges, which hold a slot while they wait."""
    FINISH = 150
    """Retries, results, values, single follow-ups, and leases of a crowded queue's follow-ups."""


@dataclass(eq=False, repr=False)
class WorkingRoom:
    """Measures the room of a leader. Its state is not replicated.

    Args:
        memory_left: Returns the bytes that are free below a percentage of the memory limit. It
            reserves nothing for the copy of a snapshot, which can be written without one.
    """

    memory_left: Callable[[int], int]

    def __post_init__(self) -> None:
        self._lowest_bytes = sys.maxsize
        self._last_outside_sequence = sys.maxsize
        """The sequence number of the newest task when memory became full."""
        self._taken_bytes = self._taken_at_index = 0
        self._waiting_fan_outs: set[int] = set()
        """The tokens of the leases whose fan-outs were rejected."""
        self._crowded: dict[str, int] = {}
        """The queues with no room for another fan-out, each with where its follow-ups begin."""

    def left(self, machine: Machine, purpose: Purpose) -> int:
        """Return the bytes that may still be added for a purpose; this may be negative."""
        if machine.index != self._taken_at_index:
            self._taken_bytes, self._taken_at_index = 0, machine.index
        allowed_bytes = self._size_bytes() * purpose // 100 - self._taken_bytes
        if (free_bytes := self.memory_left(limits.MEMORY_FULL_PERCENT)) >= 0:
            self._lowest_bytes = self._last_outside_sequence = sys.maxsize
            return free_bytes + allowed_bytes
        held_bytes = machine.held_bytes
        self._lowest_bytes = min(self._lowest_bytes, held_bytes)
        self._last_outside_sequence = min(self._last_outside_sequence, machine.last_sequence)
        return self._lowest_bytes + allowed_bytes - held_bytes

    def _size_bytes(self) -> int:
        """Every restart opens a new room, so it takes at most a quarter of the last headroom."""
        room_bytes = limits.WORKING_ROOM_BYTES
        headroom_bytes = self.memory_left(100) + _SPARE_ROOMS * room_bytes
        return max(min(room_bytes, headroom_bytes // 4), room_bytes // 4)

    def take(self, size_bytes: int) -> None:
        """Count an admitted write until the next entry is applied, for a burst of requests."""
        self._taken_bytes += size_bytes

    def was_created_inside(self, task: TaskRecord) -> bool:
        return task.sequence > self._last_outside_sequence

    def note_fan_outs(self, machine: Machine, tokens: list[int], *, are_waiting: bool) -> None:
        """Record the leases of some fan-outs, after these were admitted or rejected."""
        if are_waiting:
            self._waiting_fan_outs.update(tokens)
        if are_waiting or not self._fits_fan_out(machine):
            for task in filter(None, map(machine.record_with_token, tokens)):
                self._crowd(task.queue, task.sequence)

    def note_follow_ups(self, machine: Machine, queues: Iterable[str]) -> None:
        """Record the follow-ups of a bridge, which sends a fan-out one task at a time."""
        if not self._fits_fan_out(machine):
            for queue in queues:
                self._crowd(queue, machine.last_sequence)

    def _crowd(self, queue: str, sequence: int) -> None:
        self._crowded[queue] = min(sequence, self._crowded.get(queue, sequence))

    def is_crowded(self, queue: str) -> bool:
        """Return whether a queue's follow-ups must run before more of its tasks fan out."""
        return queue in self._crowded

    def crowded_queues(self, machine: Machine) -> dict[str, int]:
        """Return those queues, each with the sequence number above which tasks may free memory."""
        self._waiting_fan_outs = set(filter(machine.is_lease_held, self._waiting_fan_outs))
        if not self._waiting_fan_outs and self._fits_fan_out(machine):
            self._crowded.clear()
        crowded = self._crowded.copy()
        for task in filter(None, map(machine.record_with_token, self._waiting_fan_outs)):
            crowded[task.queue] = max(task.sequence, crowded.get(task.queue, 0))
        return crowded

    def _fits_fan_out(self, machine: Machine) -> bool:
        return self.left(machine, Purpose.GROW) > limits.FOLLOW_UPS_MAX * TASK_BYTES
