"""Tasks have names, are found and counted by them, and listed newest first."""

import gc
import tracemalloc
from itertools import product

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machine.machines import LEASE_MS, Driver, task_id

from raftq.core.machine import Machine
from raftq.core.tasks.names import Names
from raftq.protocol import limits
from raftq.protocol.commands import Cancel, Enqueue, SetQueue, Sweep
from raftq.protocol.fields import SweepAction, TaskState
from raftq.protocol.options import NewTask, QueueChanges, TaskFilter, TaskOptions
from raftq.protocol.replies import NameStatus
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry


def call(name, **extras):
    return msgpack.packb([1, name, [43], {}, extras])


def names_of(machine):
    return [each.name for each in machine.tasks_page(TaskFilter(), 0, 100).tasks]


@pytest.mark.parametrize(
    ("payload", "given_name", "name", "is_call"),
    [
        (call("invoice"), None, "invoice", True),
        (call("größe" * 20), None, "größe" * 20, True),
        (call("invoice"), "other", "other", True),
        (call("invoice", serializer="json"), None, "invoice", False),
        (b"5", "resize", "resize", False),
        (b"5", None, None, False),
        (call("x" * 129), None, None, False),
        (call("\x1b[2J"), None, None, False),
        (call("invoice")[:8], None, None, False),
        (b"\x95\x01\xa1\xff\x90", None, None, False),
    ],
)
def test_a_task_keeps_its_name_to_the_end_and_through_snapshots(payload, given_name, name, is_call):
    driver = Driver()
    options = given_name and TaskOptions(name=given_name)
    driver.one(Enqueue("q", [NewTask(task_id(1), payload, options=options)]))
    for step in (lambda: None, driver.lease, lambda: driver.ack(1)):
        step()
        driver.machine = Machine.load(driver.machine.dump())
        status = driver.machine.task(task_id(1))
        assert (status.name, status.is_call) == (name, is_call)


@given(st.binary(max_size=12))
def test_no_payload_that_starts_like_a_call_is_rejected(rest):
    assert Driver().enqueue(1, payload=b"\x95\x01" + rest).tasks[0].created


def test_attempts_failures_and_times_are_counted_by_name():
    driver = Driver()
    driver.enqueue(1, 2, payload=call("invoice"), attempts_max=1)
    driver.pass_wall_ms(100)
    first, _ = driver.lease(2)
    driver.pass_wall_ms(20)
    driver.ack(first.token)
    driver.pass_lease_ms(LEASE_MS)
    driver.pass_wall_ms(5)
    driver.fail(driver.lease()[0].token)
    assert driver.machine.names() == [NameStatus("invoice", 2, 1, 1, 3, 2, 205, 40)]
    assert driver.one(Sweep(SweepAction.REDRIVE, TaskFilter(name="other"))).tasks == 0
    assert driver.one(Sweep(SweepAction.REDRIVE, TaskFilter(name="invoice"))).tasks == 1
    assert driver.machine.names()[0].dead == 0


def test_events_include_the_name_of_each_task():
    tasks = [NewTask(task_id(n), call(f"f{n}"), delay_ms=int(n == 2)) for n in (1, 2, 3, 4)]
    events = Driver().apply(Enqueue("q", tasks)).events
    assert [[each.name for each in event.labels] for event in events] == [
        ["f1"],
        ["f2"],
        ["f3", "f4"],
    ]


def test_idle_names_are_evicted_identically_after_a_snapshot(monkeypatch):
    monkeypatch.setattr(limits, "TASK_NAMES_MAX", 2)
    hashes = []
    for restarts in (False, True):
        driver = Driver()
        for number, name in enumerate("abcd", 1):
            if name == "d":
                driver.one(Cancel([task_id(1)]))
            driver.enqueue(number, payload=call(name))
            if restarts:
                driver.machine = Machine.load(driver.machine.dump())
        assert names_of(driver.machine) == ["a", "b", "c", "d"]
        assert [each.name for each in driver.machine.names()] == ["b", "d"]
        hashes.append(driver.hashes())
    assert hashes[0] == hashes[1]


def test_names_start_with_their_entry_version_and_stored_responses_survive_the_upgrade():
    machine, answers = Machine(), []
    for index, version in enumerate((3, 4), 1):
        commands = [
            SetQueue("q", QueueChanges(paused=True)),
            Enqueue("q", [NewTask(task_id(index), call("f"))]),
        ]
        raw = encode_entry(version, 0, 0, commands, [EntryIdempotencyKey(0, task_id(9), index - 1)])
        answers.append(machine.apply(raw, index).replies[0])
    assert names_of(machine) == [None, "f"]
    assert answers[0] == answers[1]


@pytest.mark.slow
def test_a_name_costs_a_waiting_task_less_than_five_bytes():
    def held_bytes(options):
        driver = Driver()
        driver.checks_invariants = False
        tasks = [NewTask(task_id(number), b"", options=options) for number in range(10_000)]
        tracemalloc.start()
        driver.one(Enqueue("q", tasks))
        gc.collect()
        size = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        return size

    assert held_bytes(TaskOptions(name="invoice")) - held_bytes(None) < 5 * 10_000


@pytest.mark.parametrize("states", [[], [TaskState.LEASED], [TaskState.READY]])
def test_pages_of_the_newest_are_the_list_backwards(monkeypatch, states):
    driver = Driver()
    driver.enqueue(*range(1, 2_101))
    driver.lease(900)
    monkeypatch.setattr(limits, "TASKS_LOOKED_AT_MAX", 450)
    listed, before = [], 0
    while before is not None:
        page = driver.machine.newest_tasks_page(TaskFilter(states=states), before, 400)
        listed += [each.sequence for each in page.tasks]
        before = page.next_after
    assert listed == [n for n in range(2_100, 0, -1) if not states or driver.state(n) in states]


def test_batch_of_calls_is_counted_like_individual_calls() -> None:
    calls = [
        b"\x94\x01\xa1f\x90\x80",
        b"\x94\x01\xa1f\x01",
        b"\x94\x01\xd9\x01f\x90",
        b"\x94\x01\xd9\x01f",
        b"\x94\x01\xa1g\x90",
        b"\x94\x01\xa1f\x90\xaaserializer",
        b"",
    ]
    tasks = [NewTask(bytes(16), each) for each in calls]
    tasks.append(NewTask(bytes(16), calls[0], options=TaskOptions(name="other")))
    for run in product(tasks, repeat=3):
        together, alone = Names(), Names()
        _, numbers = together.count_new(run, True)
        assert numbers == [alone.count_new([each], True)[1][0] for each in run]
        assert together.rows() == alone.rows()


@pytest.mark.parametrize("options", [None, TaskOptions(name="f"), TaskOptions(fair_key="k")])
def test_a_task_keeps_its_name_while_all_numbers_are_in_use(monkeypatch, options):
    monkeypatch.setattr(limits, "TASK_NAMES_MAX", 1)
    hashes = []
    for restarts in (False, True):
        driver = Driver()
        driver.enqueue(1, payload=call("busy"), queue="other")
        tasks = [NewTask(task_id(number), call("f"), options=options) for number in (2, 3)]
        driver.one(Enqueue("q", tasks))
        driver.one(Cancel([task_id(1)]))
        driver.enqueue(4, payload=call("f"), delay_ms=1_000)
        if restarts:
            driver.machine = Machine.load(driver.machine.dump())
        assert names_of(driver.machine) == ["busy", "f", "f", "f"]
        driver.pass_wall_ms(1_000)
        for lease in driver.lease(3):
            driver.ack(lease.token)
        driver.enqueue(5, payload=call("f"))
        assert [(each.name, each.enqueued) for each in driver.machine.names()] == [("f", 1)]
        hashes.append(driver.hashes())
    assert hashes[0] == hashes[1]


def test_entries_of_version_5_drop_a_name_that_gets_no_number(monkeypatch):
    monkeypatch.setattr(limits, "TASK_NAMES_MAX", 1)
    machine, tasks = Machine(), [NewTask(task_id(n), call(f"f{n}")) for n in (1, 2)]
    machine.apply(encode_entry(5, 0, 0, [Enqueue("q", tasks)]), 1)
    assert names_of(machine) == ["f1", None]
