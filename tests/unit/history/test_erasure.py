"""An erased task leaves the rows of other tasks, and every byte of the history's files."""

import gzip
import re
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from msgspec import structs
from tests.support.real_nodes.history import payload, traced
from tests.support.state_machine.machines import task_id

from raftq.history import database, erasure, scrub
from raftq.history.messages import AddNote
from raftq.history.store import DiskNearlyFull
from raftq.protocol.commands import Cancel, Enqueue, Fail, FailItem
from raftq.protocol.history import AttemptReport, Erase, ErrorsCall, RecordCall, ReportAttempts
from raftq.protocol.limits import DAY_MS, MINUTE_MS, TOMBSTONE_MS
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.values import DeleteValues, SetResult


def contents(store):
    return b"".join(path.read_bytes() for path in store.directory.iterdir())


def scrubbed(store, between_steps=lambda: None):
    for _ in range(10_000):
        store._scrubber._step_at = 0
        if not store._scrubber.step() and not erasure.needs_scrub(store.db):
            return contents(store)
        between_steps()
    raise AssertionError("the scrub does not end")


def fail(recording, number, error, argument=""):
    recording.apply(Enqueue("a", [NewTask(task_id(number), payload("mail", argument))]))
    (lease,) = recording.lease()
    recording.apply(Fail([FailItem(lease.token, error, is_final=True)]))
    recording.apply(ReportAttempts([AttemptReport(lease.task_id, lease.token, "a", argument)]))


def fail_and_cancel(recording, number, error, argument=""):
    fail(recording, number, error, argument)
    recording.apply(Cancel([task_id(number)]))


def groups(store):
    return [(x.group, x.count, x.last_error) for x in store.ask(ErrorsCall()).groups]


def rows(store):
    return [line for line in store.db.iterdump() if not re.search('"(notes|status)"', line)]


def test_no_byte_of_an_erased_task_remains_and_no_other_row_changes(
    recording, open_store, monkeypatch
):
    """Rows of many sizes make SQLite move cells between pages and reuse overflow pages."""
    random, store = Random(1), open_store()
    for number in range(1, 301):
        text = f"<{number}>" * random.choice([1, 10, 100, 1_000])
        fail_and_cancel(recording, number, f"OSError: {text}"[:4_000], text)
    for batch in recording.batches:
        store.write(batch)
    erased = random.sample(range(1, 301), 200)
    recording.apply(*(Erase(task_id(each)) for each in erased))
    store.write(recording.batches[-1])
    store.db.close()  # This is what a crash or an older version leaves.
    store = open_store()

    def remaining(content):
        return [each for each in erased if b"<%d>" % each in content]

    assert remaining(contents(store)), "deleting the rows was enough"
    before = rows(store)
    monkeypatch.setattr(scrub, "_PAGES_PER_STEP", 50)
    assert remaining(scrubbed(store, lambda: store.add_note(AddNote("t", bytes(900), 5)))) == []
    store.db.close()
    store = open_store()
    assert store.db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert rows(store) == before
    assert not erasure.needs_scrub(store.db)


@pytest.mark.parametrize("seed", range(3))
def test_writes_during_a_scrub_keep_no_deleted_byte_alive(open_store, monkeypatch, seed):
    """The keys of results are in an index, whose cells overflow at another size than rows."""
    random, store, values = Random(seed), open_store(), {}

    def write(count, letter):
        store.db.execute("BEGIN")
        for _ in range(count):
            key = f"{random.random()}" + letter * random.choice([8, 300, 1_001, 5_000])
            values[key] = letter.encode() * random.randrange(random.choice([50, 900, 13_000]))
            store.db.execute("INSERT INTO results VALUES (?, 0, 0, 0, ?)", (key, values[key]))
            if random.random() < 0.4:
                del values[gone := random.choice([*values])]
                store.db.execute("DELETE FROM results WHERE key = ?", (gone,))
        store.db.execute("COMMIT")

    for _ in range(10):
        write(40, "X")
        write(40, "k")
    store.db.execute("DELETE FROM results WHERE key LIKE '%X'")
    values = {key: value for key, value in values.items() if not key.endswith("X")}
    store.db.execute("INSERT INTO erasures VALUES (x'00', 1, 1)")
    monkeypatch.setattr(scrub, "_PAGES_PER_STEP", 40)

    def keep_writing():
        write(5, "k")
        store.db.executescript("PRAGMA incremental_vacuum(5)")

    assert b"XXXX" not in scrubbed(store, keep_writing)
    assert store.db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert dict(store.db.execute("SELECT key, value FROM results")) == values


def test_a_history_without_free_space_still_erases(recording, open_store):
    recording.apply(SetResult("key", 0, b"private"))
    recording.finish([1], result=b"private")
    store = open_store().catch_up(recording)
    recording.apply(DeleteValues(["key"]), Erase(task_id(1)))
    with pytest.raises(DiskNearlyFull):
        store.write(structs.replace(recording.batches[-1], reserve_bytes=2**60))
    assert b"private" not in scrubbed(store)


def test_a_scrub_waits_for_a_reader_and_deletes_a_damaged_file(recording, open_store):
    fail_and_cancel(recording, 1, "OSError: private")
    store = open_store().catch_up(recording)
    (store.directory / "damaged.sqlite").write_bytes(b"private")
    with closing(database.open_for_reading(store.directory)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM status").fetchall()
        recording.apply(Erase(task_id(1)))
        store.write(recording.batches[-1])
        store._scrubber._step_at = 0
        assert not store._scrubber.step()
        assert reader.execute("SELECT error FROM tasks").fetchall() == [("OSError: private",)]
    assert b"private" not in scrubbed(store)
    assert store.db.execute("PRAGMA wal_autocheckpoint").fetchone() == (1_000,)


def test_an_erasure_during_a_scrub_gets_another(recording, open_store, monkeypatch):
    for number in (1, 2):
        fail_and_cancel(recording, number, "OSError", f"private {number}")
    recording.apply(Erase(task_id(1)))
    store = open_store()
    for batch in recording.batches:
        store.write(batch)
    monkeypatch.setattr(scrub, "_PAGES_PER_STEP", 5)
    assert store.clean()
    recording.apply(Erase(task_id(2)))
    store.write(recording.batches[-1])
    while store._scrubber._pass is not None:
        store._scrubber.step()
    assert erasure.needs_scrub(store.db)
    assert b"private" not in scrubbed(store)


def test_the_file_of_a_released_version_can_be_scrubbed(open_store, tmp_path):
    fixture = Path(__file__).parents[2] / "fixtures" / "history_1.sqlite.gz"
    (tmp_path / "history").mkdir()
    (tmp_path / "history" / database.FILE_NAME).write_bytes(gzip.decompress(fixture.read_bytes()))
    store = open_store()
    before = rows(store)
    assert erasure.needs_scrub(store.db)
    scrubbed(store)
    assert store.db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert rows(store) == before


def test_a_scrub_reports_a_wrong_pointer_map_instead_of_overwriting_rows(recording, open_store):
    recording.finish([1, 2], result=b"r" * 9_000)
    recording.apply(Erase(task_id(1)))
    store = open_store()
    for batch in recording.batches:
        store.write(batch)
    store.db.close()
    path = store.directory / database.FILE_NAME
    content = bytearray(path.read_bytes())
    content[4_096 + 5 * (len(content) // 4_096 - 3)] = 2  # The last page is now marked as free.
    path.write_bytes(content)
    with pytest.raises(sqlite3.DatabaseError) as raised:
        scrubbed(open_store())
    assert database.is_damage(raised.value)


def test_a_group_of_errors_keeps_no_message_of_an_erased_task(recording, open_store):
    errors = ["no route", "no route", "unknown customer Ada", traced("KeyError", "Ada")]
    for number, error in enumerate(errors, 1):
        fail_and_cancel(recording, number, error)
    peer = open_store("peer").catch_up(recording)
    recording.apply(*(Erase(task_id(each)) for each in (2, 3, 4)))
    store, rebuilt = open_store().catch_up(recording), open_store("rebuilt")
    place = ("KeyError at mail.py:7 in send", 1, "")
    assert groups(store) == [("no route", 2, "no route"), place]
    rebuilt.write(recording.batches[-1])
    rebuilt.fill(rebuilt.status.gaps[0], peer)
    assert groups(rebuilt) == [place]
    recording.apply(Erase(task_id(1)))
    assert groups(store.catch_up(recording)) == [place]


def test_a_scrub_deletes_the_groups_that_an_older_version_kept(recording, open_store):
    fail_and_cancel(recording, 1, "unknown customer Ada")
    store = open_store().catch_up(recording)
    store.db.execute("INSERT INTO erasures SELECT id, idx, finished FROM tasks")
    store.db.execute("UPDATE errors SET last_error = ''")
    scrubbed(store)
    assert groups(store) == []


def test_the_tasks_that_an_erased_task_cancelled_lose_its_error(recording, open_store):
    fail(recording, 1, "OSError: private")
    options = TaskOptions(depends_on=[task_id(1)])
    recording.apply(Enqueue("a", [NewTask(task_id(2), payload("next"), options=options)]))
    recording.apply(Cancel([task_id(1)]))
    peer = open_store("peer").catch_up(recording)
    assert peer.outcome(2).cause.error == "OSError: private"
    stale = open_store("stale").catch_up(recording)
    recording.apply(Erase(task_id(1)))
    rebuilt = open_store("rebuilt")
    rebuilt.write(recording.batches[-1])
    rebuilt.fill(rebuilt.status.gaps[0], peer)
    recording.apply()
    stale.write(recording.batches[-1])
    stale.fill(stale.status.gaps[0], peer.catch_up(recording))
    for store in (peer, rebuilt, stale):
        assert (store.outcome(2).cause.id, store.outcome(2).cause.error) == (task_id(1), "")
        assert b"private" not in scrubbed(store)


def test_a_cancelled_task_loses_the_error_after_the_size_limit_removed_its_workflow(
    recording, open_store
):
    fail(recording, 1, "OSError: private")
    options = TaskOptions(depends_on=[task_id(1)])
    recording.apply(Enqueue("a", [NewTask(task_id(2), payload("next"), options=options)]))
    recording.apply(Cancel([task_id(1)]))
    waiting = TaskOptions(depends_on=[task_id(3)])
    later = [NewTask(task_id(each), b"", options=waiting) for each in range(4, 100)]
    recording.apply(Enqueue("a", [NewTask(task_id(3), payload("mail")), *later]))
    store = open_store().catch_up(recording)
    with store._transaction() as status:  # Workflows are now the largest category.
        store._trimmer.step(status, store.now_ms)
    assert store.outcome(1)
    assert store.outcome(2).cause.error == "OSError: private"
    assert not store.db.execute("SELECT 1 FROM members WHERE id = ?", (task_id(1),)).fetchall()
    recording.apply(Erase(task_id(1)))
    assert store.catch_up(recording).outcome(2).cause.error == ""


def test_an_erasure_from_a_peer_spares_a_later_task_with_the_same_id(recording, open_store):
    fail_and_cancel(recording, 1, "unknown customer Ada")
    away = open_store("away").catch_up(recording)
    recording.apply(Erase(task_id(1)))
    for _ in range(TOMBSTONE_MS // MINUTE_MS + 1):
        recording.apply(lease_ms=MINUTE_MS, wall_ms=MINUTE_MS)
    missed = len(recording.batches)
    fail_and_cancel(recording, 1, "no route")
    for batch in recording.batches[missed:]:
        away.write(batch)
    peer = open_store("peer").catch_up(recording)
    away.fill(away.status.gaps[0], peer)
    for store in (peer, away):
        assert store.db.execute("SELECT error FROM attempts").fetchall() == [("no route",)]
    assert b"Ada" not in scrubbed(away)


def test_a_node_that_was_away_for_longer_than_the_retention_learns_of_an_erasure(
    recording, open_store
):
    recording.finish([1], result=b"private", options=TaskOptions(result_ttl_ms=29 * DAY_MS))
    away = open_store("away").catch_up(recording)
    recording.apply(Erase(task_id(1)))
    recording.apply(wall_ms=20 * DAY_MS)
    away.write(recording.batches[-1])
    away.fill(away.status.gaps[0], open_store().catch_up(recording))
    assert away.ask(RecordCall(task_id(1))).task is None
