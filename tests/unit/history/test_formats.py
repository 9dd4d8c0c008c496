"""The history of every format still opens; see `tests/support/compatibility/history_fixture.py`."""

import gzip

import pytest
from tests.support.compatibility.history_fixture import path_of, story_with_a_block
from tests.support.state_machine.machines import task_id

from raftq.history import database, feeds, tasks
from raftq.history.messages import Cut, GetFeed, GetNotes, GetResults
from raftq.protocol import history


def install(version, directory):
    directory.mkdir()
    (directory / database.FILE_NAME).write_bytes(gzip.decompress(path_of(version).read_bytes()))


@pytest.mark.parametrize("version", range(1, database.FORMAT_VERSION + 1))
def test_a_stored_history_is_read_and_continued(version, open_store, tmp_path):
    install(version, tmp_path / "old")
    store = open_store("old")
    recording = story_with_a_block(with_feed=version >= 3, with_options=version >= 5)
    schema = "SELECT sql FROM sqlite_master ORDER BY name"
    assert [*store.db.execute(schema)] == [*open_store("new").db.execute(schema)]
    recording.finish([5])
    store.catch_up(recording)

    assert store.numbers() == [1, 2, 3, *range(100, 110), 5]
    assert store.db.execute("SELECT count FROM blocks").fetchall() == [(10,)]
    packed = store.ask(history.RecordCall(task_id(101)))
    assert packed.task.call == r"pack(101, 'text 101', data=b'e\xff')"
    assert packed.status == recording.machine.task(task_id(101))
    assert [store.numbers(text=each) for each in ("MAIL 2", "report oserror")] == [[2], [1]]
    assert store.numbers(text="parcel") == ([101] if version >= 5 else [])
    assert [(each.after, each.through) for each in store.status.gaps] == [(0, 1)]
    assert [store.outcome(x) for x in (1, 2, 3)] == [
        recording.machine.task(task_id(x)) for x in (1, 2, 3)
    ]
    record = store.ask(history.RecordCall(task_id(1)))
    assert [(x.end, x.log) for x in record.attempts] == [("failed", "connecting"), ("done", "")]
    assert (record.task.call, record.schedule, record.workflow) == (
        "report()",
        "nightly",
        task_id(1),
    )
    assert [x.parents for x in store.ask(history.WorkflowCall(task_id(2))).tasks] == [[], [1]]
    assert [x.state for x in store.ask(history.ScheduleRunsCall("nightly")).runs] == ["done"]
    names = store.ask(history.StatisticsCall()).names
    assert [(x.name, x.runs, x.failures) for x in names] == [
        ("report", 2, 1),
        ("pack", 10, 0),
        ("mail", 4, 0),
    ]
    assert [x.group for x in store.ask(history.ErrorsCall()).groups] == [
        "OSError at mail.py:7 in send"
    ]
    assert tasks.results(store.db, GetResults(["key"]))[0].value == b"value"
    chunks = feeds.read(store.db, GetFeed(task_id(1), 1, 0))
    assert [chunk.position for chunk in chunks] == ([2] if version >= 3 else [])
    assert store.ask(GetNotes("topic")) == [b"note"]


def test_a_file_that_claims_format_1_but_has_blocks_is_damaged(open_store):
    open_store().db.execute("PRAGMA user_version = 1")
    with pytest.raises(database.Damaged):
        open_store()


def test_the_status_that_version_0_4_0_stores_is_read(open_store):
    """It has gained items without a new format, so no file of a format contains them."""
    stored = bytes.fromhex("9e090090000500a0a0c000930704080600c2")
    store = open_store()
    store.db.execute("UPDATE status SET content = ?", (stored,))
    status = database.read_status(store.db)
    assert (status.through, status.results_cut_at_ms, status.trimmed_to_bytes) == (9, 5, 6)
    assert status.cut == Cut(until_ms=7, finished_ms=4, index=8)
