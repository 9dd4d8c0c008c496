"""Failed steps, divergence and races behave alike in testing mode and on a cluster."""

from uuid import uuid4

import pytest
from tests.integration.parity import saga_tasks as tasks
from tests.integration.parity.application import app, effect, effects
from tests.integration.parity.durable_tasks import CarrierDown

CARRIER_DOWN = f"{CarrierDown.__module__}.CarrierDown"


def failed_steps(job):
    return [(failure.name, failure.is_replayed) for failure in job.steps().failures]


@pytest.mark.parametrize("decorator", ["task", "durable"])
def test_a_saga_that_refunds_never_ships(site, execution, decorator):
    job = tasks.saga[decorator][execution].enqueue()
    (failure,) = site.suspended(job, "signal:survey").failures
    assert failure.name == "ship" and failure.error.endswith("CarrierDown: ship is down")
    job.signal("survey")
    assert site.result(job) == "refunded: ship is down"
    assert effects() == ["charge", "ship", "refund"]


def test_a_compensated_failure_is_final_until_a_retry_from_its_step(site, execution):
    job = tasks.compensate["durable"][execution].enqueue("raise")
    assert site.failure(job).remote_type == CARRIER_DOWN
    assert (job.status().failures, failed_steps(job)) == (1, [("ship", True)])
    site.client.retry(job.id)
    assert site.failure(app.job(job.id)).remote_type == CARRIER_DOWN
    assert effects() == ["charge", "ship", "refund"]
    site.client.retry(job.id, from_step="ship")
    assert site.result(app.job(job.id)) == "ship"
    assert effects() == ["charge", "ship", "refund", "ship"]


def test_a_compensated_failure_is_not_repaired(site, execution):
    job = tasks.compensate["durable"][execution].enqueue("raise")
    site.failure(job)
    site.client.repair(site.client.plan_repair(job.id))
    assert "not repaired" in site.failure(app.job(job.id)).remote_message
    assert effects() == ["charge", "ship", "refund"]


def test_a_repair_runs_only_the_failed_step(site):
    job = tasks.payroll.enqueue()
    site.failure(job)
    site.client.repair(site.client.plan_repair(job.id))
    assert site.result(app.job(job.id)) == "pay"
    assert effects() == ["pay", "mail", "pay"]


@pytest.mark.parametrize(("decorator", "reaction"), [("task", "raise"), ("durable", "later")])
def test_a_forgotten_failure_runs_its_step_again(site, execution, decorator, reaction):
    assert site.result(tasks.compensate[decorator][execution].enqueue(reaction)) == "ship"
    assert effects() == ["charge", "ship", "refund", "ship"]


def test_do_not_retry_keeps_the_failure_of_an_ordinary_task(site, execution):
    job = tasks.compensate["task"][execution].enqueue("final")
    assert site.failure(job).remote_message == "refunded"
    assert failed_steps(job) == [("ship", True)]


def diverged(site, task, change):
    job = task.enqueue(change)
    site.suspended(job, "signal:go")
    effect("changed")
    job.signal("go")
    return job


@pytest.mark.parametrize("change", ["skipped", "argument", "children"])
def test_a_durable_task_that_diverges_runs_no_new_step(site, execution, change):
    job = diverged(site, tasks.diverge["durable"][execution], change)
    failure = site.failure(job)
    assert failure.remote_type == "raftq.worker.errors.InvalidStep"
    assert ("'start'" if change == "children" else "'charge'") in failure.remote_message
    assert effects() == [100, "changed"]


def test_an_ordinary_task_that_diverges_continues_and_reports_it(site, execution):
    job = diverged(site, tasks.diverge["task"][execution], "argument")
    assert "'charge'" in site.suspended(job, "signal:end").divergence
    assert any("'charge'" in reason.text for reason in job.why().reasons)
    assert effects() == [100, "changed", "ship"]
    job.cancel()


def test_the_retries_of_a_step_use_no_attempt_of_the_task(site, execution):
    job = tasks.retry_step[execution].enqueue(2, {})
    assert site.result(job) == "ship"
    assert (effects(), job.status().errors) == (["ship"] * 3, [])


def test_the_last_failure_of_a_step_is_final(site, execution):
    job = tasks.retry_step[execution].enqueue(3, {})
    assert site.failure(job).remote_type == CARRIER_DOWN
    assert (effects(), job.status().failures) == (["ship"] * 3, 1)
    assert [name for name, _ in failed_steps(job)] == ["ship"] * 3


def test_the_backoff_of_a_step_suspends_the_task(site, execution):
    job = tasks.retry_step[execution].enqueue(1, {"backoff": "1h"})
    steps = site.suspended(job, "ship")
    assert steps.wait.is_backoff and steps.wait_until_ms - steps.failures[0].at_ms > 1_800_000
    assert (job.status().state, effects()) == ("scheduled", ["ship"])
    job.cancel()


def test_fail_on_ends_the_retries_of_a_step(site, execution):
    assert site.failure(tasks.fail_on_step[execution].enqueue()).remote_type == CARRIER_DOWN
    assert effects() == ["ship"]


def test_the_timeout_of_a_step_is_retried_and_replayed(site, execution):
    job = tasks.time_out_step[execution].enqueue()
    failures = site.suspended(job, "signal:go").failures
    assert ["StepTimeout" in failure.error for failure in failures] == [True, True]
    job.signal("go")
    assert site.result(job) == "timed out"


def test_first_returns_the_job_that_finishes(site, execution):
    assert site.result(tasks.race[execution].enqueue(0, None)) == "quote"


def test_first_returns_the_signal_that_arrives(site, execution):
    job = tasks.race[execution].enqueue("1h", None)
    assert site.suspended(job, "race").wait.is_first
    job.signal("withdrawn", "by the customer")
    assert site.result(job) == ["withdrawn", "by the customer"]


def test_first_times_out(site, execution):
    assert site.result(tasks.race[execution].enqueue("1h", "10ms")) is None


def test_a_retry_repeats_a_wait_that_escaped_through_a_task_group(site):
    job = tasks.wait_in_task_group.enqueue()
    assert site.failure(job).remote_type == "raftq.worker.errors.WaitTimeout"
    job.signal("approved", "late")
    site.client.retry(job.id)
    assert (site.result(app.job(job.id)), effects()) == ("late", ["ask"])


def test_concurrent_waits_receive_one_signal_each(site):
    job = tasks.wait_twice_at_once.enqueue()
    job.signal("paid", 1)
    job.signal("paid", 2)
    assert site.result(job) == [1, 2]


def test_a_replayed_failure_keeps_its_plain_attributes(site, execution):
    assert site.result(tasks.inspect_failure[execution].enqueue("status")) == [("closed", 503), 503]
    failure = site.failure(tasks.inspect_failure[execution].enqueue("connection"))
    assert failure.remote_type == "raftq.worker.errors.InvalidStep"
    assert effects() == ["call", "call"]


def test_a_failure_is_masked_for_operators_but_not_for_the_replay(site):
    job = tasks.catch_leak.enqueue("correct horse")
    assert site.suspended(job, "signal:go").failures[0].error == "KeyError: '***'"
    job.signal("go")
    assert site.result(job) == "True"


def test_children_keep_their_results_in_any_order(site, execution):
    assert site.result(tasks.spawn_in_any_order[execution].enqueue()) == [(1, 2), (2, 4), (3, 6)]


def test_join_sees_a_child_that_was_repaired(site, execution):
    job = tasks.join_repaired_child[execution].enqueue()
    site.suspended(job, "signal:repaired")
    child = app.job(job.progress())
    site.finished(child)
    site.client.retry(child.id)
    job.signal("repaired")
    assert site.result(job) == "repaired"


def test_joining_a_child_behind_the_own_order_key_is_rejected(site, execution):
    key = str(uuid4())
    failure = site.failure(tasks.join_own_order_key[execution].options(order_key=key).enqueue(key))
    assert failure.remote_type == "raftq.worker.errors.InvalidStep"
    assert "order key" in failure.remote_message


def test_a_step_that_the_task_cancels_does_not_run_again(site):
    assert site.result(tasks.give_up_on_step.enqueue()) == "gave up"
    assert effects().count("slow") <= 1  # A busy machine may cancel it before it starts.


@pytest.mark.parametrize(
    ("reaction", "state", "failures"),
    [("return", "done", 0), ("raise", "dead", 1), ("wait", "done", 0)],
)
def test_a_caught_time_limit_is_a_failure_of_its_step(
    realistic_site, execution, reaction, state, failures
):
    status = realistic_site.finished(tasks.catch_time_limit[execution].enqueue(reaction))
    assert (status.state, status.failures, effects()) == (state, failures, ["slow", "fallback"])


def test_a_cancelled_task_starts_no_step_while_it_unwinds(realistic_site, execution):
    job = tasks.clean_up_after_cancel[execution].enqueue()
    realistic_site.until(lambda: "unwound" in effects())
    assert (effects(), job.status().state) == (["create", "unwound"], "cancelled")
