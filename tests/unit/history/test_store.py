"""A history stays exact through crashes and failed writes, and detects damage."""

import shutil
import sqlite3

import pytest
from msgspec import Raw, msgpack, structs
from tests.support.state_machine.machines import task_id

from raftq.history import database
from raftq.history.messages import IndexGap, encode
from raftq.history.store import DiskNearlyFull
from raftq.protocol.commands import Ack, AckItem, Cancel, Enqueue, Fail, FailItem
from raftq.protocol.history import AttemptReport, ReportAttempts, StatisticsCall, WorkflowCall
from raftq.protocol.options import NewTask, TaskOptions

WAL = f"{database.FILE_NAME}-wal"


def runs(store):
    return sum(each.runs for each in store.ask(StatisticsCall()).names)


def test_a_replay_completes_any_lost_tail_without_duplicates(recording, open_store, tmp_path):
    for number in range(1, 9):
        recording.finish([number])
    store = open_store().catch_up(recording)
    wal = (store.directory / WAL).read_bytes()
    reached = set()
    for size in range(0, len(wal), len(wal) // 12):
        copy = tmp_path / f"cut-{size}"
        copy.mkdir()
        shutil.copy(store.directory / database.FILE_NAME, copy)
        (copy / WAL).write_bytes(wal[:size])
        survivor = open_store(copy.name)
        reached.add(survivor.status.through)
        assert survivor.numbers() == list(range(1, survivor.status.through // 3 + 1))
        for batch in recording.batches:
            survivor.write(batch)
        assert (survivor.numbers(), runs(survivor)) == (list(range(1, 9)), 8)
        assert survivor.status.gaps == []
    assert len(reached) > 3


def test_a_batch_that_overlaps_the_history_adds_only_its_new_entries(recording, open_store):
    recording.finish([1])
    store = open_store().catch_up(recording)
    recording.finish([2])
    entries = [x for each in recording.batches for x in msgpack.decode(each.entries)]
    store.write(structs.replace(recording.batches[-1], after=0, entries=Raw(encode(entries))))
    assert (store.numbers(), runs(store)) == ([1, 2], 2)


@pytest.mark.parametrize("fault", ["max_page_count = 1", "query_only = ON"])
def test_a_failed_write_leaves_a_gap_and_no_partial_rows(recording, open_store, fault):
    recording.finish([1])
    store = open_store().catch_up(recording)
    recording.finish(range(2, 50), result=bytes(2_000))
    store.db.execute(f"PRAGMA {fault}")
    with pytest.raises(sqlite3.OperationalError) as caught:
        store.write(recording.batches[-1])
    assert not database.is_damage(caught.value)
    store.db.executescript("PRAGMA max_page_count = 1000000; PRAGMA query_only = OFF")
    recording.finish([50])
    store.write(recording.batches[-1])
    assert (store.numbers(), runs(store)) == ([1, 50], 2)
    assert [(each.after, each.through) for each in store.status.gaps] == [(3, 8)]


def test_the_disk_space_of_the_queue_is_not_used(recording, open_store):
    recording.finish([1])
    store = open_store()
    with pytest.raises(DiskNearlyFull):
        store.write(structs.replace(recording.batches[-1], reserve_bytes=2**60))
    assert store.status.through == 0


def test_a_malformed_batch_is_not_mistaken_for_a_damaged_file(recording, open_store):
    recording.finish([1])
    with pytest.raises(ValueError, match="Expected") as caught:
        open_store().write(structs.replace(recording.batches[-1], entries=Raw(encode([1]))))
    assert not database.is_damage(caught.value)


def test_a_gap_that_hid_only_a_reported_failure_is_counted_when_it_is_filled(recording, open_store):
    recording.finish([1])
    store = open_store().catch_up(recording)
    recording.apply(ReportAttempts([AttemptReport(task_id(1), 1, "a", "", 5, "KeyError", "mail")]))
    recording.apply()
    store.write(recording.batches[-1])
    store.fill(store.status.gaps[0], open_store("peer").catch_up(recording))
    assert [(x.runs, x.failures) for x in store.ask(StatisticsCall()).names] == [(1, 1)]
    assert store.numbers(states=["failed"]) == [1]


def test_a_failed_task_that_becomes_a_parent_later_stays_failed(recording, open_store):
    recording.finish([1])
    recording.apply(ReportAttempts([AttemptReport(task_id(1), 1, "a", "", 5, "KeyError")]))
    recording.finish([2], options=TaskOptions(depends_on=[task_id(1)]))
    tasks = open_store().catch_up(recording).ask(WorkflowCall(task_id(2))).tasks
    assert [each.state for each in tasks] == ["failed", "done"]


def test_a_resumable_task_has_an_outcome_once_its_dead_parent_is_discarded(recording, open_store):
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[task_id(1)]))
    recording.apply(Enqueue("a", [NewTask(task_id(1), b""), child]))
    recording.apply(Fail([FailItem(recording.lease()[0].token, "no", is_final=True)]))
    store = open_store().catch_up(recording)
    assert recording.machine.task(task_id(2)).is_resumable
    assert store.outcome(2) is None
    recording.apply(Cancel([task_id(1)]), wall_ms=70_000)
    assert store.catch_up(recording).outcome(2) == recording.machine.task(task_id(2))
    assert store.outcome(2).state == "cancelled"


def test_the_oldest_gaps_are_joined_but_never_forgotten(recording, open_store):
    store = open_store()
    for _ in range(120):
        recording.apply()
        recording.apply()
        store.write(recording.batches[-1])
    assert len(store.status.gaps) == 100
    assert all(store.status.lacks(index, index + 1) for index in range(0, 240, 2))


@pytest.mark.parametrize("text", [b"the result", b"mail(1)", b"done"])
def test_a_changed_row_is_detected_when_it_is_read(recording, open_store, text):
    recording.finish([1], result=b"the result")
    store = open_store().catch_up(recording)
    store.db.close()
    path = store.directory / database.FILE_NAME
    changed = b"\xff" * len(text) if text == b"mail(1)" else text.upper()
    path.write_bytes(path.read_bytes().replace(text, changed))
    with pytest.raises(Exception) as caught:
        open_store().outcome(1)
    assert database.is_damage(caught.value)


def test_a_damaged_result_is_not_copied_to_a_peer(recording, open_store):
    recording.finish([1])
    source = open_store().catch_up(recording)
    source.db.execute("UPDATE tasks SET result = x'00'")
    with pytest.raises(database.Damaged):
        open_store("copy").fill(IndexGap(0, 3, 0, 0), source)


def test_no_zeroed_page_causes_a_wrong_answer(recording, open_store, tmp_path):
    recording.finish(range(1, 100), result=b"r" * 200)
    store = open_store().catch_up(recording)

    def answers(store):
        return store.numbers(), [store.outcome(x, 1) for x in range(1, 100, 7)]

    expected, detected = answers(store), 0
    store.db.close()
    whole = (store.directory / database.FILE_NAME).read_bytes()
    for at in range(0, len(whole), 4_096):
        (tmp_path / str(at)).mkdir()
        damaged = whole[:at] + bytes(4_096) + whole[at + 4_096 :]
        (tmp_path / str(at) / database.FILE_NAME).write_bytes(damaged)
        try:
            assert answers(open_store(str(at))) == expected
        except sqlite3.Error as error:
            assert database.is_damage(error)
            detected += 1
    assert detected > 5


def test_a_file_of_a_newer_format_is_left_alone(open_store):
    newer = f"CREATE TABLE newer (x); PRAGMA user_version = {database.FORMAT_VERSION + 1}"
    open_store().db.executescript(newer)
    with pytest.raises(database.NewerFormat) as caught:
        open_store()
    assert not database.is_damage(caught.value)


def test_a_search_by_time_ends_exactly_within_a_minute(recording, open_store):
    finished_at_ms = {}
    recording.apply(Enqueue("slow", [NewTask(task_id(100), b"")]))
    (slow,) = recording.lease("slow")
    for number in range(1, 40):
        recording.wall_at_ms += 2_500
        recording.finish([number])
        finished_at_ms[number] = recording.wall_at_ms
        if number == 20:
            recording.apply(Ack([AckItem(slow.token)]))
            finished_at_ms[100] = recording.wall_at_ms
    store = open_store().catch_up(recording)
    for until_ms in [at_ms + step for at_ms in finished_at_ms.values() for step in (-1, 0)]:
        expected = {number for number, at_ms in finished_at_ms.items() if at_ms <= until_ms}
        assert set(store.numbers(until_ms=until_ms)) == expected
