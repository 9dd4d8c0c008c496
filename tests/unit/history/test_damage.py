"""Whatever bytes of a history are damaged, it is either recognized as damaged or keeps working.

`python -m tests.unit.history.test_damage COUNT` tries more cases than the test does.
"""

import shutil
import sqlite3
import sys
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import pytest
from msgspec import msgpack, structs
from tests.support.compatibility.history_fixture import story
from tests.support.fakes.recorded_history import OpenStore
from tests.support.state_machine.machines import task_id

from raftq.history import database, messages, tasks
from raftq.history.messages import AddNote, GetPage, GetResults, IndexGap, encode
from raftq.history.store import DamagedPage
from raftq.history.trimming import Trimmer
from raftq.protocol import history
from raftq.protocol.limits import DAY_MS

PAGE_BYTES = 4_096
READS = [
    history.SearchCall(count_max=1_000),
    history.SearchCall(name="mail", text="mail"),
    history.StatisticsCall(),
    history.ErrorsCall(),
    history.WorkflowsCall(),
    history.WorkflowCall(task_id(2)),
    history.ScheduleRunsCall("nightly"),
    history.RecordCall(task_id(1)),
]


class Sample:
    """A history with rows in every table, inner pages, overflow pages and free pages."""

    def __init__(self, directory):
        recording = story()
        recording.finish(range(10, 70))
        recording.finish([70], result=b"large" * 2_000)
        with closing((store := OpenStore(directory)).db):
            store.catch_up(recording).add_note(AddNote("topic", bytes(9_000), 1))
            store.add_note(AddNote("topic", b"note", 1))
            self.status, self.now_ms = store.status, store.now_ms
            self.facts = facts(store)
        self.content = (directory / database.FILE_NAME).read_bytes()
        self.used = [at for at, byte in enumerate(self.content) if byte]
        written = len(recording.batches)
        recording.finish([71], name="new")
        recording.apply(wall_ms=9 * DAY_MS)
        *self.later_batches, self.last_batch = recording.batches[written:]

    def damaged(self, random):
        content = bytearray(self.content)
        at, other = random.choice(self.used), random.randrange(0, len(content), PAGE_BYTES)
        page = at - at % PAGE_BYTES
        match random.randrange(10):
            case 0:
                content[at : at + 16] = random.randbytes(16)
            case 1:
                content[at - at % 512 : at - at % 512 + 512] = bytes(512)
            case 2:
                content[page : page + PAGE_BYTES] = content[other : other + PAGE_BYTES]
            case 3:
                del content[random.choice([at, page]) :]
            case 4:
                content[other + random.randrange(100)] = random.randrange(256)
            case _:  # The schema has a quarter of the bytes, so each page gets the same chance.
                at = random.choice(
                    [x for x in self.used if other <= x < other + PAGE_BYTES] or [at]
                )
                content[at] ^= 1 << random.randrange(8)
        return content


def facts(store):
    """Return what checksums and indexes protect, which must never be wrong."""
    found = store.ask(READS[0]).tasks
    outcomes = [store.outcome(int.from_bytes(each.id), 1) for each in found]
    return (
        [(each.id, each.name, each.queue, each.state) for each in found],
        [each and each.result for each in outcomes if each is None or each.result],
        tasks.results(store.db, GetResults(["key"]))[0].value,
    )


def copy_to_peer(source, directory):
    """Copy as much as the source provides. That must never damage the peer."""
    with closing((peer := OpenStore(directory)).db):
        cursor = (0, 0)
        for _ in range(100):
            try:
                page = source.ask(GetPage(0, source.status.through, cursor))
            except Exception:
                break
            peer.merge(msgpack.decode(encode(page), type=messages.RowPage))
            if (cursor := page.next_cursor) is None:
                break
        else:
            raise AssertionError("the copy does not end")
        peer.check()
        return cursor is None


def outcome_of(sample, content, directory):
    directory.mkdir()
    (directory / database.FILE_NAME).write_bytes(content)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory)
        try:
            store = OpenStore(directory)
            stack.callback(store.db.close)
            store.now_ms = sample.now_ms
            is_copied = copy_to_peer(store, directory / "peer")
            store.check()
        except sqlite3.Error as error:
            assert database.is_damage(error)
            return "replaced"
        if not store.status.through:  # SQLite treats a file without a page as new.
            assert len(content) < PAGE_BYTES or not store.numbers()
            return "replaced"
        assert is_copied and store.status == sample.status and facts(store) == sample.facts
        for request in READS:
            answer = store.ask(request)
            msgpack.decode(encode(answer), type=type(answer))
        try:
            for batch in sample.later_batches:
                store.write(batch)
            assert store.outcome(71).result == b"sent"
            trimmer, status = Trimmer(store.db), structs.replace(store.status)
            assert not all(trimmer.step(status, store.now_ms) for _ in range(10_000))
            store.write(sample.last_batch)
            while store.clean():
                pass
        except sqlite3.Error as error:
            assert database.is_damage(error)
            return "replaced"
        return "works"


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    return Sample(tmp_path_factory.mktemp("sample"))


@pytest.mark.slow
def test_random_damage_is_recognized_or_harmless(sample, tmp_path):
    outcomes = [outcome_of(sample, sample.damaged(Random(x)), tmp_path / "h") for x in range(40)]
    assert "replaced" in outcomes
    assert outcome_of(sample, sample.content, tmp_path / "h") == "works"


@pytest.mark.parametrize(
    ("at", "value"),
    [(18, 3), (47, 9), (59, 2), (63, 0), (63, database.FORMAT_VERSION + 1), (60, 128)],
    ids=["write version", "schema format", "encoding", "no format", "newer format", "negative"],
)
def test_a_damaged_header_is_recognized(sample, tmp_path, at, value):
    content = bytearray(sample.content)
    content[at] = value
    assert outcome_of(sample, content, tmp_path / "h") == "replaced"


@pytest.mark.parametrize(
    "damaged", [b"CREATE \xd4ABLE tasks", b"CREATE TABLE tasks (\n    sequencd"]
)
def test_a_damaged_schema_is_recognized_when_the_file_is_opened(sample, tmp_path, damaged):
    sound = b"CREATE TABLE tasks (\n    sequence"[: len(damaged)]
    (tmp_path / database.FILE_NAME).write_bytes(sample.content.replace(sound, damaged))
    with pytest.raises(database.Damaged):
        OpenStore(tmp_path)


def test_a_changed_position_in_the_log_is_recognized(sample, tmp_path):
    ahead = structs.replace(sample.status, through=127)
    content = sample.content.replace(encode(sample.status), encode(ahead), 1)
    assert outcome_of(sample, content, tmp_path / "h") == "replaced"


def test_an_index_that_an_operator_added_is_not_damage(open_store):
    open_store().db.executescript("CREATE INDEX mine ON tasks (lower(worker)); ANALYZE;")
    open_store().catch_up(story())


def test_damaged_rows_of_an_older_peer_do_not_cost_the_own_file(open_store):
    source = open_store("source").catch_up(story())
    page = source.ask(GetPage(0, source.status.through, (6, 0)))
    page.rows[0][-1] = b"\xc1"
    with pytest.raises(DamagedPage) as caught:
        source.merge(page)
    assert not database.is_damage(caught.value)
    source.db.execute("UPDATE statistics SET times = x'c1'")
    with pytest.raises(database.Damaged):
        open_store("copy").fill(IndexGap(0, source.status.through, 0, 0), source)


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        whole, counts = Sample(Path(name, "sample")), Counter()
        for seed in range(int(sys.argv[1])):
            try:
                counts[outcome_of(whole, whole.damaged(Random(seed)), Path(name, "h"))] += 1
            except Exception as failure:
                counts["failed"] += 1
                print(f"seed {seed}: {failure!r}", flush=True)
        print(dict(counts))
