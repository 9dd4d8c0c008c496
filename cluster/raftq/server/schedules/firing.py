"""Turns due ticks into commands, which the leader proposes and which take effect exactly once.

A command names the schedule's revision and the tick that the schedule is waiting for. The state
machine ignores a command that does not match. Two leaders may therefore propose the same tick, and
an unknown outcome needs no handling: the next leader sees whether the tick was processed.
"""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from hashlib import blake2b
from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.state.schedules import ScheduleEntry, Schedules
from raftq.protocol import limits
from raftq.protocol.commands import FireSchedule, SetTimeBack
from raftq.protocol.errors import InvalidRequest, UnavailableError
from raftq.protocol.options import NewTask, Schedule
from raftq.protocol.replies import Reply
from raftq.protocol.wire.scheduled_calls import declared_name, marked
from raftq.server.schedules.ticks import decide_ticks, ticks_of

_log = logging.getLogger(__name__)

_COMMANDS_MAX: Final = 100
_PAYLOAD_BYTES_MAX: Final = 1 * limits.MIB
"""The limits on the commands that are built in one event-loop iteration."""
_VERSION_7: Final = 0x7000
_VARIANT: Final = 0x8000_0000_0000_0000


class Firing:
    """Proposes the due ticks, one batch at a time."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self.proposed = 0
        """The number of proposals in flight."""
        self._unreadable: dict[str, int] = {}
        """Revisions of schedules that this node cannot evaluate."""

    def fire(self) -> None:
        """Propose the due ticks without waiting, unless a batch is still in flight."""
        if self.proposed or not self._replica.is_leader:
            return
        deadline = self._loop.time() + limits.TIMEOUT_MS_DEFAULT / 1_000
        for command in self._due():
            try:
                proposal = self._replica.propose(command, deadline)
            except UnavailableError:
                return  # The tick stays due until a leader has capacity for it.
            self.proposed += 1
            proposal.add_done_callback(self._on_done)

    def overdue_ms(self) -> int:
        """Return how long the oldest due tick has been waiting, or 0 if none is due."""
        next_at_ms = self._replica.machine.schedules.next_at_ms()
        if next_at_ms is None or not self._replica.is_leader:
            return 0
        return max(self._replica.wall_ms - next_at_ms, 0)

    def _on_done(self, proposal: asyncio.Future[Reply]) -> None:
        self.proposed -= 1
        failed = proposal.cancelled() or proposal.exception() is not None
        if not failed and not self.proposed:
            self.fire()

    def _due(self) -> Iterator[FireSchedule]:
        machine, now_ms = self._replica.machine, self._replica.wall_ms
        left, left_bytes = _COMMANDS_MAX, _PAYLOAD_BYTES_MAX
        for entry in machine.schedules.due(now_ms, _COMMANDS_MAX + len(self._unreadable)):
            if left <= 0 or left_bytes <= 0:
                return
            for command in self._read(entry, machine.cluster_id or "", now_ms, left):
                left -= 1
                left_bytes -= 0 if command.task is None else len(command.task.payload)
                yield command

    def _read(
        self, entry: ScheduleEntry, cluster_id: str, now_ms: int, count_max: int
    ) -> list[FireSchedule]:
        """Return a schedule's commands. If it cannot be evaluated, log once and return none."""
        if self._unreadable.get(entry.name) == entry.revision:
            return []
        try:
            commands = fire_commands(entry, cluster_id, now_ms, count_max)
        except InvalidRequest as error:
            self._unreadable[entry.name] = entry.revision
            _log.error(
                "schedule_unreadable", extra={"schedule": entry.name, "reason": error.message}
            )
            return []
        self._unreadable.pop(entry.name, None)
        if _is_duplicate(entry, self._replica.machine.schedules):
            return [structs.replace(command, task=None) for command in commands]
        return commands


def _is_duplicate(entry: ScheduleEntry, schedules: Schedules) -> bool:
    """Return whether a renamed schedule also exists under its declared name, on the same queue.

    An App stores a schedule as `NAME.QUEUE` if another queue has taken its name. An older worker
    stores it as `NAME` again, and only one of the two may enqueue tasks.
    """
    original = schedules.get(declared_name(entry.name, entry.schedule.payload))
    if original is None or original is entry:
        return False
    return original.schedule.queue == entry.schedule.queue


def fire_commands(
    entry: ScheduleEntry, cluster_id: str, now_ms: int, count_max: int = _COMMANDS_MAX
) -> list[FireSchedule]:
    """Return the commands for up to `count_max` due ticks of a schedule, in order.

    Raises:
        InvalidRequest: This node cannot evaluate the schedule; it may lack the time zone.
    """
    schedule = entry.schedule
    return [
        FireSchedule(
            entry.name,
            entry.revision,
            tick.tick_at_ms,
            tick.next_at_ms,
            _task(cluster_id, entry, tick.tick_at_ms) if tick.runs else None,
            tick.skipped,
        )
        for tick in decide_ticks(schedule, entry.next_at_ms, now_ms, count_max)
    ]


def _task(cluster_id: str, entry: ScheduleEntry, tick_at_ms: int) -> NewTask:
    schedule = entry.schedule
    return NewTask(
        tick_task_id(cluster_id, entry.name, entry.revision, tick_at_ms),
        marked(entry.name, schedule.payload),  # Older workers and the CLI store it unmarked.
        schedule.priority,
        _jitter_ms(schedule, entry.name, tick_at_ms),
        schedule.attempts_max,
        options=schedule.options,
    )


def tick_task_id(cluster_id: str, name: str, revision: int, tick_at_ms: int) -> bytes:
    """Return the id of a tick's task: a UUIDv7 of the tick's time that is equal on all nodes."""
    named = f"{cluster_id}\0{name}\0{revision}\0{tick_at_ms}".encode()
    digest = int.from_bytes(blake2b(named, digest_size=10).digest())
    high = (tick_at_ms & 2**48 - 1) << 16 | _VERSION_7 | digest >> 68
    return high.to_bytes(8) + (_VARIANT | digest & 2**62 - 1).to_bytes(8)


def _jitter_ms(schedule: Schedule, name: str, tick_at_ms: int) -> int:
    if not schedule.jitter_ms:
        return 0
    return crc32c(f"{name}\0{tick_at_ms}".encode()) % schedule.jitter_ms


def time_back_command(machine: Machine, to_ms: int) -> SetTimeBack:
    """Return the command that resumes every schedule at its first tick after `to_ms`.

    If that tick is the one that ran last, while the clock was ahead, it does not run again.
    """
    ticks: list[tuple[str, int]] = []
    for row in machine.schedules.rows():
        # The id of a tick's task starts with the tick's timestamp.
        ran_at_ms = int.from_bytes((row.last_task or b"")[:6])
        # This node lacks the time zone, which it logs when the schedule is due.
        with suppress(InvalidRequest):
            coming = ticks_of(row.schedule, row.next_at_ms).after(to_ms)
            next_at_ms = next((tick for tick in coming if tick != ran_at_ms), 0)
            if 0 < next_at_ms < row.next_at_ms:
                ticks.append((row.name, next_at_ms))
    return SetTimeBack(to_ms, ticks)
