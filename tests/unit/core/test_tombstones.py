"""Tombstones of evicted tasks keep retried requests idempotent."""

from collections.abc import Callable
from sys import getsizeof

import pytest
from tests.support.state_machine.machines import START_AT_MS, Driver, task_id

from raftq.core.machine import Machine
from raftq.core.tasks.task import DONE, SettledBy, TaskRecord
from raftq.core.tasks.tombstones import TokenEnds, Tombstones
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Command,
    Confirm,
    Edit,
    Enqueue,
    Lease,
    SetQueue,
    Sweep,
)
from raftq.protocol.fields import SweepAction, TaskState
from raftq.protocol.options import NewTask, QueueChanges, TaskFilter, TaskOptions
from raftq.protocol.replies import EnqueuedTask, Rejected, Settled, SettledTask
from raftq.protocol.wire.entries import encode_entry

KNOWN = [EnqueuedTask(task_id(1), TaskState.DONE, False)]
DONE_AGAIN = SettledTask(TaskState.DONE)


@pytest.fixture
def driver() -> Driver:
    return Driver()


def done(driver: Driver, result: bytes | None = None) -> int:
    """Take task 1 from enqueue to done; return the token with which it was acknowledged."""
    driver.enqueue(1)
    (lease,) = driver.lease()
    driver.ack(lease.token, result)
    return lease.token


# ---------------------------------------------------------------- ways of being forgotten


def _by_bytes(driver: Driver, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(limits, "RESULT_BYTES_KEPT_MAX", 10)
    driver.run(2, 3, result=b"a large result")


def _by_number(driver: Driver, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(limits, "RESULTS_KEPT_MAX", 1)
    driver.run(2, 3)
    driver.pass_wall_ms(limits.RETRY_MEMORY_MS)


def _by_a_jump_of_the_clocks(driver: Driver, patch: pytest.MonkeyPatch) -> None:
    driver.pass_wall_ms(30 * limits.DAY_MS)


def _by_a_short_time_of_its_queue(driver: Driver, patch: pytest.MonkeyPatch) -> None:
    driver.pass_wall_ms(limits.RETRY_MEMORY_MS)


WAYS: dict[str, Callable[[Driver, pytest.MonkeyPatch], None]] = {
    "bytes": _by_bytes,
    "number": _by_number,
    "clocks": _by_a_jump_of_the_clocks,
    "ttl": _by_a_short_time_of_its_queue,
}


@pytest.mark.parametrize("way", WAYS)
def test_retry_is_recognized_however_its_task_was_evicted(
    driver: Driver, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    if way == "ttl":
        driver.one(SetQueue("q", QueueChanges(result_ttl_ms=1)))
    token = done(driver, b"result")
    WAYS[way](driver, monkeypatch)
    driver.pass_lease_ms(limits.TIMEOUT_MS_MAX)
    assert driver.machine.task(task_id(1)) is None
    assert driver.ack(token, b"result") == DONE_AGAIN
    assert driver.enqueue(1).tasks == KNOWN
    assert driver.lease() == []


def test_evicted_task_is_distinguished_from_an_unknown_one(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    done(driver, b"result")
    _by_bytes(driver, monkeypatch)
    driver.apply()
    assert driver.machine.task(task_id(1)) is None
    assert driver.machine.was_forgotten(task_id(1)) and driver.machine.why(task_id(1)) is None


def test_id_can_be_reused_after_the_retry_window(driver: Driver) -> None:
    token = done(driver)
    driver.wall_at_ms += limits.RESULT_RETENTION_MS
    driver.pass_lease_ms(limits.TOMBSTONE_MS - 1)
    assert driver.enqueue(1).tasks == KNOWN
    driver.pass_lease_ms(1)
    assert driver.machine.was_forgotten(task_id(1))
    assert driver.ack(token).error_code == "lease_lost"
    assert driver.enqueue(1).tasks[0].created


def test_excess_tombstones_are_dropped_oldest_first_but_never_young_ones(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "TOMBSTONES_KEPT_MAX", 1)
    driver.run(1, 2, 3)
    driver.wall_at_ms += limits.RESULT_RETENTION_MS
    driver.pass_lease_ms(limits.TOMBSTONE_MS_MIN - 1)
    assert [each.created for each in driver.enqueue(1, 2, 3).tasks] == [False] * 3
    driver.pass_lease_ms(1)
    assert [each.created for each in driver.enqueue(1, 2, 3).tasks] == [True, True, False]


# ---------------------------------------------------------------- every call


def test_another_payload_or_queue_is_a_conflict_still(driver: Driver) -> None:
    done(driver)
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    for queue, payload in (("q", b"another"), ("x", b"payload")):
        reply = driver.one(Enqueue(queue, [NewTask(task_id(1), payload)]))
        assert isinstance(reply, Rejected) and reply.code == "conflict"


def test_a_task_that_was_moved_is_known_in_both_queues(driver: Driver) -> None:
    driver.enqueue(1)
    driver.one(Sweep(SweepAction.MOVE, TaskFilter(queue="q"), to_queue="x"))
    driver.one(Cancel([task_id(1)]))
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    known = [EnqueuedTask(task_id(1), TaskState.CANCELLED, False)]
    assert driver.enqueue(1).tasks == driver.enqueue(1, queue="x").tasks == known


def test_control_commands_get_the_same_response_after_eviction(driver: Driver) -> None:
    prepared = TaskOptions(confirm_within_ms=1_000)
    driver.one(Enqueue("q", [NewTask(task_id(1), b"", options=prepared)]))
    calls: list[Command] = [Confirm([task_id(1)]), Cancel([task_id(1)]), Edit(task_id(1), 5)]
    driver.one(calls[0])
    driver.ack(driver.lease()[0].token)
    driver.enqueue(2)
    calls.append(Cancel([task_id(2)]))
    driver.one(calls[-1])

    def answers() -> list[list[SettledTask]]:
        replies = [driver.one(call) for call in calls]
        return [reply.items for reply in replies if isinstance(reply, Settled)]

    before = answers()
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert driver.machine.task(task_id(1)) is driver.machine.task(task_id(2)) is None
    assert answers() == before
    assert before[0] == [DONE_AGAIN] and before[-1] == [SettledTask(TaskState.CANCELLED)]


def test_settlements_from_before_a_cancel_keep_their_responses(driver: Driver) -> None:
    driver.enqueue(1, 2, attempts_max=1)
    requeued, failed = (lease.token for lease in driver.lease(2))
    driver.requeue(requeued)
    driver.fail(failed)
    driver.one(Cancel([task_id(1), task_id(2)]))
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert driver.requeue(requeued) == SettledTask(TaskState.READY)
    assert driver.fail(failed) == SettledTask(TaskState.DEAD)
    assert driver.ack(requeued).error_code == driver.ack(failed).error_code == "lease_lost"


# ---------------------------------------------------------------- snapshots, backups, upgrades


def test_tombstones_survive_a_snapshot(driver: Driver) -> None:
    tokens = [done(driver)]
    driver.run(*range(2, 40))
    driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    driver.run(50)
    loaded = Driver(Machine.load(driver.machine.dump()))
    assert loaded.enqueue(1).tasks == KNOWN and loaded.ack(tokens[0]) == DONE_AGAIN
    for each in (driver, loaded):
        each.forget()
    assert loaded.hashes() == driver.hashes()


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_restored_cluster_recognizes_settlements_from_before_the_backup(
    driver: Driver, is_forgotten: bool
) -> None:
    token = done(driver)
    driver.enqueue(2)
    (running,) = driver.lease()
    if is_forgotten:
        driver.pass_wall_ms(limits.RESULT_RETENTION_MS)
    driver.machine.begin_new_cluster("c" * 32)
    restored = Driver(Machine.load(driver.machine.dump()))
    restored.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert restored.enqueue(1).tasks == KNOWN and restored.ack(token) == DONE_AGAIN
    assert restored.ack(running.token).error_code == "lease_lost"


def test_task_finished_before_an_upgrade_gets_a_tombstone_from_its_eviction() -> None:
    machine = Machine()

    def apply(version: int, wall_ms: int, *commands: Command) -> None:
        entry = encode_entry(version, 60_000, START_AT_MS + wall_ms, commands)
        applied = machine.apply(entry, 1)
        assert applied.rejected is None and applied.errors == 0

    ids = [task_id(1), task_id(2)]
    new = [NewTask(each, b"payload") for each in ids]
    apply(2, 0, Enqueue("q", new), Lease(["q"], 2, 1_000, "w", "r"), Ack([AckItem(1)]))
    apply(2, limits.RESULT_RETENTION_MS)
    assert machine.was_forgotten(ids[0]), "and its id is new: entries of then must do what they did"
    apply(2, limits.RESULT_RETENTION_MS, Cancel([ids[1]]), Enqueue("q", new[:1]))
    apply(3, 3 * limits.RESULT_RETENTION_MS)
    later = Driver(machine)
    assert later.machine.task(ids[1]) is None
    assert [each.created for each in later.enqueue(1, 2).tasks] == [False, False]


# ---------------------------------------------------------------- memory


def test_tombstone_costs_sixty_bytes() -> None:
    tombstones, count = Tombstones(["q"]), 100_000
    ids = [task_id(number) for number in range(count)]
    for number, each in enumerate(ids, 1):
        task = TaskRecord(number, "q", each, 0, state=DONE, token=number, released_by=SettledBy.ACK)
        tombstones.add([task], lambda _: 0, 0)
    held = getsizeof(tombstones._ends._parts)  # pyright: ignore[reportPrivateUsage]
    held += sum(map(getsizeof, tombstones._ends._parts.values()))  # pyright: ignore[reportPrivateUsage]
    held += sum(map(getsizeof, tombstones._chunks))  # pyright: ignore[reportPrivateUsage]
    in_id_table = 12
    assert held / count + in_id_table < 64


def test_removed_tokens_leak_no_memory() -> None:
    ends = TokenEnds()
    tokens = [1, 2, 255, 256, 10**9, limits.TOKEN_MAX]
    ends.add([(token, 7) for token in tokens])
    assert [ends.get(token) for token in tokens] == [7] * 6 and len(ends) == 6
    ends.remove([0, 3, 10**12, *tokens[:3]])
    assert [ends.get(token) for token in tokens] == [0, 0, 0, 7, 7, 7]
    ends.remove(tokens)
    assert len(ends) == 0 and not ends._parts  # pyright: ignore[reportPrivateUsage]
