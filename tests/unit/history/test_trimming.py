"""At the size limit, records go before results, and nothing frequent displaces something rare."""

import shutil
from itertools import count

import pytest
from msgspec import Raw
from tests.support.real_nodes.history import traced
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.samples import sample_of

from raftq.history import feeds, messages, tasks, trimming
from raftq.history.database import FILE_NAME
from raftq.history.messages import (
    AddNote,
    Batch,
    EntryChanges,
    GetFeed,
    GetNotes,
    GetResults,
    encode,
)
from raftq.history.store import DiskNearlyFull
from raftq.protocol import history
from raftq.protocol.feeds import Emitted, FeedChunk
from raftq.protocol.history import AttemptReport
from raftq.protocol.limits import DAY_MS, MIB
from raftq.protocol.replies import Attempt
from raftq.protocol.timeline import Died

NOW_MS = 20_000 * DAY_MS
RARE = range(1, 21)
NUMBERS = "WITH numbers(n) AS (SELECT value FROM json_each(?))"


def own_id(number):
    return f"{number:036}"


def finished(number, name="busy", queue="q", state="done", result=bytes(300), ttl_ms=DAY_MS):
    call = (f"{name}()", own_id(number), "")
    row = (number, task_id(number), NOW_MS, NOW_MS, NOW_MS, "w", 1, call, result, None)
    return [messages.Outcomes({messages.Shared(name, queue, state, True, 5, ttl_ms): [row]})]


def plain(number, **fields):
    """Return a task that a block can hold, because it has no id of Celery's."""
    (change,) = finished(number, **fields)
    for rows in change.groups.values():
        rows[:] = [(*row[:7], ("busy()", None, ""), *row[8:]) for row in rows]
    return [change]


def failed(number, name="busy", queue="q", error=None, log="x" * 500):
    error = error or traced("OSError", number, line=len(name))
    attempt = Attempt(1, "w", NOW_MS, NOW_MS, "failed", error)
    report = AttemptReport(task_id(number), 1, queue, log)
    return [
        messages.FailedAttempt(task_id(number), name, queue, 1, NOW_MS, attempt),
        messages.Reports([report]),
    ]


def member(number, name="busy", parents=()):
    return [messages.WorkflowMember(number, task_id(number), name, "q", NOW_MS, "", [*parents])]


def tick(number, schedule="busy"):
    return [messages.Tick(number, task_id(number), "q", schedule, NOW_MS)]


def released(number, value=bytes(500)):
    return [messages.Result(f"celery-task-meta-{own_id(number)}", value, NOW_MS + DAY_MS)]


def word(number):
    return "".join(chr(ord("a") + int(digit)) for digit in str(number))


def write(store, changes, now_ms=NOW_MS, reserve_bytes=0, floor_bytes=0):
    index = store.status.through
    for change in changes:
        if isinstance(change, messages.Outcomes):
            for rows in change.groups.values():
                rows[:] = [(*row, index + 1, NOW_MS, None) for row in rows]
    entries = Raw(encode([EntryChanges(index + 1, NOW_MS, changes)]))
    store.write(
        Batch(index, NOW_MS, index + 1, NOW_MS, now_ms, entries, reserve_bytes, None, floor_bytes)
    )


def flood(store, changes_of, after_each=lambda first: None):
    """Write rows until the history has been over its limit several times."""
    times_over = 0
    for first in count(1_000, 300):
        write(store, [x for number in range(first, first + 300) for x in changes_of(number)])
        after_each(first)
        times_over += store.status.size_bytes > MIB
        write(store, [])
        assert store.status.size_bytes <= MIB
        if times_over == 5:
            store.check()
            return first + 299


def rare_answers(store):
    keys = [released(number)[0].key for number in RARE]
    return (
        [store.ask(history.RecordCall(task_id(x))) for x in [*RARE, *(100 + x for x in RARE)]],
        store.ask(history.StatisticsCall(name="nightly")).names,
        store.ask(history.ErrorsCall(name="nightly")).groups,
        store.ask(history.WorkflowCall(task_id(1))).tasks,
        store.ask(history.ScheduleRunsCall("nightly")).runs,
        tasks.results(store.db, GetResults(keys)),
        store.ask(GetNotes("audit")),
    )


@pytest.fixture
def store(open_store):
    """A history with a nightly job in every table. Its results have expired, or it is dead."""
    store = open_store(bytes_max=MIB)
    for number in RARE:
        changes = finished(number, "nightly", result=bytes(3_000), ttl_ms=0) + released(number)
        changes += member(number, "nightly", [1]) + tick(number, "nightly")
        write(store, changes + failed(100 + number, "nightly", log="x" * 4_000))
    store.add_note(AddNote("audit", b"paused", 10))
    return store


FLOODS = {
    "tasks": finished,
    "tasks in blocks": plain,
    "tasks in many queues": lambda n: finished(n, queue=f"q{n % 100}"),
    "cancelled tasks": lambda n: finished(n, "nightly", state="cancelled"),
    "failures": failed,
    "failures in many queues": lambda n: failed(n, queue=f"q{n}"),
    "groups of errors": lambda n: failed(n, error=f"no user {word(n)}", log=""),
    "results": lambda n: finished(n) + released(n, bytes(1_000)),
    "expired tasks": lambda n: finished(n, ttl_ms=0),
    "workflows": lambda n: member(n, parents=[n - n % 5]),
    "runs of a schedule": tick,
    "timelines": lambda n: [messages.TimelineEvents(task_id(n), n, "q", [Died(NOW_MS)] * 9)],
}


@pytest.mark.parametrize("what", sample_of(FLOODS, list(FLOODS)[:2], pytest.mark.slow))
def test_the_rare_survives_a_flood(store, what):
    expected = rare_answers(store)
    flood(store, FLOODS[what])
    assert rare_answers(store) == expected
    assert store.status.trimmed_until_ms or store.status.results_cut_at_ms


def test_the_rare_survives_when_sizes_are_estimated_from_a_sample(store, monkeypatch):
    monkeypatch.setattr(trimming, "_SAMPLE_BYTES", MIB // 4)
    expected = rare_answers(store)
    flood(store, failed)
    assert rare_answers(store) == expected


def test_charts_do_not_displace_tasks_or_the_audit_log(store):
    expected = rare_answers(store)
    for _ in range(200):
        store.add_note(AddNote("charts", bytes(8_000), 2_000))
    write(store, [])
    assert rare_answers(store) == expected and store.status.size_bytes <= MIB


def test_erasures_are_trimmed_only_when_they_fill_most_of_the_history(store):
    expected = rare_answers(store)
    insert = f"{NUMBERS} INSERT INTO erasures SELECT randomblob(16), n, {NOW_MS} FROM numbers"
    store.db.execute(insert, (str([*range(30_000)]),))
    for _ in range(2):
        write(store, [])
    assert rare_answers(store) == expected and store.status.size_bytes <= MIB
    assert store.db.execute("SELECT count(*) FROM erasures").fetchone()[0] > 7_000


@pytest.mark.parametrize(("every", "is_first_kept"), [(50, True), (2, False)])
def test_a_busy_task_keeps_its_failures_unless_they_are_frequent(open_store, every, is_first_kept):
    store = open_store(bytes_max=MIB)

    def mark_as_retried(first):
        store.db.execute("UPDATE tasks SET attempts = 2 WHERE sequence % ? = 0", (every,))

    last = flood(store, finished, mark_as_retried)
    numbers = store.numbers()
    assert (1_000 in numbers) == is_first_kept and 1_001 not in numbers
    assert numbers[-600:] == [*range(last - 599, last + 1)]


@pytest.mark.parametrize(("busy", "sizes"), [(finished, (9_000, 0)), (plain, (12_000, 150))])
def test_busy_tasks_with_expired_results_make_space_for_readable_ones(open_store, busy, sizes):
    store = open_store(bytes_max=MIB)
    readable, expired = map(bytes, sizes)
    write(store, [x for number in range(1, 51) for x in finished(number, "a", result=readable)])
    flood(store, lambda number: busy(number, result=expired, ttl_ms=0))
    assert store.numbers(name="a") == [*range(1, 51)] and not store.status.results_cut_at_ms


def emitted(number):
    chunk = FeedChunk(0, 1, 300, 1, bytes(300))
    return [messages.FeedChunks([Emitted(task_id(number), number, "q", chunk)])]


RESULTS = {
    "outcomes": lambda n: finished(n, "reader"),
    "outcomes in blocks": lambda n: plain(n, name="reader"),
    "result values": lambda n: released(n, bytes(300)),
    "feeds": emitted,
}


def has_result(store, number):
    (value,) = tasks.results(store.db, GetResults([released(number)[0].key]))
    chunks = feeds.read(store.db, GetFeed(task_id(number), number, 0))
    return bool(value.value or chunks or store.outcome(number))


RECORDS = {
    "expired tasks": lambda n: finished(n, ttl_ms=0),
    "expired tasks of the same name": lambda n: finished(n, "reader", ttl_ms=0),
    "tasks of Celery": lambda n: finished(n, result=None),
    "failures": failed,
    "expired values": lambda n: [messages.Result(f"key-{n}", bytes(500), NOW_MS)],
}


@pytest.mark.parametrize("result", RESULTS)
@pytest.mark.parametrize("record", sample_of(RECORDS, list(RECORDS)[1:3], pytest.mark.slow))
def test_records_go_before_results_that_take_most_of_the_space(open_store, result, record):
    store, numbers = open_store(bytes_max=2 * MIB), range(1, 2_001)
    write(store, [x for number in numbers for x in RESULTS[result](number)])
    for first in range(10_000, 15_000, 500):
        write(store, [x for number in range(first, first + 500) for x in RECORDS[record](number)])
    write(store, [])
    assert store.status.size_bytes <= 2 * MIB
    assert all(has_result(store, number) for number in numbers[::20])
    assert store.status.cut == messages.Cut()


@pytest.mark.parametrize("result", RESULTS)
def test_results_beyond_the_limit_are_cut_and_leave_rare_records_their_share(store, result):
    expected = rare_answers(store)
    last = flood(store, RESULTS[result])
    assert rare_answers(store) == expected
    assert has_result(store, last) and not has_result(store, 1_000)
    assert store.status.cut.until_ms > NOW_MS and not store.status.cut.index


def test_a_result_is_a_record_once_it_has_expired(open_store):
    store = open_store(bytes_max=MIB)
    write(store, [x for n in RARE for x in finished(n, "rare", result=bytes(12_000), ttl_ms=1_000)])
    flood(store, RESULTS["outcomes"])
    assert store.numbers(name="rare") == [*RARE]
    for first in (50_000, 50_300):
        changes = [x for n in range(first, first + 300) for x in RESULTS["outcomes"](n)]
        write(store, changes, now_ms=NOW_MS + 1_000)
    assert len(store.numbers(name="rare")) < len(RARE)


class Disk:
    """A disk of 100 MiB that the history shares with `other_bytes`."""

    def __init__(self, store, monkeypatch):
        self.store, self.other_bytes = store, 0
        monkeypatch.setattr(shutil, "disk_usage", lambda _: self)

    @property
    def free(self):
        self.store.db.execute("PRAGMA wal_checkpoint")
        return 100 * MIB - self.other_bytes - (self.store.directory / FILE_NAME).stat().st_size

    def leave(self, free_mib, now_ms=NOW_MS):
        self.other_bytes += self.free - free_mib * MIB
        for _ in range(2):
            write(self.store, [], now_ms, reserve_bytes=50 * MIB, floor_bytes=20 * MIB)


@pytest.mark.parametrize("result", ["outcomes", "result values"])
def test_a_short_disk_takes_records_at_its_reserve_and_results_at_its_floor(
    open_store, monkeypatch, result
):
    store, large = open_store(), bytes(MIB // 4)
    disk = Disk(store, monkeypatch)
    for number in range(1, 33):
        outcome = finished(number, result=large)
        write(store, outcome if result == "outcomes" else released(number, large))
        write(store, finished(100 + number, result=large, ttl_ms=0))

    def left():
        records = sum(number > 100 for number in store.numbers())
        return records, sum(has_result(store, number) for number in range(1, 33))

    disk.leave(51)
    assert left() == (32, 32) and not store.is_disk_short
    disk.leave(21)
    assert left() == (0, 32) and store.is_disk_short and disk.free > 28 * MIB
    with pytest.raises(DiskNearlyFull):  # No gap is filled at the expense of the reserve.
        store.merge(messages.RowPage("results", [], 0, None))
    disk.leave(16)
    assert 12 < left()[1] < 17 and has_result(store, 32) and disk.free >= 19 * MIB
    assert bool(store.status.cut.index) == (result == "result values")
    disk.leave(48, now_ms=NOW_MS + DAY_MS)  # The results have expired.
    assert disk.free >= 49 * MIB and not store.is_disk_short


def refill(store, source, meanwhile=lambda: None):
    before = store.status
    store.fill(messages.IndexGap(0, before.through, 0, 0), source)
    meanwhile()
    store.close_cut(messages.Refilled(before, source.status))


@pytest.mark.parametrize("is_short_again", [False, True])
def test_a_cut_ends_with_a_copy_from_a_peer_unless_more_was_removed(open_store, is_short_again):
    store, peer = open_store(), open_store("peer")
    for each in (store, peer):
        write(each, [x for number in range(1, 9) for x in released(number, bytes(MIB // 2))])

    def shorten(now_ms=NOW_MS + 1):
        with pytest.raises(DiskNearlyFull):
            write(store, [], now_ms, reserve_bytes=2**60, floor_bytes=2**60)
        write(store, [messages.Result(released(1)[0].key, None)])

    shorten(NOW_MS)
    assert not has_result(store, 2) and store.status.cut.until_ms == NOW_MS + DAY_MS
    refill(store, peer, shorten if is_short_again else lambda: None)
    assert not has_result(store, 1), "a result that was deleted before the copy came back"
    assert has_result(store, 2) == (store.status.cut == messages.Cut()) == (not is_short_again)


def test_a_gap_that_is_filled_from_a_cut_history_becomes_a_cut(store, open_store):
    flood(store, RESULTS["result values"])
    rebuilt, through = open_store("rebuilt"), store.status.through
    rebuilt.write(Batch(through, NOW_MS, through + 1, NOW_MS, NOW_MS, Raw(encode([])), 0))
    rebuilt.fill(rebuilt.status.gaps[0], store)
    assert rebuilt.status.gaps == [] and rebuilt.status.cut.until_ms == NOW_MS + DAY_MS


def test_large_results_are_removed_one_at_a_time(open_store):
    store = open_store(bytes_max=4 * MIB)
    for number in range(1, 30):
        write(store, finished(number, result=bytes(MIB // 4)))
        assert len(store.numbers()) >= min(number, 14)


@pytest.mark.parametrize(
    "damage",
    ["kinds SET bytes = -1e9", "kinds SET bytes = 1e12", "usage SET bytes = 1e12"],
)
def test_sizes_that_damage_has_changed_are_counted_again(store, damage):
    expected = rare_answers(store)
    store.db.execute(f"UPDATE {damage}")
    flood(store, finished)
    assert rare_answers(store) == expected
