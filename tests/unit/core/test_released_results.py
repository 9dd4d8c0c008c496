"""Conditional writes and counters treat a result that left early as if it were in memory."""

import pytest
from tests.support.state_machine.reloading import Cluster

from raftq.protocol import limits
from raftq.protocol.commands import SetTimeBack, StepTime
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue

LOCK = SetValue("k", 0, b"9", if_absent=True)
ADD = AddToValue("k", 1, 0)


def with_result(value=b"40", ttl_ms=5_000, is_released=True):
    cluster = Cluster()
    cluster.index = 1
    cluster.one(SetResult("k", ttl_ms, value))
    if is_released:
        cluster.one(ReleaseResults(0, 1))
        assert not cluster.machine.values.by_key
    return cluster


@pytest.mark.parametrize("value", [b"40", b"-0", b"", b"forty", b"-" + b"9" * 16, b"1" * 17])
@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([LOCK, SetResult("k", 0, b"", True), ADD, ADD], id="writes"),
        pytest.param([SetValue("other", 0, b"", True), AddToValue("new", 1, 0)], id="other keys"),
        pytest.param([DeleteValues(["k"]), ADD], id="deletion"),
        pytest.param([AddToValue("k", 1, 0, 100), 4_999, LOCK, 1, LOCK], id="out of bounds"),
        pytest.param([SetValue("k", 1, b"1"), 2_000, LOCK], id="replacement that expires"),
    ],
)
def test_a_release_changes_no_response(value, steps):
    kept, released = with_result(value, is_released=False), with_result(value)
    for step in steps:
        if isinstance(step, int):
            kept.pass_wall_ms(step)
            released.pass_wall_ms(step)
        else:
            assert released.one(step) == kept.one(step)


def test_a_released_result_is_counted_until_its_two_minutes_end():
    cluster = with_result(ttl_ms=0)
    cluster.pass_wall_ms(limits.RESULT_VALUE_MS_IN_MEMORY - 1)
    assert cluster.machine.held_bytes and not cluster.one(LOCK).is_changed
    cluster.pass_wall_ms(1)
    assert not cluster.machine.held_bytes and cluster.one(LOCK).is_changed


@pytest.mark.parametrize(("command", "days"), [(StepTime, 1), (SetTimeBack, -1)])
def test_a_step_of_the_clock_keeps_the_remaining_time(command, days):
    cluster = with_result()
    to_ms = cluster.wall_at_ms + days * limits.DAY_MS
    cluster.one(command(to_ms))
    cluster.wall_at_ms = to_ms + 4_999
    assert not cluster.one(LOCK).is_changed
    cluster.wall_at_ms += 1
    assert cluster.one(LOCK).is_changed
