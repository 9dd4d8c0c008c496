"""Whether `unique_ms` skips a tick does not depend on how late the previous tick was."""

import pytest
from tests.support.state_machine.machines import START_AT_MS, task_id
from tests.support.state_machine.play import Play

from raftq.protocol.commands import Enqueue, FireSchedule, SetSchedule
from raftq.protocol.fields import Overlap
from raftq.protocol.options import NewTask, Schedule, TaskOptions


def new(number, unique_ms=0):
    return NewTask(task_id(number), b"", options=TaskOptions(unique_key="k", unique_ms=unique_ms))


def ticks_that_run(play, unique_ms, lateness_ms):
    schedule = Schedule("a", b"", every_ms=1_000, overlap=Overlap.ALLOW)
    revision = play.one(SetSchedule("s", schedule, START_AT_MS + 1_000)).index
    for number, late_ms in enumerate(lateness_ms, 1):
        at_ms = START_AT_MS + number * 1_000
        play.wall_at_ms = at_ms + late_ms
        play.apply(FireSchedule("s", revision, at_ms, at_ms + 1_000, task=new(number, unique_ms)))
    return [number for number in (1, 2, 3) if play.machine.task(task_id(number))]


@pytest.mark.parametrize(
    ("version", "unique_ms", "lateness_ms", "expected"),
    [
        (12, 1_000, [9, 5, 0], [1, 2, 3]),
        (12, 1_000, [2_000, 1_000, 0], [1, 2, 3]),
        (12, 900, [500, 0, 0], [1, 2, 3]),
        (12, 2_000, [9, 5, 0], [1, 3]),
        (12, 0, [9, 5, 0], [1]),
        (11, 1_000, [9, 5, 0], [1, 3]),
    ],
)
def test_lateness_skips_no_tick(version, unique_ms, lateness_ms, expected):
    assert ticks_that_run(Play(version=version), unique_ms, lateness_ms) == expected


def test_late_tick_still_holds_its_key_against_other_calls():
    play = Play()
    ticks_that_run(play, 100, [500])
    assert play.apply(Enqueue("a", [new(9)]), wall_ms=99)[0].code == "key_taken"
