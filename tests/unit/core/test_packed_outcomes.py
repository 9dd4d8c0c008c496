"""Packed outcomes: they save memory, and change no reply, query, dump or hash."""

import tracemalloc
from random import Random

import pytest
from tests.support.state_machine.machines import (
    LEASE_MS,
    START_AT_MS,
    Driver,
    effects_of,
    entry,
    task_id,
    use_entry_version,
)

from raftq.core.machine import Machine
from raftq.core.tasks import packed_outcomes
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Command,
    DeleteQueue,
    Enqueue,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    Lease,
    Requeue,
    RequeueItem,
    SetTimeBack,
    StepTime,
    Suspend,
    SuspendItem,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.history import Erase
from raftq.protocol.options import NewTask, TaskFilter, TaskOptions
from raftq.protocol.versions import ENTRY_VERSION

PAYLOADS = [b"\x95\x01\xa4send\x90\x80\x80", b"\x95\x01\xa4load\x90\x80\x80", b"x", b""]
RESULTS = [None, b"", b"one", b"another", bytes(packed_outcomes.PACKED_RESULT_BYTES_MAX + 1)]


def pack_in_blocks_of(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packed_outcomes, "OUTCOMES_PER_BLOCK", size)
    monkeypatch.setattr(packed_outcomes, "NEWEST_AS_OBJECTS", 0)


def packed_count(machine: Machine) -> int:
    return len(machine._table.tasks.packed_outcomes)


def progress(random: Random, machine: Machine) -> list[Command]:
    """Return commands that create tasks, lease them, and finish most of them in any order."""
    first, queue = machine.last_sequence + 1, random.choice("qqx")
    tasks = [
        NewTask(task_id(number), random.choice(PAYLOADS), random.randrange(3), 0, number % 4 + 2)
        for number in range(first, first + random.randint(1, 6))
    ]
    tokens = random.sample(range(machine.last_token + 1, machine.last_token + 9), 8)
    return [
        Enqueue(queue, tasks),
        Lease([queue], 8, LEASE_MS, "w", f"r{first}"),
        random.choice(
            [
                Fail([FailItem(tokens[0], "broken")]),
                Requeue([RequeueItem(tokens[0], 3)]),
                Extend([ExtendItem(tokens[0], LEASE_MS, b"half")]),
            ]
        ),
        Ack([AckItem(token, random.choice(RESULTS)) for token in tokens]),
    ]


def disturbance(random: Random, machine: Machine) -> Command:
    """Return a command that concerns a recently finished task."""
    old_id = task_id(max(machine.last_sequence - random.randrange(50), 1))
    token = max(machine.last_token - random.randrange(50), 1)
    options = TaskOptions(depends_on=[old_id])
    child = NewTask(task_id(machine.last_sequence + 1), b"child", options=options)
    return random.choice(
        [
            Enqueue("q", [NewTask(old_id, b"x")]),
            Enqueue("q", [child]),
            Erase(old_id),
            Cancel([old_id]),
            Ack([AckItem(token)]),
            Fail([FailItem(token, "late")]),
            DeleteQueue("x"),
            StepTime(machine.wall_now_ms + 7),
            SetTimeBack(machine.wall_now_ms - 25),
        ]
    )


def observed(machine: Machine) -> list[object]:
    done, last = TaskFilter(states=[TaskState.DONE]), machine.last_sequence
    return [
        list(machine.dump()),
        machine.next_wall_due_at_ms(),
        [machine.task(task_id(number)) for number in range(max(last - 70, 1), last + 1)],
        [machine.queue_of_lease(machine.last_token - age) for age in range(70)],
        machine.tasks_page(done, max(last - 30, 0), 10),
        machine.newest_tasks_page(done, max(last - 10, 0), 10),
    ]


@pytest.mark.parametrize(("block_size", "seed"), [(1, 0), (3, 1), (8, 2)])
def test_replicas_agree_whether_or_not_they_pack(
    block_size: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "RESULTS_KEPT_MAX", 40)
    monkeypatch.setattr(limits, "RETRY_MEMORY_MS", 30)
    pack_in_blocks_of(10**6, monkeypatch)
    plain = Machine()
    pack_in_blocks_of(block_size, monkeypatch)
    packing, random, most_packed = Machine(), Random(seed), 0
    for index in range(1, 201):
        commands = progress(random, plain) if index % 3 else [disturbance(random, plain)]
        raw = entry(*commands, lease_ms=5, wall_at_ms=max(plain.wall_now_ms + 5, START_AT_MS))
        expected, applied = plain.apply(raw, index), packing.apply(raw, index)
        assert applied.rejected is None and not applied.errors
        assert effects_of(applied) == effects_of(expected)
        if not index % 3:
            assert observed(packing) == observed(plain)
            packing.check_invariants()
        most_packed = max(most_packed, packed_count(packing))
        if index == 100:
            packing = Machine.load(packing.dump())
    assert most_packed >= 10 and not packed_count(plain)


@pytest.mark.parametrize("version", [5, ENTRY_VERSION])
def test_deleted_queue_stays_while_a_packed_outcome_refers_to_it(
    version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_entry_version(monkeypatch, version)
    pack_in_blocks_of(1, monkeypatch)
    driver = Driver()
    driver.run(1)
    driver.enqueue(2, queue="x")
    driver.ack(driver.request("r", queues=("x",)).leases[0].token)
    driver.one(DeleteQueue("x"))
    driver.one(DeleteQueue("q"))
    assert packed_count(driver.machine) == 1
    assert Machine.load(driver.machine.dump()).queue_of_task(task_id(2)) == "x"


def test_packed_result_can_be_pinned_and_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CHILD_RESULT_BYTES_MAX", 1)
    pack_in_blocks_of(1, monkeypatch)
    driver = Driver()
    driver.run(1, 2, result=b"result")
    driver.enqueue(3)
    driver.one(Suspend([SuspendItem(driver.lease()[0].token, "join", tasks=[task_id(2)])]))
    assert packed_count(driver.machine) == 1 and task_id(2) in driver.machine._table.durable.pins
    driver.one(Cancel([task_id(3)]))
    assert driver.state(2) is TaskState.DONE
    driver.forget()
    assert driver.state(2) is None


def finish(driver: Driver, count: int, result: bytes | None) -> None:
    first = driver.machine.last_sequence + 1
    numbers = range(first, first + count)
    driver.enqueue(*numbers)
    driver.lease(count)
    driver.one(Ack([AckItem(token, result) for token in numbers]))


def test_full_block_of_the_largest_results_and_different_labels_is_packed() -> None:
    driver, result = Driver(), b"r" * packed_outcomes.PACKED_RESULT_BYTES_MAX
    numbers = range(1, 801)
    driver.one(Enqueue("q", [NewTask(task_id(each), PAYLOADS[each % 2]) for each in numbers]))
    driver.lease(len(numbers))
    driver.one(Ack([AckItem(token, result) for token in numbers]))
    before = [driver.machine.task(task_id(each)) for each in numbers]
    driver.apply()
    assert packed_count(driver.machine) == packed_outcomes.OUTCOMES_PER_BLOCK
    assert [driver.machine.task(task_id(each)) for each in numbers] == before


def test_a_child_unpacks_only_its_parents(monkeypatch: pytest.MonkeyPatch) -> None:
    # Unpacking a block for each of 1,000 parents would block the event loop for a second.
    pack_in_blocks_of(8, monkeypatch)
    driver = Driver()
    driver.run(*range(1, 33))
    driver.apply()
    before = packed_count(driver.machine)
    parents = [task_id(number) for number in (12, 9, 16, 13, 20, 24)]
    driver.one(Enqueue("q", [NewTask(task_id(99), b"", options=TaskOptions(depends_on=parents))]))
    assert packed_count(driver.machine) == before - len(parents)
    retained = [sequence for sequence, _ in driver.machine._table.outcomes.usual()]
    assert retained == list(range(1, 33))


def test_an_erased_result_does_not_stay_in_its_block(monkeypatch: pytest.MonkeyPatch) -> None:
    pack_in_blocks_of(8, monkeypatch)
    driver = Driver()
    finish(driver, 16, b"secret")
    driver.apply()
    assert packed_count(driver.machine) == 8
    driver.one(Erase(task_id(12)))
    assert not driver.machine._table.tasks.packed_outcomes._blocks


def test_outcome_takes_little_more_than_its_result_and_nothing_after_its_eviction() -> None:
    driver = Driver()
    driver.checks_invariants = False
    tracemalloc.start()
    try:
        for _ in range(4):  # These fill both ends of the queue, which stay objects.
            finish(driver, 256, bytes(300))
        before, _ = tracemalloc.get_traced_memory()
        for _ in range(4):
            finish(driver, 256, bytes(300))
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (after - before) / 1_024 < 300 + 300
    driver.forget()
    packed = driver.machine._table.tasks.packed_outcomes
    assert not (packed._slots or packed._sequences._pages or packed._tokens._pages)
