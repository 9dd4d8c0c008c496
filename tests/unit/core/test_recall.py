"""Tasks that a leader brings back from the history."""

import pytest
from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    DeleteQueue,
    Enqueue,
    RecalledTask,
    RecallTasks,
    StepTime,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.history import Erase
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import ACKED, Done

PARENT = task_id(1)
CHILD = Enqueue("children", [NewTask(task_id(2), b"", options=TaskOptions(depends_on=[PARENT]))])


def evicted(*, has_tombstone=True):
    """Return a driver whose only task has left memory, and that task's last status."""
    driver = Driver()
    driver.run(1, result=b"result")
    status = driver.machine.task(PARENT)
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    if not has_tombstone:
        driver.forget()
    assert driver.machine.task(PARENT) is None
    return driver, status


def recall(driver, status):
    applied = driver.apply(RecallTasks(evicted=[RecalledTask.of(status)]))
    assert not (applied.events or applied.outcomes)
    loaded = Machine.load(driver.machine.dump())
    loaded.check_invariants()
    assert loaded.content_hash() == driver.machine.content_hash()


@pytest.mark.parametrize("has_tombstone", [True, False])
def test_a_recalled_task_is_the_same_and_leaves_again(has_tombstone):
    driver, status = evicted(has_tombstone=has_tombstone)
    counts = driver.machine.queue("q")
    recall(driver, status)
    assert (driver.machine.task(PARENT), driver.machine.queue("q")) == (status, counts)
    assert not driver.enqueue(1).tasks[0].created
    assert driver.machine.has_evicted
    driver.pass_wall_ms(limits.RECALL_MS)
    assert driver.machine.task(PARENT) is None


def test_a_retried_ack_is_still_answered_after_a_recall():
    driver, status = evicted()
    recall(driver, status)
    assert driver.one(Ack([AckItem(status.token)])).items == [ACKED]


def test_a_child_keeps_its_recalled_parent():
    driver, status = evicted()
    recall(driver, status)
    assert driver.one(CHILD).tasks[0].state is TaskState.READY
    driver.forget()
    assert driver.machine.task(PARENT).result == b"result"
    driver.one(Cancel([task_id(2)]))
    driver.forget()
    assert driver.machine.task(PARENT) is None


def test_a_task_of_a_deleted_queue_comes_back_without_its_queue():
    driver, status = evicted(has_tombstone=False)
    driver.one(DeleteQueue("q"))
    driver.apply()
    recall(driver, status)
    assert driver.machine.task(PARENT) == status and driver.machine.queues() == []


def test_a_hold_outlasts_the_size_limit_and_a_step_of_the_clock(monkeypatch):
    driver = Driver()
    driver.run(1, result=b"result")
    driver.one(RecallTasks([PARENT, task_id(9)]))
    monkeypatch.setattr(limits, "RESULT_BYTES_KEPT_MAX", 1)
    driver.wall_at_ms = driver.machine.wall_now_ms
    driver.one(StepTime(driver.wall_at_ms + limits.DAY_MS))
    driver.pass_wall_ms(limits.DAY_MS)
    assert driver.machine.task(PARENT) is not None
    driver.pass_wall_ms(limits.RECALL_MS)
    assert driver.machine.task(PARENT) is None


def test_a_recalled_task_can_be_erased():
    driver, status = evicted()
    recall(driver, status)
    assert driver.one(Erase(PARENT)) == Done(True, driver.index)
    assert driver.machine.task(PARENT) is None
    driver.pass_wall_ms(limits.RECALL_MS)
