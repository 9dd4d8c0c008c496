"""Timelines and children, from log entries with chosen times to the record that a node returns."""

from itertools import pairwise

import msgspec
import pytest
from tests.support.fakes.recorded_history import Recording
from tests.support.real_nodes.history import payload
from tests.support.state_machine.machines import START_AT_MS, task_id

from raftq.history.messages import GetPage
from raftq.protocol import commands, limits
from raftq.protocol.commands import Ack, AckItem, EnqueuePart, Fail, FailItem, WaitItem
from raftq.protocol.history import (
    Coverage,
    Erase,
    RecordCall,
    RetryTask,
    StatisticsCall,
    WorkflowCall,
    WorkflowsCall,
)
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.steps import FailedStep
from raftq.server.history.answers import _complete, answer_from_memory

DAYS_MS = 3 * limits.DAY_MS


class Story(Recording):
    """Task 1 of the queue `a`. Each method first lets `ms` milliseconds pass."""

    def __init__(self, open_store):
        super().__init__()
        self.store, self.token, self.position = open_store(), 0, 0

    def enqueue(self, number=1, **fields):
        self.apply(commands.Enqueue("a", [NewTask(task_id(number), payload("order"), **fields)]))

    def start(self, ms, queue="a"):
        call = commands.ReplayLease([queue], 1, 60_000, "w", f"run-{self.index}", 0, True)
        (lease,) = self.apply(call, wall_ms=ms)[0].leases
        self.token = lease.token

    def step(self, ms, name, run_ms, children=(), failures=(), durations=()):
        self.position += 1
        parts = [EnqueuePart(queue, [*tasks]) for queue, tasks in children]
        times = [(self.position, run_ms, 0), *durations]
        fields = (self.token, name, b"", parts, self.position, b"", [*failures], times)
        self.apply(commands.TimedStep(*fields), wall_ms=ms)

    def wait(self, ms, name, **what):
        self.position += 1
        item = WaitItem(self.token, name, position=self.position, **what)
        self.apply(commands.StartWaits([item]), wall_ms=ms)

    def fail(self, ms, **how):
        self.apply(Fail([FailItem(self.token, "OSError", **how)]), wall_ms=ms)

    def end(self, ms, follow_ups=()):
        self.apply(Ack([AckItem(self.token, b"", [*follow_ups])]), wall_ms=ms)

    def read(self, call, ms=0):
        stored, now_ms = self.store.catch_up(self).ask(call), self.wall_at_ms + ms
        return _complete(self.machine, call, stored, Coverage(), now_ms, now_ms)

    def record(self, number=1, ms=0, scope=()):
        report = self.read(RecordCall(task_id(number), [*scope]), ms)
        phases = report.timeline.phases
        assert all(a.ended_at_ms == b.began_at_ms for a, b in pairwise(phases))
        assert all(0 <= row.left <= row.right <= 1 for row in (*phases, *report.timeline.rows))
        return report

    def phases(self, number=1, ms=0):
        return [(x.kind, x.duration_ms) for x in self.record(number, ms).timeline.phases]


@pytest.fixture
def story(open_store):
    return Story(open_store)


def bars(timeline):
    """Return the kind, the name, the start and the duration of each row."""
    return [
        (x.kind, x.name, x.began_at_ms and x.began_at_ms - START_AT_MS, x.duration_ms)
        for x in timeline.rows
    ]


def children(numbers, name="pack", **fields):
    return [NewTask(task_id(number), payload(name), **fields) for number in numbers]


def test_a_plain_task_needs_no_events(story):
    story.enqueue()
    story.start(40)
    assert story.phases(ms=7) == [("queued", 40), ("running", 7)]
    story.end(300)
    assert story.phases(ms=999) == [("queued", 40), ("running", 300)]
    assert story.store.db.execute("SELECT * FROM timelines").fetchall() == []


@pytest.mark.parametrize("count", [16, 35])
def test_each_task_keeps_its_step_of_a_shared_entry(story, count):
    steps = []
    for number in range(1, count + 1):
        story.enqueue(number)
        story.start(1)
        steps.append(commands.TimedStep(story.token, "s", b"", [], 1, b"", [], [(1, number, 0)]))
    story.apply(*steps, wall_ms=100)
    for number in range(1, count + 1):
        rows = story.record(number).timeline.rows
        assert [row.duration_ms for row in rows if row.name == "s"] == [number]


def test_delay_backoff_death_and_queue_are_told_apart(story):
    story.enqueue(delay_ms=500)
    assert story.phases(ms=100) == [("delayed", 100)]
    story.start(520)
    story.fail(30, delay_ms=2_000)
    assert story.phases(ms=5)[-1] == ("backoff", 5)
    story.start(2_007)
    story.fail(40, is_final=True)
    story.apply(RetryTask(task_id(1)), wall_ms=60_000)
    assert story.phases(ms=3)[-2:] == [("dead", 60_000), ("queued", 3)]
    story.start(9)
    assert story.phases(ms=1)[-3:] == [("dead", 60_000), ("queued", 9), ("running", 1)]
    story.end(50)
    assert story.phases() == [
        *[("delayed", 500), ("queued", 20), ("running", 30), ("backoff", 2_000), ("queued", 7)],
        *[("running", 40), ("dead", 60_000), ("queued", 9), ("running", 50)],
    ]
    timeline = story.record().timeline
    assert [row.name[-1] for row in timeline.rows if row.kind == "attempt"] == ["1", "2", "3"]
    assert not timeline.notice


def test_waiting_for_a_dependency_is_not_time_in_the_queue(story):
    story.enqueue()
    story.enqueue(2, options=TaskOptions(depends_on=[task_id(1)]))
    story.start(10)
    assert story.phases(2) == [("blocked", 10)]
    story.end(90)
    story.start(5)
    story.end(20)
    assert story.phases(2) == [("blocked", 100), ("queued", 5), ("running", 20)]


def test_a_long_run_that_is_requeued_is_not_time_in_the_queue(story):
    story.enqueue()
    story.start(5)
    story.apply(commands.Requeue([commands.RequeueItem(story.token)]), wall_ms=9_000)
    story.start(6)
    story.end(7)
    assert story.phases() == [("queued", 5), ("running", 9_000), ("queued", 6), ("running", 7)]


def approved_order(story):
    story.enqueue()
    story.start(10)
    story.step(25, "reserve", 20)
    story.step(15, "fraud", 35)
    story.wait(5, "approval", signals=["yes"], until_ms=START_AT_MS + 2 * DAYS_MS)
    story.apply(commands.Signal(task_id(1), "yes", b""), wall_ms=DAYS_MS)
    story.start(8)
    story.position += 1
    failure = FailedStep("charge", story.position, "OSError", True)
    story.step(100, "refund", 20, failures=[failure], durations=[(failure.position, 30, 60)])
    story.end(2)


def test_concurrent_steps_a_held_failure_and_a_long_wait_have_their_own_times(story):
    approved_order(story)
    timeline = story.record().timeline
    assert bars(timeline) == [
        ("queued", "", 0, 10),
        ("step", "reserve", 15, 20),
        ("step", "fraud", 15, 35),
        ("signal", "approval", 55, DAYS_MS),
        ("step", "charge", DAYS_MS + 73, 30),
        ("step", "refund", DAYS_MS + 143, 20),
    ]
    assert timeline.totals_ms == {"signal": DAYS_MS, "running": 147, "queued": 18}
    assert [part.is_shortened for part in timeline.axis] == [False, True, False]
    reserve, refund = timeline.rows[1], timeline.rows[-1]
    assert reserve.right - reserve.left == pytest.approx(refund.right - refund.left, abs=1e-4)
    assert reserve.right - reserve.left > 0.1


def test_a_long_run_is_never_shortened(story):
    story.enqueue()
    story.start(2)
    story.end(50_000)
    assert len(story.record().timeline.axis) == 1


def test_without_a_history_the_missing_times_are_unknown(story):
    story.enqueue()
    story.start(10)
    story.step(25, "reserve", 20)
    story.wait(5, "nap", timeout_ms=1_000)
    story.start(1_008)
    story.wait(5, "approval", signals=["yes"])
    story.apply(wall_ms=500)
    timeline = answer_from_memory(story.machine, RecordCall(task_id(1)), Coverage()).timeline
    assert {kind for kind, ms in timeline.totals_ms.items() if ms} == {"unknown"}
    assert [row.duration_ms for row in timeline.rows if row.name] == [None, None, None]
    assert timeline.notice
    assert story.phases()[2:] == [("sleep", 1_000), ("queued", 8), ("running", 5), ("signal", 500)]


def test_a_new_round_replaces_the_timeline(story):
    story.enqueue()
    for _ in range(3):
        story.start(10)
        story.step(20, "poll", 15)
        story.apply(commands.EndRuns([commands.AgainItem(story.token, payload("order"))]))
    story.start(4)
    assert story.phases(ms=6) == [("queued", 4), ("running", 6)]
    assert story.store.db.execute("SELECT count(*) FROM timelines").fetchone() == (1,)


def test_many_steps_are_folded_and_the_slowest_stays_visible(story):
    story.enqueue()
    story.start(1)
    for number in range(200):
        story.step(30, f"page-{number}", 29 if number == 77 else 5)
    *_, group = [row for row in story.record().timeline.rows if row.kind == "group"]
    assert (group.name, group.rows, group.counts) == ("page-#", 200, {"done": 200})
    assert [row.name for row in story.record().timeline.rows if row.is_notable] == ["page-77"]


def test_of_very_many_children_all_are_counted_and_the_failed_one_is_listed(story, monkeypatch):
    monkeypatch.setattr(limits, "CHILDREN_LISTED_MAX", 10)
    story.enqueue()
    story.start(1)
    story.step(1, "fan out", 1, [("b", children(range(2, 40))), ("c", children([40], "label"))])
    story.start(1, "c")
    story.fail(1, is_final=True)
    report = story.record()
    assert report.child_counts == {"ready": 38, "dead": 1}
    assert len(report.children) == 10 and report.children[-1].name == "label"
    (group,) = [row for row in report.timeline.rows if row.kind == "group"]
    assert (group.rows, group.counts) == (10, report.child_counts)


def test_successive_loops_are_folded_apart_and_count_children_without_a_row(story, monkeypatch):
    monkeypatch.setattr(limits, "CHILDREN_LISTED_MAX", 10)
    story.enqueue()
    story.start(1)
    for part in range(1, 11):
        story.step(1, f"part {part}", 1, [("b", children(range(20 * part, 20 * part + 20)))])
    for page in range(10):
        story.step(1, f"page {page}", 1)
    groups = [(x.name, x.counts) for x in story.record().timeline.rows if x.kind == "group"]
    assert groups == [("part #, pack", {"ready": 200, "done": 10}), ("page #", {"done": 10})]


def family(story):
    """Task 1 starts 2, and 3 which depends on 2. Task 4 is its follow-up."""
    story.enqueue()
    story.start(1)
    second = children([3], "ship", options=TaskOptions(depends_on=[task_id(2)]))
    story.step(1, "spawn", 1, [("b", children([2])), ("b", second)])
    story.end(1, [EnqueuePart("secret", children([4], "audit"))])
    for queue in ("b", "b", "secret"):
        story.start(10, queue)
        story.end(20)


def test_relatives_are_linked_in_both_directions_after_they_have_left_memory(story):
    family(story)
    for _ in range(60):
        story.apply(wall_ms=limits.HOUR_MS, lease_ms=limits.MINUTE_MS)
    assert story.machine.record_of(task_id(1)) is story.machine.record_of(task_id(3)) is None
    report = story.record()
    assert [(x.name, x.state, x.step) for x in report.children] == [
        ("pack", "done", "spawn"),
        ("ship", "done", "spawn"),
        ("audit", "done", ""),
    ]
    assert [x.duration_ms for x in report.timeline.rows if x.kind == "child"] == [31, 61, 90]
    for number in (2, 3, 4):
        parent = story.record(number).started_by
        assert (parent.id, parent.name, parent.state) == (task_id(1), "order", "done")
    assert [x.counts for x in story.read(WorkflowsCall()).workflows] == [{"done": 4}]
    links = [(x.started_by, x.parents) for x in story.read(WorkflowCall(task_id(4))).tasks]
    assert links == [(None, []), (1, []), (1, [2]), (1, [])]


def test_a_scope_hides_relatives_in_other_queues(story):
    family(story)
    report = story.record(scope=["a", "b"])
    assert report.child_counts == {"done": 2} and "audit" not in repr(report)
    assert story.record(2, scope=["b"]).started_by is None
    assert [x.started_by for x in story.read(WorkflowCall(task_id(2), ["b"])).tasks] == [None] * 2


def test_a_peer_supplies_a_missing_timeline(story, open_store):
    approved_order(story)
    complete, source = story.record().timeline, story.store
    story.store = open_store("late")
    story.store.write(story.batches[-1])
    assert story.record().timeline.notice
    story.store.fill(story.store.status.gaps[0], source)
    assert story.record().timeline == complete


@pytest.mark.parametrize("is_erased", [True, False])
def test_erasure_and_retention_remove_the_events(story, is_erased):
    approved_order(story)
    assert story.record()
    story.apply(Erase(task_id(1))) if is_erased else story.apply(wall_ms=3 * DAYS_MS)
    assert story.store.catch_up(story).db.execute("SELECT * FROM timelines").fetchall() == []


def test_an_endless_chain_of_follow_ups_keeps_only_its_recent_members(story):
    story.enqueue()
    for number in range(2, 12):
        story.start(DAYS_MS)
        story.end(1, [EnqueuePart("a", children([number]))])
    assert [x.sequence for x in story.read(WorkflowCall(task_id(11))).tasks] == [1, 8, 9, 10, 11]


def test_a_released_node_is_not_sent_a_table_that_it_would_reject(story):
    approved_order(story)
    store, tables, cursor = story.store.catch_up(story), set(), (0, 0)
    while cursor is not None:
        page = store.ask(msgspec.convert([105, 0, story.index, cursor], GetPage))
        if page.rows:
            tables.add(page.table)
        cursor = page.next_cursor
    assert "tasks" in tables and "timelines" not in tables


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_cancelled_task_was_not_dead_after_its_retry(story, is_retried):
    story.enqueue()
    story.start(1)
    story.fail(1, is_final=True)
    story.apply(*[RetryTask(task_id(1))] * is_retried, wall_ms=10)
    story.apply(commands.Cancel([task_id(1)]), wall_ms=500)
    assert story.phases()[-1] == ("unknown" if is_retried else "dead", 510)


def test_a_relative_does_not_show_the_call_of_a_later_task_with_its_id(story):
    family(story)
    story.apply(Erase(task_id(2)))
    for _ in range(60):
        story.apply(wall_ms=limits.HOUR_MS, lease_ms=limits.MINUTE_MS)
    story.apply(commands.Enqueue("secret", children([2], "salary")))
    assert story.machine.task(task_id(2)).queue == "secret"
    assert "salary" not in repr(story.record(scope=["a", "b"]))


def test_children_that_have_passed_the_retention_are_not_silently_omitted(story):
    story.enqueue()
    story.start(1)
    story.step(1, "spawn", 1, [("b", children([2])), ("c", children([3]))])
    story.wait(1, "approval", signals=["yes"])
    story.start(1, "b")
    story.end(1)
    assert not story.record().timeline.notice and not story.record(scope=["a"]).timeline.notice
    for _ in range(100):
        story.apply(wall_ms=3 * limits.HOUR_MS, lease_ms=limits.MINUTE_MS)
    report = story.record()
    assert report.child_counts == {"ready": 1}
    assert report.timeline.notice and "unknown" not in report.timeline.totals_ms


def test_a_task_that_is_requeued_without_end_keeps_only_its_newest_events(story, monkeypatch):
    monkeypatch.setattr(limits, "TIMELINE_EVENTS_MAX", 5)
    monkeypatch.setattr("raftq.history.timelines._ROWS_PER_PRUNING", 1)
    story.enqueue()
    story.start(1)
    story.step(1, "spawn", 1, [("b", children([2]))])
    story.fail(1, delay_ms=10)
    for _ in range(30):
        story.start(10)
        story.apply(commands.Requeue([commands.RequeueItem(story.token, 10)]), wall_ms=5)
    report = story.record()
    assert report.child_counts == {"ready": 1} and report.timeline.notice
    assert "backoff" not in report.timeline.totals_ms, "the runs after it are missing"
    assert story.store.db.execute("SELECT count(*) FROM timelines").fetchone() == (7,)


def run_times(story):
    """Return the shortest and the longest run time of one or two attempts."""
    (counted,) = story.read(StatisticsCall(name="order")).names
    return pytest.approx((counted.run.p50, counted.run.p99), rel=0.05)


def test_the_statistics_count_all_runs_of_a_durable_task_without_its_waits(story):
    approved_order(story)
    assert run_times(story) == (147, 147)


def test_each_run_counts_for_one_attempt(story):
    story.enqueue()
    story.start(1)
    story.wait(100, "nap", timeout_ms=5_000)
    story.start(5_000)
    story.fail(200, delay_ms=10)
    story.start(10)
    story.wait(1_000, "charge", timeout_ms=5_000, is_backoff=True)
    story.start(5_000)
    story.apply(commands.Requeue([commands.RequeueItem(story.token)]))
    story.apply(commands.Signal(task_id(1), "yes", b""))
    story.start(1)
    story.wait(2_000, "approval", signals=["yes"])
    story.start(0)
    story.end(4_000)
    assert run_times(story) == (300, 7_000)


def test_each_round_counts_as_an_attempt_with_its_own_runs(story):
    story.enqueue()
    for run_ms in (100, 1_000):
        story.start(30)
        story.wait(run_ms, "nap", timeout_ms=50)
        story.start(80)
        again = commands.AgainItem(story.token, payload("order"))
        story.apply(commands.EndRuns([again]), wall_ms=run_ms)
    assert run_times(story) == (200, 2_000)
    assert story.read(StatisticsCall()).names[0].wait.p99 == pytest.approx(30, rel=0.05)


def test_rare_failures_of_an_endless_task_are_a_small_share_of_its_attempts(story):
    story.enqueue()
    for number in range(50):
        story.start(1_000)
        again = commands.EndRuns([commands.AgainItem(story.token, payload("order"))])
        story.apply(again) if number % 10 else story.fail(1, delay_ms=0)
    (counted,) = story.read(StatisticsCall()).names
    assert (counted.runs, counted.failures) == (50, 5)
    assert counted.wait.p99 == pytest.approx(1_000, rel=0.05)


def test_an_earlier_task_with_the_same_id_does_not_count_as_run_time(story):
    story.enqueue()
    story.start(1)
    story.wait(9_000, "approval", signals=["yes"])
    story.apply(commands.Cancel([task_id(1)]))
    for _ in range(60):
        story.apply(wall_ms=limits.HOUR_MS, lease_ms=limits.MINUTE_MS)
    story.enqueue()
    story.start(1)
    story.fail(100)
    assert run_times(story) == (100, 100)
