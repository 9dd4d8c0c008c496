"""Durable tasks behave alike in testing mode and on a cluster."""

from uuid import uuid4

import pytest
from tests.integration.parity import durable_tasks as tasks
from tests.integration.parity.application import app, effects
from tests.integration.parity.tasks import log

from raftq import Conflict


def recorded(steps):
    return [(step.name, step.kind) for step in steps.steps]


def test_a_task_continues_after_each_kind_of_wait(site, execution):
    job = tasks.order[execution].enqueue()
    steps = site.suspended(job, "signal:approved|rejected")
    assert recorded(steps) == [
        ("charge", "value"),
        ("cool-off", "sleep"),
        ("start", "value"),
        ("collect", "tasks"),
    ]
    assert [reason.rule for reason in job.why().reasons] == ["signal"]
    assert job.progress() == "waiting"
    job.signal("rejected", "accounting")
    assert site.result(job) == [[2, 4], "rejected", "accounting", 1]
    assert (effects(), job.status().errors, job.steps().steps) == (["charge"], [], [])
    with pytest.raises(Conflict):
        job.signal("approved")


def test_a_suspended_task_can_be_cancelled(site):
    job = tasks.read_signals["thread"].enqueue()
    site.suspended(job, "signal:number")
    job.cancel()
    assert site.failure(job).state == "cancelled"


def test_each_step_has_its_own_attempts_and_idempotency_key(site, execution):
    assert site.result(tasks.fail_once_per_step[execution].enqueue()) == ["a", "b", "c"]
    attempts, keys = zip(*effects()[::2], strict=True)
    assert attempts == (1, 2, 2, 2, 2, 2)
    assert keys[::2] == keys[1::2] and len(set(keys)) == 3


def test_a_crash_repeats_no_recorded_step(site):
    job = tasks.crash_after_wait.enqueue()
    site.suspended(job, "signal:go")
    job.signal("go")
    site.crash(job)
    assert (site.result(job), effects()) == ("first", ["first"])


def test_signals_are_received_once_each_and_in_order(site, execution):
    job = tasks.read_signals[execution].enqueue()
    job.signal("number", 1)
    job.signal("number", "two")
    site.suspended(job, "signal:number#3")
    job.signal("number", 3)
    assert site.result(job) == [1, "unreadable", 3]


def test_a_caught_timeout_is_replayed(site, execution):
    assert site.result(tasks.time_out[execution].enqueue(True)) == "timed out"


def test_an_uncaught_timeout_is_final_and_a_retry_waits_again(site, execution):
    job = tasks.time_out[execution].enqueue(False)
    assert site.failure(job).remote_type == "raftq.worker.errors.WaitTimeout"
    assert (job.status().failures, recorded(job.steps())) == (1, [("signal:approved", "timeout")])
    job.signal("approved", "late")
    site.client.retry(job.id)
    assert site.result(app.job(job.id)) == "late"


def test_join_raises_the_failure_of_a_child(site, execution):
    assert site.result(tasks.join_failed_child[execution].enqueue()) == [3, "dead", "give up"]


def test_the_timeout_of_a_join_leaves_the_child_alone(site, execution):
    assert site.result(tasks.join_late_child[execution].enqueue()) == ["scheduled", "cancelled"]


def test_join_rejects_an_unknown_task(site):
    job = tasks.join_unknown_task["thread"].options(max_attempts=1).enqueue()
    assert site.failure(job).remote_type.endswith("UnknownTask")


def test_spawn_raises_if_a_key_is_taken(site, execution):
    key = str(uuid4())
    holder = log.options(unique_key=key, delay="1h").enqueue("holder")
    assert site.result(tasks.spawn_taken_key[execution].enqueue(key)) == "taken"
    holder.cancel()


def test_follow_ups_start_with_their_step_or_at_the_end(site, execution):
    job = tasks.follow_up_in_step[execution].enqueue()
    site.suspended(job, "signal:go")
    site.until(effects)
    assert effects() == ["from the step"]
    job.signal("go")
    site.until(lambda: len(effects()) > 1)
    assert effects() == ["from the step", "from the task"]


def test_a_swallowed_suspension_still_suspends(site, execution):
    assert site.result(tasks.swallow_suspension[execution].enqueue()) == "rested"


def test_raising_suspended_is_an_ordinary_failure(site, execution):
    job = tasks.raise_suspended[execution].options(max_attempts=1).enqueue()
    assert site.failure(job).remote_type == "raftq.worker.errors.Suspended"


def test_hooks_see_a_suspension_as_a_normal_exit(site, execution):
    site.finished(tasks.time_out[execution].options(headers={"trace": ""}).enqueue(True))
    assert effects() == ["enter", "exit"] * 3


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("repeated name", "'first' is used twice"),
        ("invalid name", "invalid step name ''"),
        ("wait in a step", "inside step 'outer'"),
        ("key outside a step", "idempotency_key belongs to a step"),
        ("unstorable value", "step 'object'"),
        ("large value", "the value of step 'large' takes"),
        ("large total", "step 'b' was not recorded"),
        ("no space for a wait", "cannot wait at step 'a name that does not fit'"),
    ],
)
def test_a_misused_step_is_final_and_keeps_earlier_steps(site, execution, mistake, text):
    job = tasks.misuse[execution].enqueue(mistake)
    failure = site.failure(job)
    assert failure.remote_type == "raftq.worker.errors.InvalidStep"
    assert text in failure.remote_message
    assert (job.status().failures, effects()) == (1, ["first"])
    assert recorded(job.steps())[0] == ("first", "value")


def test_secrets_are_masked_in_the_names_and_errors_of_steps(site):
    job = tasks.leak_in_step.enqueue("correct horse")
    assert site.failure(job).remote_message == "'***'"
    assert recorded(job.steps()) == [("log in with ***", "value")]
