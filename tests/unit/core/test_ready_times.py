"""The wait for a batch, ageing and a queue's age all count from when a task became ready."""

import pytest
from tests.support.state_machine.machines import Driver, task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Confirm,
    Enqueue,
    Fail,
    FailItem,
    Requeue,
    RequeueItem,
    SetTimeBack,
    StepTime,
    Sweep,
)
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask, TaskFilter, TaskOptions

MINUTE_MS = 60_000


def after_a_parent(cluster):
    cluster.add(1, "parents"), cluster.add(2, after=[1])
    return Ack([AckItem(cluster.take("parents").token)])


def after_an_order_key(cluster):
    cluster.add(1, order_key="k"), cluster.add(2, order_key="k")
    return Ack([AckItem(cluster.take().token)])


def after_a_confirmation(cluster):
    cluster.add(1, confirm_within_ms=10 * MINUTE_MS)
    return Confirm([task_id(1)])


def after_a_failure(cluster):
    cluster.enqueue(1)
    return Fail([FailItem(cluster.take().token, "outage", delay_ms=0)])


def after_a_death(cluster):
    cluster.enqueue(1)
    cluster.kill()
    return RetryTask(task_id(1))


def waited_ms(cluster):
    machine = cluster.machine
    at_ms = machine.oldest_due_at_ms("q")
    assert machine.batch_due_at_ms("q", 10, 200) == at_ms + 200
    assert machine.queue("q").oldest_ready_at_ms == at_ms
    return machine.wall_now_ms - at_ms


@pytest.mark.parametrize(
    "prepare",
    [after_a_parent, after_an_order_key, after_a_confirmation, after_a_failure, after_a_death],
)
def test_the_wait_starts_when_a_task_becomes_ready(prepare):
    cluster = Cluster()
    unblock = prepare(cluster)
    cluster.pass_wall_ms(MINUTE_MS)
    cluster.one(unblock)
    cluster.pass_wall_ms(7)
    assert waited_ms(cluster) == 7


@pytest.fixture
def cluster():
    """A cluster with a task that has been ready for a minute, and was blocked for another."""
    cluster = Cluster()
    unblock = after_a_parent(cluster)
    cluster.pass_wall_ms(MINUTE_MS)
    cluster.one(unblock)
    cluster.pass_wall_ms(MINUTE_MS)
    return cluster


def test_a_requeue_restarts_the_wait_only_if_it_has_a_delay(cluster):
    cluster.one(Requeue([RequeueItem(cluster.take().token)]))
    assert waited_ms(cluster) == MINUTE_MS
    cluster.one(Requeue([RequeueItem(cluster.take().token, 100)]))
    cluster.pass_wall_ms(107)
    assert waited_ms(cluster) == 7


def test_steps_of_the_clock_keep_the_wait(cluster):
    cluster.one(StepTime(cluster.wall_at_ms + 60 * MINUTE_MS))
    assert waited_ms(cluster) == MINUTE_MS
    cluster.one(SetTimeBack(cluster.wall_at_ms))
    assert waited_ms(cluster) == MINUTE_MS


def test_a_task_does_not_age_while_it_is_blocked(cluster):
    cluster.pass_wall_ms(1)
    cluster.add(3, priority=3)
    assert cluster.take().task_id == task_id(3)


def test_a_new_fair_key_does_not_restart_the_wait_of_a_batch():
    cluster = Cluster()
    due_ms = cluster.wall_at_ms + 200
    cluster.add(1, fair_key="b")
    cluster.pass_wall_ms(150)
    cluster.add(2, fair_key="a")
    assert cluster.machine.batch_due_at_ms("q", 10, 200) == due_ms


def test_the_wait_of_a_batch_is_the_same_after_a_snapshot():
    """A task that was moved back is an object here, and a packed row after the load."""
    driver = Driver()
    driver.enqueue(1)
    driver.one(Sweep(SweepAction.MOVE, TaskFilter(queue="q"), to_queue="aside"))
    driver.pass_wall_ms(100)
    driver.enqueue(2)
    driver.one(Sweep(SweepAction.MOVE, TaskFilter(queue="aside"), to_queue="q"))
    driver.one(Enqueue("other", [NewTask(task_id(3), b"", options=TaskOptions(debounce_key="k"))]))
    loaded = Machine.load(driver.machine.dump())
    assert loaded.batch_due_at_ms("q", 10, 200) == driver.machine.batch_due_at_ms("q", 10, 200)
