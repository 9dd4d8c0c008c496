"""Steps, waits, signals, debouncing and resumed workflows in the state machine."""

import pytest
from tests.support.state_machine.machines import START_AT_MS, task_id
from tests.support.state_machine.reloading import Cluster

from raftq.core.machine import Machine
from raftq.core.tasks.durable import Durable
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Checkpoint,
    Confirm,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    Fail,
    FailItem,
    Lease,
    Requeue,
    RequeueItem,
    SetQueue,
    SetTimeBack,
    Signal,
    StepTime,
    Suspend,
    SuspendItem,
)
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions
from raftq.protocol.steps import RecordedStep, StepKind
from raftq.protocol.wire.entries import encode_entry


@pytest.fixture
def cluster():
    return Cluster()


def test_retrying_a_dead_task_resumes_its_descendants_with_their_arguments(cluster):
    cluster.add(1), cluster.add(2, after=[1]), cluster.add(3, after=[2])
    cluster.kill()
    cluster.add(4, after=[3])
    cluster.pass_wall_ms(30 * limits.DAY_MS)
    assert cluster.states(1, 2, 3, 4) == "dead cancelled cancelled cancelled"
    assert cluster.would_resume(1) == [2, 3, 4]
    cluster.one(RetryTask(task_id(1)))
    assert [cluster.succeed() for _ in range(4)] == [b"call 1", b"call 2", b"call 3", b"call 4"]
    assert cluster.take() is None and cluster.machine.live_tasks == 0


def test_a_resumable_task_counts_against_the_quota_of_its_queue(cluster):
    cluster.one(SetQueue("small", QueueChanges(tasks_max=1)))
    cluster.add(1), cluster.add(2, "small", after=[1])
    cluster.kill()
    rejected = cluster.add(3, "small")
    assert rejected.code == "queue_full" and "retry or discard" in rejected.message
    cluster.one(RetryTask(task_id(1)))
    rejected = cluster.add(3, "small")
    assert rejected.code == "queue_full" and "retry or discard" not in rejected.message
    cluster.kill()
    cluster.one(Cancel([task_id(1)]))
    assert cluster.add(3, "small").tasks[0].created


def test_a_join_resumes_only_when_all_its_dead_parents_are_retried(cluster):
    cluster.add(1), cluster.add(2), cluster.add(3), cluster.add(4, after=[1, 2, 3])
    cluster.kill(), cluster.kill(), cluster.succeed()
    assert (cluster.would_resume(1), cluster.would_resume(1, 2)) == ([], [4])
    cluster.one(RetryTask(task_id(1)))
    cluster.succeed()
    assert cluster.states(4) == "cancelled"
    cluster.one(RetryTask(task_id(2)))
    assert [cluster.succeed(), cluster.succeed(), cluster.take()] == [b"call 2", b"call 4", None]


@pytest.mark.parametrize("command", [Cancel([task_id(2)]), DeleteQueue("other")])
def test_what_a_person_cancelled_stays_cancelled(cluster, command):
    cluster.add(1), cluster.add(2, "other", after=[1]), cluster.add(3, after=[2])
    cluster.add(4, after=[1])
    cluster.kill()
    cluster.one(command)
    cluster.one(RetryTask(task_id(1)))
    assert cluster.states(1, 2, 3, 4) == "ready cancelled cancelled blocked"
    assert cluster.machine.live_tasks == 2


def test_discarding_a_dead_task_releases_its_descendants(cluster):
    cluster.add(1), cluster.add(2, after=[1]), cluster.add(3, after=[2])
    cluster.kill()
    assert cluster.machine.live_tasks == 3
    cluster.one(Cancel([task_id(1)]))
    assert cluster.machine.live_payload_bytes == 0
    cluster.forget()
    assert cluster.machine.task(task_id(3)) is None


def test_steps_are_found_although_the_hashes_of_their_names_collide():
    steps = [RecordedStep(f"step-{number}", StepKind.VALUE, 0) for number in range(600)]
    durable = Durable(tuple(steps[:300]))
    for step in steps[300:]:
        durable.add_step(step)
    assert [durable.step(step.name) for step in steps] == steps
    durable.keep_steps(steps[100:])
    assert [durable.step(step.name) for step in steps] == [None] * 100 + steps[100:]


def test_a_step_is_recorded_once_with_its_children_and_never_by_a_stale_worker(cluster):
    cluster.add(1)
    stale = cluster.take().token
    cluster.pass_lease_ms(10_000)
    token = cluster.take().token
    assert cluster.one(Checkpoint(stale, "charge", b"stale")).code == "lease_lost"
    for number, value in ((2, b"first"), (3, b"second")):
        children = [EnqueuePart("other", [NewTask(task_id(number), b"x")])]
        assert cluster.one(Checkpoint(token, "charge", value, children)).step.value == b"first"
    assert cluster.machine.queue("other").enqueued == 1
    cluster.one(Ack([AckItem(token)]))
    assert cluster.machine.durable_bytes == 0


def test_the_log_decides_once_between_a_signal_and_its_timeout(cluster):
    cluster.add(1)
    cluster.one(Signal(task_id(1), "yes", b"early"))
    assert cluster.wait("first", signals=["no", "yes"]).state == "ready"
    assert cluster.wait("second", signals=["yes"], timeout_ms=1_000).state == "scheduled"
    assert cluster.machine.why(task_id(1)).reasons[0].rule == "signal"
    cluster.pass_wall_ms(1_000)
    cluster.one(Signal(task_id(1), "yes", b"late"))
    cluster.wait("third", signals=["yes"], timeout_ms=1_000)
    cluster.wait("fourth", signals=["yes"], timeout_ms=1_000)
    cluster.one(Signal(task_id(1), "yes", b"in time"))
    cluster.pass_wall_ms(1_000)
    assert cluster.recorded() == [
        ("first", "signal", b"early"),
        ("second", "timeout", b""),
        ("third", "signal", b"late"),
        ("fourth", "signal", b"in time"),
    ]


def test_the_result_of_a_child_outlives_its_ttl(cluster):
    cluster.add(1), cluster.add(2, "other"), cluster.add(3, "other")
    cluster.wait(tasks=[task_id(2), task_id(3)])
    cluster.succeed("other", b"two")
    cluster.forget()
    assert cluster.states(1) == "scheduled"
    cluster.kill("other")
    assert cluster.states(1) == "ready"
    children = cluster.machine.steps(task_id(1)).children
    assert [(x.state, x.result, x.error) for x in children] == [
        ("done", b"two", ""),
        ("dead", None, "outage"),
    ]


def test_a_worker_without_steps_gets_other_tasks_but_none_that_has_steps(cluster):
    cluster.add(1)
    cluster.wait(timeout_ms=0)
    cluster.add(2)
    (lease,) = cluster.one(Lease(["q"], 2, 10_000, "old", "r")).leases
    assert lease.task_id == task_id(2)
    cluster.pass_wall_ms(limits.PASSED_OVER_MS)
    assert cluster.take().task_id == task_id(1)


def test_a_retry_resumes_or_restarts_from_a_step(cluster):
    cluster.add(1)
    token = cluster.take().token
    for name in "abc":
        cluster.one(Checkpoint(token, name, b""))
    cluster.one(Fail([FailItem(token, "outage", is_final=True)]))
    assert cluster.one(RetryTask(task_id(1), from_step="z")).code == "invalid_request"
    cluster.one(RetryTask(task_id(1)))
    assert len(cluster.recorded()) == 3
    cluster.kill()
    cluster.one(RetryTask(task_id(1), from_step="b"))
    assert cluster.recorded() == [("a", "value", b"")]


def test_a_steady_stream_of_debounced_calls_runs_by_its_deadline(cluster):
    for number in range(1, 5):
        assert cluster.take() is None
        cluster.add(number, delay_ms=5_000, debounce_key="doc", debounce_max_ms=12_000)
        cluster.pass_wall_ms(3_000)
    assert cluster.succeed() == b"call 4"
    assert cluster.machine.task(task_id(1)).replaced_by == task_id(4)
    assert cluster.machine.task(task_id(4)).options == TaskOptions(order_key="debounce:doc")


def test_a_call_during_a_run_follows_it_and_replaces_its_retry(cluster):
    cluster.add(1, debounce_key="doc")
    token = cluster.take().token
    cluster.add(2, debounce_key="doc")
    assert cluster.take() is None
    cluster.one(Fail([FailItem(token, "outage", delay_ms=60_000)]))
    assert cluster.machine.task(task_id(1)).replaced_by == task_id(2)
    assert not cluster.add(1, debounce_key="doc").tasks[0].created
    assert cluster.succeed() == b"call 2"


def test_a_call_that_is_requeued_with_a_delay_does_not_hold_up_a_newer_one(cluster):
    cluster.add(1, debounce_key="doc")
    token = cluster.take().token
    cluster.add(2, debounce_key="doc", debounce_max_ms=1_000)
    cluster.one(Requeue([RequeueItem(token, limits.HOUR_MS)]))
    assert cluster.states(1, 2) == "cancelled ready"


def test_a_restart_from_a_step_keeps_the_wait_before_it(cluster):
    cluster.add(1)
    cluster.wait(signals=["approved"], timeout_ms=0)
    token = cluster.take().token
    cluster.one(Checkpoint(token, "escalate", b""))
    cluster.one(Fail([FailItem(token, "outage", is_final=True)]))
    cluster.one(RetryTask(task_id(1), from_step="escalate"))
    assert cluster.recorded() == [("wait", "timeout", b"")]


def test_the_check_of_a_prepared_task_has_no_steps(cluster):
    cluster.add(1, confirm_within_ms=1, check_queue="check")
    cluster.pass_wall_ms(1)
    token = cluster.take("check").token
    assert cluster.one(Checkpoint(token, "charge", b"")).code == "invalid_request"
    (settled,) = cluster.one(Suspend([SuspendItem(token, "nap", 1_000)])).items
    assert settled.error_code == "invalid_request"


def test_a_prepared_task_resumes_if_it_had_been_confirmed(cluster):
    cluster.add(1)
    for number in (2, 3):
        cluster.add(number, after=[1], confirm_within_ms=1_000)
    cluster.one(Confirm([task_id(2)]))
    cluster.kill()
    cluster.one(RetryTask(task_id(1)))
    assert cluster.states(2, 3) == "blocked cancelled"


def test_only_one_task_of_a_unique_key_is_predicted_to_resume(cluster):
    cluster.add(1), cluster.add(2, after=[1], unique_key="k")
    cluster.kill()
    cluster.add(3, after=[1], unique_key="k")
    assert cluster.would_resume(1) == [2]
    cluster.one(RetryTask(task_id(1)))
    assert cluster.states(2, 3) == "blocked cancelled"


def test_nothing_is_predicted_to_resume_if_the_dead_task_cannot_be_retried(cluster):
    cluster.add(1, unique_key="k"), cluster.add(2, after=[1])
    cluster.kill()
    cluster.add(3, unique_key="k")
    assert cluster.would_resume(1) == []


def _sleep_for_and_until(cluster, first):
    """Suspend one task for a week, and another until the timestamp a week from now."""
    cluster.add(first), cluster.add(first + 1)
    cluster.wait(timeout_ms=7 * limits.DAY_MS)
    cluster.wait(until_ms=cluster.wall_at_ms + 7 * limits.DAY_MS)


def _days_left(cluster, *numbers):
    ends_ms = [cluster.machine.steps(task_id(each)).wait_until_ms for each in numbers]
    return [(each - cluster.machine.wall_now_ms) / limits.DAY_MS for each in ends_ms]


def test_setting_the_time_back_shortens_no_sleep(cluster):
    _sleep_for_and_until(cluster, 1)
    cluster.pass_wall_ms(limits.DAY_MS)
    _sleep_for_and_until(cluster, 3)
    cluster.wall_at_ms -= limits.DAY_MS
    cluster.one(SetTimeBack(cluster.wall_at_ms))
    assert _days_left(cluster, 1, 2, 3, 4) == [7, 7, 7, 8]


def test_a_step_of_the_time_moves_a_sleep_but_not_a_timestamp(cluster):
    _sleep_for_and_until(cluster, 1)
    cluster.one(StepTime(cluster.wall_at_ms + limits.DAY_MS))
    assert _days_left(cluster, 1, 2) == [7, 6]


def test_a_snapshot_loads_after_a_signal_to_a_plain_task_that_has_not_started(cluster):
    cluster.enqueue(1, 2, 3)
    cluster.one(Signal(task_id(2), "yes", b"early"))
    assert [each.value for each in cluster.machine.steps(task_id(2)).signals] == [b"early"]


def test_a_death_before_the_upgrade_has_cancelled_its_descendants_permanently():
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[task_id(1)]))
    commands = [
        Enqueue("q", [NewTask(task_id(1), b""), child]),
        Lease(["q"], 1, 1_000, "old", "r"),
        Fail([FailItem(1, "outage", is_final=True)]),
    ]
    machine = Machine()
    machine.apply(encode_entry(5, 0, START_AT_MS, commands), 1)
    cluster = Cluster(machine)
    assert cluster.would_resume(1) == []
    cluster.one(RetryTask(task_id(1)))
    assert cluster.states(1, 2) == "ready cancelled"


def test_a_suspended_task_keeps_its_unique_key_like_a_running_one(cluster):
    cluster.add(1, unique_key="order 7")
    cluster.wait(signals=["approved"])
    assert cluster.add(2, unique_key="order 7", on_conflict="replace").code == "key_taken"
