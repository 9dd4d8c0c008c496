"""Positions, notes and failures of steps in the state machine."""

import msgspec
import pytest
from tests.support.state_machine.machines import START_AT_MS, task_id, use_entry_version
from tests.support.state_machine.reloading import Cluster

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Checkpoint,
    EnqueuePart,
    Fail,
    FailItem,
    Lease,
    RecordFailures,
    RecordStep,
    ReplayLease,
    Requeue,
    RequeueItem,
    Signal,
    StartWaits,
    WaitItem,
    WorkerLease,
)
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask
from raftq.protocol.steps import FailedStep


def caught(name, position, note=b"exception"):
    return FailedStep(name, position, "OSError: no route", True, note)


def escaped(name, position, note=b""):
    return FailedStep(name, position, "OSError: no route", False, note)


class Running(Cluster):
    """Holds the lease of task 1."""

    def __init__(self):
        super().__init__()
        self.add(1)
        self.take()

    def take(self, queue="q"):
        self.leases += 1
        reply = self.one(ReplayLease([queue], 1, 10_000, "w", f"r{self.leases}", 0, True))
        self.machine.add_worker_hints(reply, isolates=True)
        (self.held,) = reply.leases
        return self.held

    def step(self, name, position, *failures, note=b""):
        return self.one(RecordStep(self.held.token, name, b"", [], position, note, list(failures)))

    def failed(self, *failures, **more):
        return self.one(RecordFailures(self.held.token, list(failures), **more))

    def wait(self, name, **what):
        return self.one(StartWaits([WaitItem(self.held.token, name, **what)])).items[0]

    def time_out(self, name, position):
        self.wait(name, timeout_ms=0, signals=["yes"], position=position)
        self.take()

    def end_attempt(self, error="outage", is_final=False):
        self.one(Fail([FailItem(self.held.token, error, 0, is_final)]))

    def die_and_retry(self, from_step=None, error="outage"):
        self.end_attempt(error, is_final=True)
        return self.one(RetryTask(task_id(1), from_step=from_step))

    @property
    def listed(self):
        return self.machine.steps(task_id(1))

    @property
    def names(self):
        return [each.name for each in self.listed.steps]

    @property
    def failures(self):
        return [(each.name, each.position, each.is_replayed) for each in self.listed.failures]


@pytest.fixture
def task():
    return Running()


def test_a_step_keeps_its_position_and_note_and_records_the_failures_before_it(task):
    step = task.step("refund", 5, caught("ship", 4), caught("ship", 2), note=b"digest").step
    assert (step.position, step.note, task.listed.steps) == (5, b"digest", [step])
    assert task.failures == [("ship", 2, True), ("ship", 4, True)]
    assert task.listed.failures[0].at_ms == START_AT_MS


def test_failures_are_recorded_with_an_existing_step_and_not_with_a_rejected_one(task):
    first = task.step("refund", 2).step
    assert task.step("refund", 3, caught("ship", 1)).step == first
    children = [EnqueuePart("q", [NewTask(task_id(1), b"the id is taken")])]
    rejected = task.one(RecordStep(task.held.token, "x", b"", children, 5, b"", [caught("y", 4)]))
    assert rejected.code and task.failures == [("ship", 1, True)]


def test_a_delayed_duplicate_does_not_bring_back_a_withdrawn_failure(task):
    task.failed(caught("ship", 1))
    task.pass_wall_ms(1_000)
    task.failed(escaped("ship", 1))
    assert not task.failed(caught("ship", 1)).is_changed
    assert task.failures == [("ship", 1, False)] and task.listed.failures[0].at_ms == START_AT_MS


def test_the_failures_that_ended_attempts_do_not_accumulate(task):
    task.failed(caught("ship", 1), escaped("ship", 2, b"note"), escaped("bill", 3))
    for position in (4, 5, 6):
        task.failed(escaped("ship", position))
    assert [position for _, position, _ in task.failures] == [1, 2, 3, 6]


def test_only_the_holder_of_the_lease_records_failures(task):
    stale = task.held.token
    task.end_attempt()
    task.take()
    assert task.one(RecordFailures(stale, [caught("ship", 1)])).code == "lease_lost"
    task.one(Cancel([task_id(1)]))
    assert task.failed(caught("ship", 1)).code == "cancelled"
    assert task.failures == []


def test_failures_and_backoffs_record_no_step_and_keep_the_count_of_attempts(task):
    task.step("ship", 1)
    task.end_attempt()
    task.take()
    task.failed(caught("ship", 2))
    assert task.wait("ship", timeout_ms=500, is_backoff=True).state == "scheduled"
    assert task.listed.wait.is_backoff
    task.pass_wall_ms(500)
    assert (task.take().attempt, task.names, task.listed.wait) == (2, ["ship"], None)


@pytest.mark.parametrize(
    "what", [{}, {"timeout_ms": 1, "signals": ["yes"]}, {"timeout_ms": 1, "tasks": [task_id(2)]}]
)
def test_a_backoff_is_only_a_delay(task, what):
    assert task.wait("ship", is_backoff=True, **what).error_code == "invalid_request"


@pytest.mark.parametrize(
    ("what", "kind"),
    [
        ({"timeout_ms": 5}, "sleep"),
        ({"timeout_ms": 5, "signals": ["no"]}, "timeout"),
        ({"signals": ["yes"]}, "signal"),
        ({"tasks": [task_id(2)]}, "tasks"),
    ],
)
def test_the_step_that_ends_a_wait_gets_its_position_and_note(task, what, kind):
    task.add(2, "other")
    task.wait("wait", position=3, note=b"version", **what)
    task.one(Signal(task_id(1), "yes", b""))
    task.succeed("other")
    task.pass_wall_ms(5)
    (step,) = task.listed.steps
    assert (step.kind, step.position, step.note) == (kind, 3, b"version")


@pytest.mark.parametrize(
    ("history", "granted"),
    [
        (lambda task: task.failed(escaped("ship", 1)), [1, 1]),
        (lambda task: (task.failed(caught("ship", 1)), task.failed(escaped("ship", 1))), [1, 1]),
        (lambda task: task.step("charge", 1, note=b"digest"), [0, 1]),
        (lambda task: task.failed(caught("ship", 1)), [0, 0]),
        (lambda task: (task.wait("ship", timeout_ms=0, is_backoff=True), task.take()), [0, 0]),
    ],
    ids=["escaped", "withdrawn", "step", "replayed", "backoff"],
)
def test_a_worker_gets_only_the_tasks_that_it_can_replay(task, history, granted):
    history(task)
    task.one(Requeue([RequeueItem(task.held.token)]))
    counts = []
    for lease in (Lease(["q"], 1, 100, "a", "r"), WorkerLease(["q"], 1, 100, "b", "r", 0, True)):
        leases = task.one(lease).leases
        counts.append(len(leases))
        for each in leases:
            task.one(Requeue([RequeueItem(each.token)]))
        task.pass_wall_ms(limits.PASSED_OVER_MS)
    assert counts == granted and task.take().task_id == task_id(1)


def test_a_task_with_only_failures_reports_them_separately_from_steps(task):
    assert task.held.keeps_failures and not task.held.has_failures
    task.failed(escaped("ship", 1))
    task.end_attempt()
    assert task.take().has_failures and not task.held.has_steps


def test_a_restart_drops_the_records_from_the_lowest_position_of_a_name(task):
    task.step("later", 5, caught("early", 1), caught("ship", 3), caught("ship", 4))
    task.step("concurrent", 2)
    task.failed(divergence="it skipped a step")
    assert task.listed.divergence == "it skipped a step"
    assert task.die_and_retry("unknown").code == "invalid_request"
    task.one(RetryTask(task_id(1), from_step="ship"))
    assert (task.names, task.failures) == (["concurrent"], [("early", 1, True)])
    assert (task.listed.restarts, task.listed.divergence) == (1, "")


@pytest.mark.parametrize(
    ("from_step", "names", "failures"),
    [
        ("old", [], 0),
        ("new", ["old"], 0),
        ("old again", ["old", "new"], 0),
        ("ship", ["old", "new", "old again"], 0),
        ("refund", ["old", "new", "old again"], 1),
    ],
)
def test_a_restart_orders_the_steps_of_old_workers_as_they_were_stored(
    task, from_step, names, failures
):
    task.one(Checkpoint(task.held.token, "old", b""))
    task.step("new", 1)
    task.one(Checkpoint(task.held.token, "old again", b""))
    task.step("refund", 3, caught("ship", 2))
    task.die_and_retry(from_step)
    assert (task.names, len(task.failures)) == (names, failures)


def test_a_retry_repeats_the_wait_that_the_worker_reported_whatever_the_error_says(task):
    task.failed(caught("before", 1))
    task.time_out("approval", 2)
    task.failed(caught("in the handler", 3), escaped_wait="approval")
    task.die_and_retry(error="ExceptionGroup: 1 sub-exception")
    assert (task.names, task.failures) == ([], [("before", 1, True)])


def test_a_retry_keeps_a_wait_that_did_not_end_the_last_attempt(task):
    task.time_out("approval", 1)
    task.failed(escaped_wait="approval")
    task.end_attempt()
    task.take()
    task.die_and_retry(error="WaitTimeout: of another task")
    assert task.names == ["approval"]


def test_a_retry_keeps_a_wait_after_which_a_step_was_recorded(task):
    task.time_out("approval", 1)
    task.step("remind", 2)
    task.failed(escaped_wait="approval")
    task.die_and_retry()
    assert task.names == ["approval", "remind"]


def test_a_task_at_the_limit_of_failures_can_still_withdraw_one(task):
    task.failed(*[caught("ship", 1 + each, b"") for each in range(limits.STEP_FAILURES_MAX)])
    assert task.failed(caught("ship", 20_000)).code == "invalid_request"
    assert task.failed(escaped("ship", 1)).is_changed


def test_notes_have_a_limit_of_their_own(task, monkeypatch):
    monkeypatch.setattr(limits, "STEP_BYTES_MAX", 10)
    monkeypatch.setattr(limits, "STEP_NOTES_BYTES_MAX", 100)
    assert task.step("a", 1, note=bytes(100)).is_new
    assert task.step("b", 2, note=b"x").code == "payload_too_large"
    assert task.failed(escaped("b", 2)).code == "payload_too_large"
    assert task.wait("b", timeout_ms=1, position=2, note=b"x").error_code == "payload_too_large"


def test_failures_count_against_the_memory_of_all_tasks_until_the_task_ends(task, monkeypatch):
    task.failed(caught("ship", 1, bytes(1_000)))
    assert task.machine.durable_bytes > 1_000
    monkeypatch.setattr(limits, "DURABLE_BYTES_MAX", 100)
    assert task.failed(caught("ship", 2)).code == "queue_full"
    assert task.failed(escaped("ship", 1)).is_changed
    task.one(Ack([AckItem(task.held.token)]))
    assert task.machine.durable_bytes == 0


def test_the_state_hash_covers_every_part_of_a_record():
    histories = [
        lambda task: task.step("a", 1),
        lambda task: task.step("a", 2),
        lambda task: task.step("a", 1, note=b"x"),
        lambda task: task.failed(caught("a", 1)),
        lambda task: task.failed(caught("a", 2)),
        lambda task: task.failed(caught("b", 1)),
        lambda task: task.failed(caught("a", 1, b"other")),
        lambda task: task.failed(escaped("a", 1, b"other")),
        lambda task: task.failed(escaped_wait="a"),
        lambda task: task.failed(divergence="a"),
    ]
    hashes = set()
    for history in histories:
        history(task := Running())
        hashes.add(task.machine.state_hash)
    assert len(hashes) == len(histories)


def test_version_7_writes_its_released_rows_and_keeps_no_failures(monkeypatch):
    use_entry_version(monkeypatch, 7)
    cluster = Cluster()
    cluster.add(1)
    reply = cluster.one(WorkerLease(["q"], 1, 10_000, "w", "r", 0, True))
    cluster.machine.add_worker_hints(reply, isolates=True)
    assert not reply.leases[0].keeps_failures
    cluster.one(Checkpoint(reply.leases[0].token, "charge", b"1"))
    step = ["charge", "value", START_AT_MS, b"1", ""]
    chunks = [msgspec.msgpack.decode(each) for each in cluster.machine.dump()]
    assert [40, [[1, [[step], None, [], None, 0, 7, 0, 0]]]] in chunks
