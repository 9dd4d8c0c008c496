"""The memory in which a full node continues its accepted work.

Running a task takes memory before it frees any, so a node that allowed no growth would never drain,
and one that allowed any would die. On a full node, the state may therefore exceed its lowest size
since then by a fixed amount. See docs/decisions/admission-control.md.
"""

import sys
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final

from raftq.core.machine import Machine
from raftq.core.queries.memory import TASK_BYTES
from raftq.core.state.effects import Applied
from raftq.core.tasks.task import READY, TaskRecord
from raftq.protocol import limits
from raftq.server.admission.newest_tasks import NewestTasks

_SPARE_ROOMS: Final = 8
"""The measured use includes at least this many rooms of headroom, which is not allocated."""


class Purpose(IntEnum):
    """What needs memory, and the percentage of the room up to which it is admitted.

    The closer a purpose is to freeing memory, the more it gets, so that the earlier ones cannot
    block the work that would make room for them again.
    """

    GROW = 50
    """Steps, feed items, fan-outs and control messages."""
    REFILL = 68
    """Fan-outs to queues that have few newer tasks to run."""
    DEEPEN = 90
    """The fan-outs of the newest tasks, which reach the end of a tree with the least memory."""
    START = 100
    """The first lease of a task."""
    CONTINUE = 125
    """Awaited signals, and the follow-ups of bridges, which hold a slot while they wait."""
    PASS = 140
    """The first lease of a task that passes the backlog, because its end frees memory."""
    FINISH = 150
    """Retries, results, values and single follow-ups."""


class WorkingRoom:
    """Measures the room of a leader. Its state is not replicated.

    Args:
        memory_left: Returns the bytes that are free below a percentage of the memory limit. It
            reserves nothing for the copy of a snapshot, which can be written without one.
    """

    def __init__(self, *, memory_left: Callable[[int], int]) -> None:
        self.memory_left = memory_left
        self._lowest_bytes = sys.maxsize
        self._taken_bytes = self._taken_at_index = 0
        self._critical_sequence = self._critical_at_index = 0
        self._waiting_fan_outs: set[int] = set()
        """The tokens of the leases whose fan-outs were rejected."""
        self._crowded: set[str] = set()
        """The queues with no room for another fan-out."""
        self._newest: dict[str | None, NewestTasks] = {}

    def left(self, machine: Machine, purpose: Purpose) -> int:
        """Return the bytes that may still be added for a purpose; this may be negative."""
        if machine.index != self._taken_at_index:
            self._taken_bytes, self._taken_at_index = 0, machine.index
        allowed_bytes = self._size_bytes() * purpose // 100 - self._taken_bytes
        if (free_bytes := self.memory_left(limits.MEMORY_FULL_PERCENT)) >= 0:
            self._lowest_bytes = sys.maxsize
            return free_bytes + allowed_bytes
        held_bytes = machine.held_bytes
        self._lowest_bytes = min(self._lowest_bytes, held_bytes)
        return self._lowest_bytes + allowed_bytes - held_bytes

    def _size_bytes(self) -> int:
        """Every restart opens a new room, so it takes at most a quarter of the last headroom."""
        room_bytes = limits.WORKING_ROOM_BYTES
        headroom_bytes = self.memory_left(100) + _SPARE_ROOMS * room_bytes
        return max(min(room_bytes, headroom_bytes // 4), room_bytes // 4)

    def take(self, size_bytes: int) -> None:
        """Count an admitted write until the next entry is applied, for a burst of requests."""
        self._taken_bytes += size_bytes

    def newest(self, queue: str | None) -> NewestTasks:
        if queue not in self._newest:
            self._newest[queue] = NewestTasks(queue)
        return self._newest[queue]

    def critical_sequence(self, machine: Machine) -> int:
        """Return the newest unfinished task of all queues, the one that blocks it, or 0."""
        if self._critical_at_index != machine.index:
            window = self.newest(None).window(machine)
            self._critical_sequence = machine.first_blocker(window[0]) if window else 0
            self._critical_at_index = machine.index
        return self._critical_sequence

    def fan_out_purpose(self, machine: Machine, task: TaskRecord, queues: Iterable[str]) -> Purpose:
        """Return how much of the room a task may use for follow-ups in some queues.

        Follow-ups may start late, or continue in another queue, before they fan out themselves. The
        last part is therefore kept for tasks that have few newer ones in any queue and state.
        """
        unapplied = self._taken_bytes // TASK_BYTES if machine.index == self._taken_at_index else 0

        def has_few_newer(queue: str | None) -> bool:
            newer = sum(sequence > task.sequence for sequence in self.newest(queue).window(machine))
            return newer + unapplied < limits.LEASE_WINDOW_TASKS

        is_critical = task.sequence == self.critical_sequence(machine)
        if has_few_newer(None) or (is_critical and unapplied < limits.LEASE_WINDOW_TASKS):
            return Purpose.DEEPEN
        return Purpose.REFILL if all(map(has_few_newer, queues)) else Purpose.GROW

    def on_applied(self, machine: Machine, applied: Applied) -> None:
        for event in applied.events if self._newest else ():
            for queue in (event.queue, None):
                if event.state is READY and (newest := self._newest.get(queue)):
                    newest.add_ready(map(machine.record_of, event.ids))

    def waiting_with_slots(self, machine: Machine) -> list[int]:
        """Return the tokens of the waiting fan-outs that count towards a concurrency limit."""
        return sorted(filter(machine.holds_slot, self._waiting_fan_outs))

    def note_fan_outs(self, machine: Machine, tokens: list[int], *, are_waiting: bool) -> None:
        """Record the leases of some fan-outs, after these were admitted or rejected."""
        if are_waiting:
            self._waiting_fan_outs.update(filter(machine.is_lease_held, tokens))
        if are_waiting or not self._fits_fan_out(machine):
            for task in filter(None, map(machine.record_with_token, tokens)):
                self._crowded.add(task.queue)

    def note_follow_ups(self, machine: Machine, queues: Iterable[str]) -> None:
        """Record the follow-ups of a bridge, which sends a fan-out one task at a time."""
        if not self._fits_fan_out(machine):
            self._crowded.update(queues)

    def has_waiting_fan_out(self, task: TaskRecord) -> bool:
        return task.lease is not None and task.token in self._waiting_fan_outs

    def is_crowded(self, queue: str) -> bool:
        """Return whether a queue's follow-ups must run before more of its tasks fan out."""
        return queue in self._crowded

    def review_crowding(self, machine: Machine) -> None:
        """End the crowding once fan-outs fit again."""
        self._waiting_fan_outs = set(filter(machine.is_lease_held, self._waiting_fan_outs))
        if not self._waiting_fan_outs and self._fits_fan_out(machine):
            self.end_crowding()

    def end_crowding(self) -> None:
        self._crowded.clear()
        self._newest.clear()

    def _fits_fan_out(self, machine: Machine) -> bool:
        return self.left(machine, Purpose.GROW) > limits.FOLLOW_UPS_MAX * TASK_BYTES
