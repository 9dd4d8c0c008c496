"""Wall time was a day ahead and is set back."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.machines import START_AT_MS, Driver, task_id
from tests.support.state_machine.play import Play

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    Enqueue,
    Fail,
    FailItem,
    SetLimit,
    SetQueue,
    SetSchedule,
    SetTimeBack,
)
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.limits import DELAY_MS_MAX, HOUR_MS, MINUTE_MS
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, Schedule, TaskOptions
from raftq.protocol.values import DeleteValues, SetValue
from raftq.server.schedules.firing import fire_commands, time_back_command
from raftq.server.schedules.ticks import first_tick

DAY_MS = 24 * HOUR_MS


def set_back(driver):
    driver.index += 1
    assert driver.one(time_back_command(driver.machine, driver.wall_at_ms - DAY_MS)).is_changed
    driver.wall_at_ms -= DAY_MS
    assert driver.machine.wall_now_ms == driver.wall_at_ms


def ahead():
    driver = Driver()
    driver.pass_wall_ms(DAY_MS)
    return driver


def enqueue(driver, number, **options):
    return driver.one(Enqueue("q", [NewTask(task_id(number), b"", options=TaskOptions(**options))]))


def changes_after(driver, wait_ms, number, state):
    driver.pass_wall_ms(wait_ms - 1)
    assert driver.state(number) != state
    driver.pass_wall_ms(1)
    assert driver.state(number) == state


def test_older_task_keeps_its_timestamp_and_newer_task_its_delay():
    driver = Driver()
    driver.enqueue(1, delay_ms=2 * DAY_MS)
    driver.pass_wall_ms(DAY_MS)
    driver.enqueue(2, delay_ms=HOUR_MS)
    set_back(driver)
    changes_after(driver, HOUR_MS, 2, "ready")
    changes_after(driver, 2 * DAY_MS - HOUR_MS, 1, "ready")


def test_backoffs_of_older_tasks_do_not_grow_and_leases_stay_valid():
    driver = Driver()
    driver.enqueue(1, 2, 3, delay_ms=HOUR_MS)
    driver.pass_wall_ms(DAY_MS)
    failed, requeued, held = driver.lease(3)
    driver.one(Fail([FailItem(failed.token, "no", 1_000)]))
    driver.requeue(requeued.token, 2_000)
    set_back(driver)
    assert driver.requeue(held.token).state == "ready"
    changes_after(driver, 1_000, 1, "ready")
    changes_after(driver, 1_000, 2, "ready")


@pytest.mark.parametrize(
    ("options", "left_ms"),
    [
        ({"expires_after_ms": 5_000}, 5_000),
        ({"confirm_within_ms": 5_000}, 5_000),
        ({"expires_at_ms": START_AT_MS + 2 * DAY_MS}, 2 * DAY_MS),
    ],
)
def test_a_task_expires_when_it_was_meant_to(options, left_ms):
    driver = ahead()
    enqueue(driver, 1, **options)
    set_back(driver)
    changes_after(driver, left_ms, 1, "expired")


def test_results_and_unique_keys_last_as_long_as_they_were_meant_to():
    driver = ahead()
    enqueue(driver, 1, unique_key="k", unique_ms=HOUR_MS, result_ttl_ms=2 * HOUR_MS)
    driver.ack(driver.lease()[0].token)
    driver.run(2)
    set_back(driver)
    enqueue(driver, 3, unique_key="k")
    assert driver.state(3) is None
    changes_after(driver, HOUR_MS, 2, None)
    assert enqueue(driver, 3, unique_key="k").tasks[0].created
    changes_after(driver, HOUR_MS, 1, None)


RATE = Rate(1, 1_000, 1)


@pytest.mark.parametrize(
    "limit", [SetQueue("q", QueueChanges(rate=RATE)), SetLimit("k", KeyLimit(rate=RATE))]
)
def test_rate_limits_continue(limit):
    driver = ahead()
    driver.one(limit)
    for number in (1, 2):
        enqueue(driver, number, limit_key="k")
    assert driver.lease_numbers(2) == [1]
    set_back(driver)
    assert driver.machine.next_wall_due_at_ms() == START_AT_MS + 1_000
    assert driver.lease_numbers() == []
    driver.pass_wall_ms(1_000)
    assert driver.lease_numbers() == [2]


@pytest.mark.parametrize(
    ("ticks", "put_off_ms"),
    [
        ({"cron": "0 3 * * *", "missed": MissedRuns.ONE}, DAY_MS),
        ({"cron": "0 3 * * *", "missed": MissedRuns.SKIP}, 0),
        ({"every_ms": MINUTE_MS}, 0),
    ],
)
def test_schedule_continues_with_its_next_tick_unless_that_fired_early(ticks, put_off_ms):
    driver = Driver()
    schedule = Schedule("q", b"", overlap=Overlap.ALLOW, **ticks)
    first_ms = first_tick(schedule, START_AT_MS)
    driver.one(SetSchedule("s", schedule, first_ms))
    driver.pass_wall_ms(DAY_MS)
    driver.apply(*fire_commands(driver.machine.schedules.get("s"), "c", driver.wall_at_ms))
    set_back(driver)
    assert driver.machine.schedules.next_at_ms() == first_ms + put_off_ms


_COMMANDS = st.lists(st.one_of(*some.KINDS.values()), min_size=10, max_size=25)


@settings(deadline=None, max_examples=examples(40))
@given(_COMMANDS, _COMMANDS, st.sampled_from([700, 5_000, DAY_MS]))
def test_no_task_changes_or_starts_sooner_and_replicas_agree(before, since, jump_ms):
    play = Play()
    play.apply_drawn(before)
    play.apply(wall_ms=jump_ms)
    for command in since:
        play.lease("a", "b")
        play.apply_drawn([command], wall_ms=100)
    play.wall_at_ms = play.machine.wall_now_ms  # A drawn command may have stepped it forward.
    play.apply()
    loaded = Play(Machine.load(play.machine.dump()), wall_at_ms=play.wall_at_ms, index=play.index)
    tasks = play.tasks()
    for each in (play, loaded):
        each.one(SetTimeBack(each.wall_at_ms - jump_ms))
        each.wall_at_ms -= jump_ms
        each.apply()
        each.machine.check_invariants()
    for old, new in zip(tasks, play.tasks(), strict=True):
        assert (old.id, old.state, old.token) == (new.id, new.state, new.token)
        assert new.not_before_at_ms >= old.not_before_at_ms - jump_ms
    loaded.machine = Machine.load(loaded.machine.dump())
    for each in (play, loaded):
        each.apply(wall_ms=2_000)
    assert list(play.machine.dump()) == list(loaded.machine.dump())


def test_time_is_set_back_while_an_emptied_second_of_values_is_still_listed():
    play = Play()
    play.apply(SetValue("kept", 1_000, b"1"), SetValue("deleted", 5_000, b"2"), wall_ms=DAY_MS)
    play.apply(DeleteValues(["deleted"]))
    play.apply(SetTimeBack(START_AT_MS))
    assert play.machine.values.next_ms() == START_AT_MS + 1_000


def test_a_start_at_the_longest_delay_survives_a_reset_and_a_snapshot():
    play = Play()
    start_ms = START_AT_MS + DAY_MS + DELAY_MS_MAX
    play.apply(Enqueue("q", [NewTask(task_id(1), b"", not_before_at_ms=start_ms)]), wall_ms=DAY_MS)
    play.apply(SetTimeBack(START_AT_MS))
    assert Machine.load(play.machine.dump()).task(task_id(1)).not_before_at_ms == start_ms
