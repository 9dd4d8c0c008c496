"""The cost of work on one queue, the eviction of deleted queues, and the limits on both."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machine.machines import START_AT_MS, Driver, task_id

from raftq.core.machine import Machine
from raftq.core.tasks.packed_rows import QUEUE_BITS
from raftq.core.tasks.queue_index import QueueIndex
from raftq.core.tasks.task_store import TaskStore
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Confirm,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    FireSchedule,
    SetQueue,
    SetSchedule,
    Sweep,
)
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import NewTask, QueueChanges, Rate, Schedule, TaskFilter, TaskOptions
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.wire.entries import encode_entry


def new(number, **options):
    return NewTask(task_id(number), b"", options=TaskOptions(**options) if options else None)


def stored_queues(driver):
    """Return the queues that count towards the limit, including deleted ones."""
    return set(driver.machine.queue_counts([]))


@given(st.lists(st.tuples(st.integers(65_520, 65_550), st.integers(1, 9))), st.integers(1, 40))
def test_the_index_behaves_like_a_sorted_set_across_segments(runs, count_max):
    index, expected = QueueIndex(), set()
    for first, count in runs:
        run = set(range(first, first + count))
        if run <= expected:
            index.remove("q", first, count)
            expected -= run
        elif not run & expected:
            index.add("q", first, count)
            expected |= run
        above = sorted(each for each in expected if first < each <= 65_545)
        assert index.after("q", first, 65_545, count_max) == above[:count_max]
        assert list(index.before("q", first)) == sorted(x for x in expected if x < first)[::-1]
        assert (index.count("q"), "q" in index) == (len(expected), bool(expected))


@pytest.fixture
def visited(monkeypatch):
    """The sequences of the tasks that searches visit."""
    sequences, get = [], TaskStore.get_if_kept
    monkeypatch.setattr(
        TaskStore, "get_if_kept", lambda store, at: sequences.append(at) or get(store, at)
    )
    return sequences


@pytest.mark.parametrize("action", SweepAction)
@pytest.mark.parametrize("is_reloaded", [False, True])
def test_work_on_one_queue_visits_only_its_tasks(visited, action, is_reloaded):
    driver = Driver()
    driver.enqueue(*range(100, 400), queue="backlog")
    driver.enqueue(1, 2, 3, attempts_max=1)
    driver.enqueue(4, delay_ms=1_000)
    driver.enqueue(*range(400, 500), queue="backlog")
    driver.request("busy", 50, ("backlog",))
    driver.fail(driver.lease(2)[0].token)
    if is_reloaded:
        driver.machine = Machine.load(driver.machine.dump())
    visited.clear()
    own = TaskFilter(queue="q")
    assert len(driver.machine.tasks_page(own, 0, 10).tasks) == 4
    assert len(driver.machine.newest_tasks_page(own, 0, 10).tasks) == 4
    swept = driver.one(Sweep(action, own, to_queue="elsewhere"))
    assert swept.tasks == {"cancel": 4, "move": 3}.get(action, 1) and swept.next_after is None
    assert set(visited) == {301, 302, 303, 304}


def test_a_bulk_action_of_version_5_still_pages_through_all_queues(monkeypatch):
    monkeypatch.setattr(limits, "TASKS_LOOKED_AT_MAX", 2)
    commands = [Enqueue("backlog", [new(1), new(2)]), Enqueue("q", [new(3)])]
    commands.append(Sweep(SweepAction.CANCEL, TaskFilter(queue="q")))
    swept = Machine().apply(encode_entry(5, 0, 1, commands), 1).replies[-1]
    assert (swept.tasks, swept.next_after) == (0, 2)


def test_deleted_queues_free_their_places_without_further_deletions(monkeypatch):
    monkeypatch.setattr(limits, "QUEUES_MAX", 2)
    driver = Driver()
    driver.apply(Enqueue("a", [new(1)]), Enqueue("b", [new(2)]))
    driver.apply(Cancel([task_id(1), task_id(2)]), DeleteQueue("a"), DeleteQueue("b"))
    assert "the limit is 2" in driver.one(Enqueue("c", [new(3)])).message
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert driver.machine.queue_of_task(task_id(1)) == "a", "a tombstone still needs the name"
    driver.machine = Machine.load(driver.machine.dump())
    driver.forget()
    assert driver.enqueue(3, queue="c").tasks[0].created
    assert stored_queues(driver) == {"c"}


def test_a_deleted_queue_stays_while_a_task_can_return_to_it():
    driver = Driver()
    driver.one(Enqueue("first", [new(1, confirm_within_ms=1_000, check_queue="check")]))
    driver.one(Sweep(SweepAction.MOVE, TaskFilter(), to_queue="home"))
    driver.apply(DeleteQueue("first"), DeleteQueue("check"))
    driver.pass_wall_ms(1_000)
    driver.one(DeleteQueue("home"))
    driver.apply()
    assert stored_queues(driver) == {"first", "home", "check"}
    driver.apply(Confirm([task_id(1)]), Cancel([task_id(1)]))
    driver.apply(DeleteQueue("home"), DeleteQueue("check"))
    driver.forget()
    assert not stored_queues(driver)


def test_the_rate_timer_of_an_evicted_queue_does_not_fire():
    driver = Driver()
    driver.one(SetQueue("q", QueueChanges(rate=Rate(1, limits.DAY_MS, 1))))
    driver.enqueue(1, 2)
    driver.ack(driver.lease()[0].token)
    driver.apply(Cancel([task_id(2)]), DeleteQueue("q"))
    driver.forget()
    assert not stored_queues(driver) and driver.machine.next_wall_due_at_ms() is None
    driver.pass_wall_ms(limits.DAY_MS)


@pytest.mark.parametrize("version", [4, 5])
def test_an_upgrade_evicts_queues_that_older_entries_deleted(version):
    machine = Machine()
    commands = [SetQueue("gone", QueueChanges()), Enqueue("q", [new(1)]), DeleteQueue("gone")]
    machine.apply(encode_entry(version, 0, START_AT_MS, commands), 1)
    machine.apply(encode_entry(version, 0, START_AT_MS, []), 2)
    assert "gone" in machine.queue_counts([])
    reloaded = Driver(Machine.load(machine.dump()))
    upgraded = Driver(machine)
    assert stored_queues(upgraded) == {"q"} and upgraded.hashes() == reloaded.hashes()
    assert Machine.load(machine.dump()).content_hash() == machine.content_hash()


def test_the_limit_on_queues_harms_no_accepted_work(monkeypatch):
    monkeypatch.setattr(limits, "QUEUES_MAX", 2)
    driver, tick_at_ms = Driver(), START_AT_MS + 1_000
    driver.index = 1
    driver.apply(Bind("q", "t"), SetQueue("spare", QueueChanges()))
    driver.one(SetSchedule("s", Schedule("planned", b"", every_ms=1_000), tick_at_ms))
    for command in (
        Enqueue("new", [new(9)]),
        Bind("new", "t"),
        SetQueue("new", QueueChanges()),
        Sweep(SweepAction.MOVE, TaskFilter(), to_queue="new"),
    ):
        assert "the limit is 2" in driver.one(command).message
    driver.enqueue(1)
    assert len(driver.one(Publish("t", new(2))).tasks) == 1
    follow_ups = [EnqueuePart("next", [new(3)])]
    driver.one(Ack([AckItem(driver.lease()[0].token, None, follow_ups)]))
    driver.one(FireSchedule("s", 1, tick_at_ms, tick_at_ms + 1_000, task=new(4)))
    assert [driver.state(each) for each in (1, 3, 4)] == ["done", "ready", "ready"]


def test_reserved_queues_fit_into_a_packed_row():
    assert limits.QUEUES_MAX + limits.QUEUES_RESERVED <= 2**QUEUE_BITS


def test_the_limit_on_bindings_rejects_only_new_bindings_until_one_is_removed(monkeypatch):
    monkeypatch.setattr(limits, "BINDINGS_MAX", 2)
    driver = Driver()
    driver.apply(Bind("a", "t"), Bind("b", "t"))
    assert "raftq topic unbind" in driver.one(Bind("c", "t")).message
    assert stored_queues(driver) == {"a", "b"}
    assert driver.one(Bind("a", "t", priority=1)).is_changed
    assert len(driver.one(Publish("t", new(1))).tasks) == 2
    driver.one(Unbind("a", "t"))
    assert driver.one(Bind("c", "u")).is_changed
    driver.one(DeleteQueue("c"))
    assert driver.one(Bind("d", "t")).is_changed
