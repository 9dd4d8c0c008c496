"""A schedule gets a note while it skips tick after tick, and none when it runs."""

from uuid import UUID

import pytest
from msgspec import structs
from tests.support.fakes.fake_replica import FakeReplica

from raftq.protocol import limits
from raftq.protocol.commands import Cancel, Enqueue, SetSchedule
from raftq.protocol.fields import OnConflict, Overlap
from raftq.protocol.history import ScheduleRun, ShownState
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.server.monitoring.skipping_schedules import skipping_schedules
from raftq.server.schedules.firing import fire_commands
from raftq.server.schedules.ticks import first_tick

SKIPS = Schedule("q", b"", every_ms=60_000, overlap=Overlap.SKIP)
UNIQUE = Schedule("q", b"", every_ms=60_000, options=TaskOptions(unique_key="k"))


class Ticking:
    """One schedule on a state machine without workers."""

    def __init__(self, schedule):
        self.replica = FakeReplica()
        self.machine = self.replica.machine
        self.set(schedule)

    @property
    def entry(self):
        return self.machine.schedules.get("settle")

    def set(self, schedule):
        first_at_ms = first_tick(schedule, self.replica.wall_ms)
        self.replica.apply([SetSchedule("settle", schedule, first_at_ms)])

    def tick(self, count=1, late_ms=0):
        for _ in range(count):
            self.replica.wall_ms = self.entry.next_at_ms + late_ms
            self.replica.apply(fire_commands(self.entry, "cluster", self.replica.wall_ms))

    def end_last_task(self):
        self.replica.apply([Cancel([self.entry.last_task])])

    def take_unique_key(self):
        task = NewTask(b"x" * 16, b"", options=UNIQUE.options)
        self.replica.apply([Enqueue("q", [task])])

    def notes(self, runs=()):
        return list(skipping_schedules(self.machine, {"settle": list(runs)}))


@pytest.mark.parametrize(
    ("schedule", "skips"),
    [
        (SKIPS, 3),
        (structs.replace(SKIPS, every_ms=4_000), 8),
        (structs.replace(SKIPS, every_ms=None, cron="0 9 * * MON-FRI"), 3),
        (UNIQUE, 3),
        (
            structs.replace(
                UNIQUE, options=TaskOptions(unique_key="k", on_conflict=OnConflict.EXISTING)
            ),
            3,
        ),
    ],
)
def test_note_names_the_unfinished_task_after_three_ticks_and_30_seconds(schedule, skips):
    ticking = Ticking(schedule)
    ticking.tick(skips)
    assert ticking.notes() == []
    ticking.tick()
    (note,) = ticking.notes()
    assert (note.code, note.subject, note.queue) == ("skipping_schedule", "settle", "q")
    assert note.task_id == ticking.entry.last_task
    assert "settle" in note.text and f"raftq task why {UUID(bytes=note.task_id)}" in note.advice


def test_note_ends_with_the_task_and_earlier_skips_do_not_count_again():
    ticking = Ticking(SKIPS)
    ticking.tick(60)
    ticking.end_last_task()
    assert ticking.notes() == []
    for _ in range(3):  # One tick runs, and two are skipped.
        ticking.tick()
        assert ticking.notes() == []


def test_note_does_not_return_when_the_finished_task_is_evicted():
    ticking = Ticking(structs.replace(SKIPS, every_ms=86_400_000))
    ticking.tick()
    ran_at_ms, task_id = ticking.replica.wall_ms, ticking.entry.last_task
    ticking.tick(5)
    ticking.end_last_task()
    run = ScheduleRun(task_id, "q", ran_at_ms, ShownState.CANCELLED, ticking.replica.wall_ms, "")
    ticking.replica.wall_ms += 7_200_000
    for _ in range(limits.RETRY_MEMORY_MS // 100 + 1):
        ticking.replica.apply([], lease_advance_ms=100)
    assert ticking.machine.record_of(task_id) is None
    assert ticking.notes() == ticking.notes([run]) == []


@pytest.mark.parametrize("overlap", [Overlap.ALLOW, Overlap.REPLACE])
def test_ticks_that_were_missed_in_an_outage_cause_no_note(overlap):
    ticking = Ticking(structs.replace(SKIPS, overlap=overlap))
    ticking.tick(5)
    ticking.tick(late_ms=3_600_000)
    assert ticking.entry.skipped == 60 and ticking.notes() == []


def test_ticks_of_a_pause_do_not_count():
    ticking = Ticking(SKIPS)
    ticking.tick()
    ticking.set(structs.replace(SKIPS, paused=True))
    ticking.replica.wall_ms += 3_600_000
    ticking.set(SKIPS)
    ticking.tick()
    assert ticking.notes() == []


def test_paused_schedule_has_no_note():
    ticking = Ticking(SKIPS)
    ticking.tick(60)
    ticking.set(structs.replace(SKIPS, paused=True))
    assert ticking.notes() == []


@pytest.mark.parametrize("has_run", [False, True])
def test_rejected_ticks_cause_a_note_without_a_task(has_run):
    ticking = Ticking(UNIQUE)
    if has_run:
        ticking.tick()
        ticking.end_last_task()
    ticking.take_unique_key()
    ticking.tick(2)
    assert ticking.notes() == []
    ticking.tick()
    (note,) = ticking.notes()
    assert note.task_id is None and "raftq schedule show settle" in note.advice


def test_key_that_is_meant_to_outlast_its_task_causes_no_note():
    options = TaskOptions(unique_key="k", unique_ms=3_600_000)
    ticking = Ticking(structs.replace(UNIQUE, options=options))
    ticking.tick()
    ticking.end_last_task()
    ticking.tick(30)
    assert ticking.entry.skipped == 30 and ticking.notes() == []
