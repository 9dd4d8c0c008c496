"""At the size limit, nothing that is frequent displaces something that is rare."""

from itertools import count

import pytest
from msgspec import Raw
from tests.support.real_nodes.history import traced
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.samples import sample_of

from raftq.history import messages, tasks, trimming
from raftq.history.messages import AddNote, Batch, EntryChanges, GetNotes, GetResults, encode
from raftq.protocol import history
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


def write(store, changes):
    index = store.status.through
    for change in changes:
        if isinstance(change, messages.Outcomes):
            for rows in change.groups.values():
                rows[:] = [(*row, index + 1, NOW_MS, None) for row in rows]
    entries = Raw(encode([EntryChanges(index + 1, NOW_MS, changes)]))
    store.write(Batch(index, NOW_MS, index + 1, NOW_MS, NOW_MS, entries, 0))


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
    "tasks in many queues": lambda n: finished(n, queue=f"q{n % 300}"),
    "cancelled tasks": lambda n: finished(n, "nightly", state="cancelled"),
    "failures": failed,
    "failures in many queues": lambda n: failed(n, queue=f"q{n}"),
    "groups of errors": lambda n: failed(n, error=f"no user {word(n)}", log=""),
    "results": lambda n: finished(n) + released(n, bytes(1_000)),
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
