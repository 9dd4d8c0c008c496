"""Clocks were two days behind, and wall time steps forward to them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.machines import START_AT_MS, Driver, task_id
from tests.support.state_machine.play import Play

from raftq.core.machine import Machine
from raftq.core.state.fixed_starts import FixedStarts
from raftq.protocol.commands import (
    Edit,
    Enqueue,
    Fail,
    FailItem,
    SetLimit,
    SetQueue,
    SetTimeBack,
    StepTime,
)
from raftq.protocol.limits import HOUR_MS, RESULT_RETENTION_MS
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskOptions
from raftq.protocol.values import SetValue

STEP_MS = 48 * HOUR_MS


def reload(driver):
    driver.machine = Machine.load(driver.machine.dump())


def step(driver):
    reload(driver)
    driver.machine.queue_list()
    assert driver.one(StepTime(driver.wall_at_ms + STEP_MS)).is_changed
    driver.wall_at_ms += STEP_MS
    assert driver.machine.wall_now_ms == driver.wall_at_ms


def enqueue(driver, number, at_ms=0, **options):
    chosen = TaskOptions(**options) if options else None
    task = NewTask(task_id(number), b"", not_before_at_ms=at_ms, options=chosen)
    return driver.one(Enqueue("q", [task]))


def changes_after(driver, wait_ms, number, state):
    driver.pass_wall_ms(wait_ms - 1)
    assert driver.state(number) != state
    driver.pass_wall_ms(1)
    assert driver.state(number) == state


def test_delays_and_backoffs_keep_what_is_left_of_them():
    driver = Driver()
    enqueue(driver, 1, START_AT_MS + 1)
    driver.enqueue(2)
    driver.enqueue(3, delay_ms=HOUR_MS)
    driver.pass_wall_ms(1_000)
    requeued, failed = driver.lease(2)
    driver.one(Fail([FailItem(failed.token, "no", 1_000)]))
    driver.requeue(requeued.token, 2_000)
    step(driver)
    changes_after(driver, 1_000, 1, "ready")
    changes_after(driver, 1_000, 2, "ready")
    changes_after(driver, HOUR_MS - 3_000, 3, "ready")


@pytest.mark.parametrize("options", [{}, {"order_key": "k"}])
def test_a_task_with_a_timestamp_starts_at_it(options):
    driver = Driver()
    enqueue(driver, 1, START_AT_MS + HOUR_MS, **options)
    enqueue(driver, 2, START_AT_MS + STEP_MS + HOUR_MS, limit_key="k")
    step(driver)
    driver.apply()
    assert driver.state(1) == "ready"
    changes_after(driver, HOUR_MS, 2, "ready")


def test_an_edit_decides_whether_a_start_is_a_timestamp():
    driver = Driver()
    driver.enqueue(1, delay_ms=1_000)
    enqueue(driver, 2, START_AT_MS + 1_000)
    driver.one(Edit(task_id(1), not_before_at_ms=START_AT_MS + STEP_MS + 1_000))
    driver.one(Edit(task_id(2), delay_ms=2_000))
    step(driver)
    changes_after(driver, 1_000, 1, "ready")
    changes_after(driver, 1_000, 2, "ready")


@pytest.mark.parametrize(
    "options",
    [
        {"expires_after_ms": 5_000},
        {"confirm_within_ms": 5_000},
        {"expires_at_ms": START_AT_MS + STEP_MS + 5_000},
        {"expires_at_ms": START_AT_MS + STEP_MS + 5_000, "expires_after_ms": 9_000},
    ],
)
def test_a_task_expires_when_it_was_meant_to(options):
    driver = Driver()
    enqueue(driver, 1, **options)
    step(driver)
    changes_after(driver, 5_000, 1, "expired")


def test_results_and_unique_keys_last_as_long_as_they_were_meant_to():
    driver = Driver()
    enqueue(driver, 1, unique_key="k", unique_ms=1_000, result_ttl_ms=HOUR_MS // 2)
    driver.ack(driver.lease()[0].token)
    driver.run(2)
    step(driver)
    driver.pass_wall_ms(999)
    enqueue(driver, 3, unique_key="k")
    assert driver.state(3) is None
    driver.pass_wall_ms(1)
    assert enqueue(driver, 3, unique_key="k").tasks[0].created
    changes_after(driver, HOUR_MS // 2 - 1_000, 1, None)
    changes_after(driver, RESULT_RETENTION_MS - HOUR_MS // 2, 2, None)


def test_each_value_keeps_its_ttl():
    driver = Driver()
    driver.apply(SetValue("short", 1_000, b"1"), SetValue("long", STEP_MS + 1_000, b"1"))
    step(driver)
    ends = [each.ends_at_ms - driver.wall_at_ms for each in driver.machine.values.rows()]
    assert ends == [1_000, STEP_MS + 1_000]


RATE = Rate(1, 1_000, 1)


@pytest.mark.parametrize(
    "limit", [SetQueue("q", QueueChanges(rate=RATE)), SetLimit("k", KeyLimit(rate=RATE))]
)
def test_a_step_refills_no_rate(limit):
    driver = Driver()
    driver.one(limit)
    for number in (1, 2):
        enqueue(driver, number, limit_key="k")
    assert driver.lease_numbers(2) == [1]
    step(driver)
    assert driver.lease_numbers() == []
    assert driver.machine.next_wall_due_at_ms() == driver.wall_at_ms + 1_000
    driver.pass_wall_ms(1_000)
    assert driver.lease_numbers() == [2]


def test_a_wrong_step_that_is_set_back_starts_nothing_early():
    driver = Driver()
    driver.enqueue(1, delay_ms=HOUR_MS)
    enqueue(driver, 2, START_AT_MS + 2 * STEP_MS)
    step(driver)
    driver.one(SetTimeBack(START_AT_MS))
    driver.wall_at_ms = START_AT_MS
    changes_after(driver, HOUR_MS, 1, "ready")
    changes_after(driver, 2 * STEP_MS - HOUR_MS, 2, "ready")


def test_an_expected_step_moves_nothing_and_survives_a_snapshot():
    driver = Driver()
    driver.one(StepTime(START_AT_MS, STEP_MS))
    reload(driver)
    assert (driver.machine.wall_now_ms, driver.machine.expected_step_ms) == (START_AT_MS, STEP_MS)


def test_timestamps_of_tasks_that_no_longer_wait_are_dropped():
    starts = FixedStarts()
    for sequence in range(1, 100_000, 100):
        starts.add(sequence, lambda earlier: earlier == 101)
    assert 101 in starts and 102 not in starts
    assert len(list(starts.rows())) <= 3


@settings(deadline=None, max_examples=examples(30))
@given(st.lists(st.one_of(*some.KINDS.values()), min_size=10, max_size=25))
def test_any_state_stays_valid_and_loads_after_a_step(commands):
    machine = Machine()
    play = Play(machine)
    for command in commands:
        play.apply_drawn([command], lease_ms=0, wall_ms=100)
    driver = Driver(machine)
    assert driver.one(StepTime(driver.wall_at_ms + STEP_MS)).is_changed
    assert Machine.load(machine.dump()).content_hash() == machine.content_hash()
