"""Schedules and their next ticks.

The leader computes the ticks (`raftq.server.schedules`), so the state machine does not evaluate
cron expressions. The command that fires a tick specifies the schedule's revision and the tick, and
has no effect unless both still match. Each tick is therefore processed once, however often it is
proposed.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice

from msgspec import Struct, structs

from raftq.core.queues.timers import Timers
from raftq.protocol.commands import FireSchedule
from raftq.protocol.fields import Count, Index, ScheduleName, TaskId, Timestamp
from raftq.protocol.options import Schedule
from raftq.protocol.replies import ScheduleStatus


class ScheduleRow(Struct, array_like=True):
    """A schedule and its progress, as stored in a dump."""

    name: ScheduleName
    schedule: Schedule
    revision: Index
    """The log index at which it was set."""
    next_at_ms: Timestamp
    """The next tick, or 0 if the schedule is paused or has no more ticks."""
    last_tick_at_ms: Timestamp
    """The most recent tick that was processed, whether it ran or was skipped."""
    last_task: TaskId | None
    """The task of the most recent tick that ran."""
    runs: Count
    skipped: Count


class ScheduleEntry(ScheduleRow, eq=False):
    """A schedule in memory. Only `Schedules` changes it."""

    number: int = 0
    """A unique number for its timer; 0 once the entry is replaced or deleted."""


def _due_of(entry: ScheduleEntry) -> tuple[int, int] | None:
    return (entry.next_at_ms, entry.number) if entry.next_at_ms and entry.number else None


class Schedules:
    def __init__(self) -> None:
        self._entries: dict[str, ScheduleEntry] = {}
        self._timers: Timers[ScheduleEntry] = Timers(_due_of)
        self._numbers = 0
        self.payload_bytes = 0
        self._names_by_queue: dict[str, set[str]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, name: str) -> ScheduleEntry | None:
        return self._entries.get(name)

    def of_queue(self, queue: str) -> Collection[str]:
        """Return the names of the schedules that enqueue into a queue, in no defined order."""
        return self._names_by_queue.get(queue, ())

    def set(self, name: str, schedule: Schedule, next_at_ms: int, index: int) -> bool:
        """Create or replace a schedule, and return whether anything changed.

        `next_at_ms` is the first tick after now, or 0. The log `index` becomes the revision.

        A replacement inherits the counts and the last task. It also inherits the next tick if the
        timing is unchanged, so that deploying every hour does not postpone a daily tick.
        """
        old = self._entries.get(name)
        first_at_ms = 0 if schedule.paused else next_at_ms
        entry = ScheduleEntry(name, schedule, index, first_at_ms, 0, None, runs=0, skipped=0)
        if old is not None:
            if old.schedule == schedule:
                return False
            entry.last_tick_at_ms, entry.last_task = old.last_tick_at_ms, old.last_task
            entry.runs, entry.skipped = old.runs, old.skipped
            if old.next_at_ms and not schedule.paused and _have_same_ticks(old.schedule, schedule):
                entry.next_at_ms = old.next_at_ms
            self._remove(old)
        self._add(entry)
        return True

    def delete(self, name: str) -> bool:
        entry = self._entries.get(name)
        if entry is None:
            return False
        self._remove(entry)
        return True

    def fire_check(self, command: FireSchedule) -> ScheduleEntry | None:
        """Return the schedule if its revision and next tick still match the command.

        The following tick must be later than this one, or the same tick would fire forever.
        """
        entry = self._entries.get(command.name)
        if entry is None or entry.revision != command.revision or not entry.next_at_ms:
            return None
        advances = not command.next_at_ms or command.next_at_ms > command.tick_at_ms
        return entry if entry.next_at_ms == command.tick_at_ms and advances else None

    def fired(self, entry: ScheduleEntry, command: FireSchedule, task: TaskId | None) -> None:
        """Record a tick that passed `fire_check`. `task` is None if the tick was skipped."""
        entry.last_tick_at_ms = command.tick_at_ms
        entry.skipped += command.skipped
        if task is None:
            entry.skipped += 1
        else:
            entry.runs += 1
            entry.last_task = task
        entry.next_at_ms = command.next_at_ms
        if entry.next_at_ms:
            self._timers.move(entry.next_at_ms, entry.number, entry)
        else:
            self._timers.note_cancelled()
        self._timers.discard_obsolete()

    def set_back(self, name: str, next_at_ms: int, index: int) -> None:
        """Move the next tick earlier. This starts a new revision, so its tasks get new ids."""
        entry = self._entries.get(name)
        if entry is not None and 0 < next_at_ms < entry.next_at_ms:
            self._remove(entry)
            entry.next_at_ms, entry.revision = next_at_ms, index
            self._add(entry)

    def _add(self, entry: ScheduleEntry) -> None:
        self._numbers += 1
        entry.number = self._numbers
        self._entries[entry.name] = entry
        self.payload_bytes += len(entry.schedule.payload)
        self._names_by_queue.setdefault(entry.schedule.queue, set()).add(entry.name)
        if entry.next_at_ms:
            self._timers.add(entry.next_at_ms, entry.number, entry)

    def _remove(self, entry: ScheduleEntry) -> None:
        del self._entries[entry.name]
        self.payload_bytes -= len(entry.schedule.payload)
        names = self._names_by_queue[entry.schedule.queue]
        names.remove(entry.name)
        if not names:
            del self._names_by_queue[entry.schedule.queue]
        entry.number = 0
        if entry.next_at_ms:
            self._timers.note_cancelled()
            self._timers.discard_obsolete()

    def next_at_ms(self) -> int | None:
        """Return the earliest tick of a schedule, in wall time."""
        return self._timers.next_ms()

    def due(self, now_ms: int, count_max: int | None = None) -> list[ScheduleEntry]:
        return list(islice(self._timers.due(now_ms), count_max))

    def statuses(self, name: str | None = None) -> list[ScheduleStatus]:
        if name is not None:
            return [_status(self._entries[name])] if name in self._entries else []
        return [_status(self._entries[each]) for each in sorted(self._entries)]

    def rows(self) -> Iterator[ScheduleRow]:
        for name in sorted(self._entries):
            *fields, _number = structs.astuple(self._entries[name])
            yield ScheduleRow(*fields)

    def restore(self, rows: Iterable[ScheduleRow]) -> None:
        """Add the rows of a dump, replacing schedules with the same name."""
        for row in rows:
            self.delete(row.name)
            self._add(ScheduleEntry(*structs.astuple(row)))


def _have_same_ticks(one: Schedule, other: Schedule) -> bool:
    if one.cron is None:
        return one.every_ms == other.every_ms
    return (one.cron, one.timezone) == (other.cron, other.timezone)


def _status(entry: ScheduleEntry) -> ScheduleStatus:
    return ScheduleStatus(
        entry.name,
        entry.schedule,
        entry.revision,
        entry.next_at_ms or None,
        entry.last_tick_at_ms or None,
        entry.last_task,
        entry.runs,
        entry.skipped,
    )
