"""What a history removes because of its age, its size or an erasure."""

from tests.support.fakes.recorded_history import KEPT_MS
from tests.support.real_nodes.history import payload
from tests.support.state_machine.machines import task_id

from raftq.history import database
from raftq.protocol.commands import (
    Cancel,
    Enqueue,
    Fail,
    FailItem,
    FireSchedule,
    SetQueue,
    SetSchedule,
)
from raftq.protocol.history import (
    AttemptReport,
    Erase,
    ErrorsCall,
    RecordCall,
    ReportAttempts,
    ScheduleRunsCall,
    WorkflowCall,
)
from raftq.protocol.limits import DAY_MS, HOUR_MS, MIB
from raftq.protocol.options import NewTask, QueueChanges, Schedule, TaskOptions


def tick(recording, number):
    """Fire the schedule `s`, which is created on first use."""
    if recording.machine.schedules.get("s") is None:
        recording.apply(SetSchedule("s", Schedule("a", b"p", every_ms=1_000), recording.wall_at_ms))
    entry = recording.machine.schedules.get("s")
    new = NewTask(task_id(number), payload("report"))
    recording.apply(FireSchedule("s", entry.revision, entry.next_at_ms, entry.next_at_ms + 1, new))


def fail_and_cancel(recording, error):
    (lease,) = recording.lease()
    report = AttemptReport(lease.task_id, lease.token, "a", f"log of {error}")
    recording.apply(Fail([FailItem(lease.token, error)]), ReportAttempts([report]))
    recording.apply(Cancel([lease.task_id]))


def test_tasks_stay_for_the_retention_of_their_queue_and_for_their_ttl(recording, open_store):
    recording.apply(SetQueue("short", QueueChanges(history_ms=2 * HOUR_MS)))
    recording.apply(SetQueue("long", QueueChanges(history_ms=10 * DAY_MS)))
    recording.finish([1], "short")
    recording.finish([2], "short", options=TaskOptions(result_ttl_ms=DAY_MS))
    recording.finish([3])
    recording.finish([4], "long")
    store, finished_at_ms = open_store(), recording.wall_at_ms
    for gone, age_ms in enumerate([2 * HOUR_MS, DAY_MS, KEPT_MS, 10 * DAY_MS], 1):
        recording.apply(wall_ms=finished_at_ms + age_ms - 1 - recording.wall_at_ms)
        assert store.catch_up(recording).numbers() == list(range(gone, 5))
        recording.apply(wall_ms=1)
        assert store.catch_up(recording).numbers() == list(range(gone + 1, 5))
    assert store.status.trimmed_until_ms == store.status.results_cut_at_ms == 0


def test_an_outcome_is_readable_for_exactly_its_ttl(recording, open_store):
    recording.finish([1])
    recording.finish([2], options=TaskOptions(result_ttl_ms=DAY_MS))
    store = open_store().catch_up(recording)
    for number, ttl_ms in ((1, HOUR_MS), (2, DAY_MS)):
        assert store.outcome(number, recording.wall_at_ms + ttl_ms - 1).result == b"sent"
        assert store.outcome(number, recording.wall_at_ms + ttl_ms) is None


def test_switching_off_a_queue_removes_its_records(recording, open_store):
    recording.finish([1], "private")
    recording.finish([2])
    recording.apply(SetQueue("private", QueueChanges(history_ms=0)))
    recording.finish([3], "private")
    assert open_store().catch_up(recording).numbers() == [2]


def test_only_the_last_runs_of_a_schedule_outlive_the_retention(recording, open_store):
    for number in range(1, 26):
        tick(recording, number)
        fail_and_cancel(recording, "broken")
    recording.apply(Enqueue("a", [NewTask(task_id(30), b"")]))
    recording.finish(
        [31], "b", options=TaskOptions(depends_on=[task_id(25)], on_parent_failure="run")
    )
    store = open_store().catch_up(recording)
    assert len(store.ask(WorkflowCall(task_id(31))).tasks) == 2
    recording.apply(wall_ms=16 * DAY_MS)
    store.catch_up(recording)
    runs = store.ask(ScheduleRunsCall("s")).runs
    assert [(x.state, x.error) for x in runs] == [("cancelled", "broken")] * 20
    tables = [
        name for (name,) in store.db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")
    ]
    left = {x: store.db.execute(f"SELECT count(*) FROM {x}").fetchone()[0] for x in tables}
    assert {x for x in left if left[x]} == {"status", "sqlite_sequence", "usage", "ticks"}
    assert left["ticks"] == 20
    assert store.db.execute("SELECT max(abs(bytes)) FROM usage").fetchone() == (0,)


def fill_up(recording, store, wall_ms):
    """Finish one rare task, and then 3 MB of frequent ones."""
    recording.finish([1], name="nightly")
    for first in range(100, 3_100, 100):
        recording.apply(wall_ms=wall_ms)
        recording.finish(range(first, first + 100), result=bytes(1_000))
        store.catch_up(recording)
    assert store.status.size_bytes < 1.3 * MIB
    rare, *frequent = store.numbers()
    assert rare == 1 and frequent == list(range(frequent[0], 3_100)) and len(frequent) > 300
    assert store.status.trimmed_until_ms


def test_the_size_limit_removes_the_oldest_frequent_tasks(recording, open_store):
    store = open_store(bytes_max=MIB)
    fill_up(recording, store, HOUR_MS)
    assert not store.status.results_cut_at_ms


def test_the_size_limit_reports_results_that_it_cuts_short(recording, open_store):
    store = open_store(bytes_max=MIB)
    fill_up(recording, store, 1)
    assert store.status.results_cut_at_ms


def test_the_size_limit_reports_logs_that_it_removes(recording, open_store):
    store = open_store(bytes_max=MIB)
    for number in range(1, 100):
        recording.apply(ReportAttempts([AttemptReport(task_id(number), 1, "a", "x" * 16_000)]))
    assert store.catch_up(recording).status.size_bytes < 1.3 * MIB
    assert store.status.trimmed_until_ms == recording.wall_at_ms


def test_an_erasure_leaves_nothing_in_the_file(recording, open_store):
    recording.apply(Enqueue("a", [NewTask(task_id(1), payload("mail", "ada@example.org" * 30))]))
    fail_and_cancel(recording, "OSError: ada@example.org " + "x" * 3_000)
    store = open_store().catch_up(recording)
    recording.apply(Erase(task_id(1)))
    assert store.catch_up(recording).ask(RecordCall(task_id(1))).attempts == []
    store.db.close()
    assert b"ada@example" not in (store.directory / database.FILE_NAME).read_bytes()


def test_an_erasure_reaches_the_run_of_a_schedule_that_outlived_its_task(recording, open_store):
    tick(recording, 1)
    fail_and_cancel(recording, "private")
    recording.apply(wall_ms=9 * DAY_MS)
    store = open_store().catch_up(recording)
    recording.apply(Erase(task_id(1)))
    assert [x.error for x in store.catch_up(recording).ask(ScheduleRunsCall("s")).runs] == [""]


def test_a_peer_that_missed_an_erasure_does_not_bring_the_error_back(recording, open_store):
    tick(recording, 1)
    fail_and_cancel(recording, "OSError: ada@example.org")
    peer = open_store("peer").catch_up(recording)
    recording.apply(Erase(task_id(1)))
    store = open_store()
    store.write(recording.batches[-1])
    store.fill(store.status.gaps[0], peer)
    assert store.numbers() == []
    assert [x.error for x in store.ask(ScheduleRunsCall("s")).runs] == [""]
    assert store.ask(ErrorsCall()).groups == []


def test_a_log_that_arrives_after_a_missed_erasure_is_removed(recording, open_store):
    recording.finish([1])
    store = open_store().catch_up(recording)
    recording.apply(Erase(task_id(1)))
    recording.apply(ReportAttempts([AttemptReport(task_id(1), 1, "a", "private")]))
    store.write(recording.batches[-1])
    whole, partial = open_store("whole").catch_up(recording), open_store("partial")
    recording.apply()
    partial.write(recording.batches[3])
    partial.write(recording.batches[-1])
    partial.fill(partial.status.gaps[-1], store)
    store.fill(store.status.gaps[0], whole)
    for each in (whole, store, partial):
        assert each.db.execute("SELECT * FROM attempts").fetchall() == []
