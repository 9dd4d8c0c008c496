"""A task for another kind of worker is requeued with a delay that grows and varies."""

from types import SimpleNamespace

import pytest

from raftq.client.consuming import foreign


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(foreign, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def test_the_delay_starts_at_zero_and_grows_to_a_limit(clock):
    passed_on = foreign.PassedOn()
    assert passed_on.delay_seconds(b"a") == 0
    clock.now += 4
    assert 1 <= passed_on.delay_seconds(b"a") <= 2
    assert passed_on.delay_seconds(b"b") == 0
    clock.now += 3_600
    assert 5 <= passed_on.delay_seconds(b"a") <= 10


def test_tasks_that_are_requeued_together_do_not_stay_in_step(clock):
    passed_on, ids = foreign.PassedOn(), [bytes([each]) for each in range(10)]
    for each in ids:
        passed_on.delay_seconds(each)
    clock.now += 3_600
    assert len({passed_on.delay_seconds(each) for each in ids}) > 1
