"""Tasks, jobs and workflows behave alike in testing mode and on a cluster."""

import re
from decimal import Decimal
from uuid import uuid4

import pytest
from tests.integration.parity import tasks
from tests.integration.parity.application import Declined, app, effects, reported_failures

from raftq import Conflict, KeyTaken
from raftq.protocol.wire.envelope import call_payload


def counters(status):
    return status.state, status.attempts, status.failures, status.crashes


def headlines(status):
    return [error.partition("\n")[0] for error in status.errors]


def rules(job):
    return [reason.rule for reason in job.why().reasons]


def retry_delay_ms(status):
    return status.not_before_at_ms - status.history[-1].ended_at_ms


def enqueue_by_name(site, name, *args):
    return app.job(site.client.enqueue("default", call_payload(name, args, {})).uuid)


# ------------------------------------------------------------ results and failures


def test_arguments_and_results_keep_their_types(site):
    job = tasks.discount.enqueue(tasks.Item("tea", Decimal("4.50")))
    assert site.result(job) == tasks.Item("tea", Decimal("2.25"))
    assert counters(job.status()) == ("done", 1, 0, 0)
    assert rules(job) == ["over"]


def test_an_attempt_knows_its_context(site, execution):
    job = tasks.describe[execution].enqueue()
    assert site.result(job) == [f"describe.{execution}", "default", 1, 3, {"tenant": "acme"}, True]


@pytest.mark.parametrize(
    ("error", "attempts", "kind", "message"),
    [
        ("builtin", 2, "ValueError", "bad value"),
        ("registered", 2, f"{Declined.__module__}.Declined", "no funds"),
        ("final", 1, "raftq.worker.DoNotRetry", "give up"),
        ("exit", 2, "SystemExit", "3"),
        ("cancelled", 2, "asyncio.exceptions.CancelledError", "from a library"),
        ("group", 2, "ExceptionGroup", "both (2 sub-exceptions): ValueError: a; KeyError: 'b'"),
        ("final in group", 1, "raftq.worker.DoNotRetry", "b"),
    ],
)
def test_a_failure_keeps_its_type_message_and_frames(
    site, execution, error, attempts, kind, message
):
    job = tasks.fail[execution].enqueue(error)
    failure = site.failure(job)
    assert (failure.remote_type, failure.remote_message) == (kind, message)
    caller = "on_loop" if execution == "async" else "blocking"
    assert re.findall(r", in (\w+)", failure.remote_traceback) == [caller, "fail"]
    assert counters(job.status()) == ("dead", attempts, attempts, 0)
    assert isinstance(failure.cause, Declined) == (error == "registered")


def test_a_coroutine_that_cancels_itself_fails_only_its_attempt(site):
    failure = site.failure(tasks.cancel_own_coroutine.enqueue())
    assert failure.remote_type == "asyncio.exceptions.CancelledError"


@pytest.mark.parametrize("kind", ["type", "size"])
def test_an_unstorable_result_is_final(site, execution, kind):
    job = tasks.return_unstorable[execution].enqueue(kind)
    assert site.failure(job).remote_type == "raftq.worker.errors.UnstorableResult"
    assert counters(job.status()) == ("dead", 1, 1, 0)


def test_secrets_are_masked_in_errors_and_progress(site):
    job = tasks.leak.enqueue("ada", "correct horse")
    assert site.failure(job).remote_message == "ada cannot log in with ***"
    assert "correct horse" not in job.status().errors[0]
    assert job.progress() == "trying ***"


@pytest.mark.parametrize("fails", [False, True])
def test_progress_is_visible_at_once_and_the_last_value_is_kept(site, execution, fails):
    job = tasks.report_progress[execution].enqueue(fails)
    site.finished(job)
    assert job.progress() == {"done": 2}


# ------------------------------------------------------------ retries and crashes


def test_attempts_are_numbered(site, execution):
    job = tasks.succeed_last[execution].enqueue()
    assert site.result(job) == "at last"
    assert effects() == [[1, False], [2, False], [3, True]]
    assert [(each.number, each.end) for each in job.status().history] == [
        (1, "failed"),
        (2, "failed"),
    ]


@pytest.mark.parametrize(("error", "attempts"), [("connection", 2), ("refused", 1), ("builtin", 1)])
def test_retry_rules_select_the_exceptions(site, execution, error, attempts):
    job = tasks.fail_by_rules[execution].enqueue(error)
    assert counters(site.finished(job)) == ("dead", attempts, attempts, 0)


@pytest.mark.parametrize(("error", "options"), [("later", {}), ("builtin", {"backoff": "1h"})])
def test_a_retry_waits_for_its_delay(site, execution, error, options):
    job = tasks.fail[execution].options(**options).enqueue(error)
    site.until(lambda: job.status().failures)
    assert counters(job.status()) == ("scheduled", 1, 1, 0)
    assert 1_800_000 <= retry_delay_ms(job.status()) <= 3_600_000
    assert rules(job) == ["not_before"]
    site.client.retry(job.id)
    assert counters(site.finished(job)) == ("dead", 2, 2, 0)


def test_a_call_by_name_has_the_declared_backoff_and_attempts(site):
    status = site.finished(enqueue_by_name(site, "fail_with_own_policy"))
    assert counters(status) == ("dead", 2, 2, 0)
    assert status.history[1].began_at_ms - status.history[0].ended_at_ms >= 30


def test_a_call_by_name_with_wrong_arguments_is_dead_at_once(site):
    job = enqueue_by_name(site, "add", "one", 2)
    assert site.failure(job).remote_type == "raftq.worker.errors.InvalidArguments"
    assert counters(job.status()) == ("dead", 1, 1, 0)


def test_a_dead_task_can_be_retried_with_other_arguments(site):
    job = enqueue_by_name(site, "add", "one", 2)
    site.finished(job)
    site.client.retry(job.id, args=[1, 2])
    assert site.result(app.job(job.id)) == 3


def test_a_crash_uses_no_attempt(site):
    job = tasks.crash_once.enqueue()
    site.crash(job)
    assert site.result(job) == 2
    assert counters(job.status()) == ("done", 2, 0, 1)


def test_too_many_crashes_make_a_task_dead(site):
    job = tasks.crash_once.options(max_crashes=1).enqueue()
    site.crash(job)
    assert counters(site.finished(job)) == ("dead", 1, 0, 1)


# ------------------------------------------------------------ cancelling, expiry and order


def test_a_waiting_task_can_be_cancelled_and_a_finished_one_cannot(site):
    waiting, done = tasks.log.options(delay="1h").enqueue("late"), tasks.log.enqueue("done")
    assert waiting.cancel() == site.failure(waiting).state == "cancelled"
    site.finished(done)
    with pytest.raises(Conflict):
        done.cancel()
    assert effects() == ["done"]


def test_a_cancelled_attempt_has_no_outcome_and_releases_its_order_key(site, execution):
    key = str(uuid4())
    cancelled = tasks.cancel_and_return[execution].options(order_key=key).enqueue()
    site.finished(tasks.log.options(order_key=key).enqueue("next"))
    assert (cancelled.status().state, cancelled.status().result) == ("cancelled", None)
    assert effects() == ["next"]


def test_a_task_that_does_not_start_in_time_expires(site):
    site.client.pause("serial")
    job = tasks.log_serially.options(expires="30ms").enqueue("late")
    assert site.failure(job).state == "expired"
    site.client.resume("serial")
    assert effects() == []


def test_urgent_tasks_run_first(site):
    site.client.set_queue("serial", paused=True, concurrency=1)
    jobs = [tasks.log_serially.options(priority=each).enqueue(each) for each in (5, 9, 0)]
    assert "paused" in rules(jobs[0])
    site.client.resume("serial")
    site.finished(jobs[1])
    assert effects() == [0, 5, 9]


def test_a_unique_key_is_taken_until_its_task_has_finished(site):
    unique = tasks.log.options(unique_key=str(uuid4()))
    first = unique.options(delay="1h").enqueue("first")
    with pytest.raises(KeyTaken):
        unique.enqueue("rejected")
    assert unique.options(on_conflict="existing").enqueue("existing").id == first.id
    site.finished(unique.options(on_conflict="replace").enqueue("replacement"))
    site.finished(unique.enqueue("later"))
    assert (first.status().state, effects()) == ("cancelled", ["replacement", "later"])


def test_an_order_key_holds_later_tasks_during_retries(site):
    key = str(uuid4())
    site.client.pause("serial")
    tasks.succeed_last["thread"].options(order_key=key, queue="serial").enqueue()
    second = tasks.log.options(order_key=key).enqueue("second")
    assert rules(second) == ["order_key"]
    site.client.resume("serial")
    site.finished(second)
    assert effects() == [[1, False], [2, False], [3, True], "second"]


def test_debouncing_runs_only_the_last_call(site):
    site.client.pause("serial")
    jobs = [tasks.save.enqueue(version) for version in (1, 2, 3)]
    site.client.resume("serial")
    site.finished(jobs[-1])
    assert [job.result() for job in jobs] == [3, 3, 3]
    assert (jobs[0].status().state, effects()) == ("cancelled", [3])


@pytest.mark.parametrize(
    ("verdict", "state"),
    [("committed", "done"), ("rolled back", "cancelled"), ("cancelled meanwhile", "cancelled")],
)
def test_the_check_decides_an_unconfirmed_task(site, verdict, state):
    assert site.finished(tasks.ship.enqueue(verdict)).state == state


# ------------------------------------------------------------ batches


def enqueue_batch(*texts):
    return app.enqueue_many([tasks.measure.draft(text) for text in texts])


def test_each_item_of_a_batch_has_its_own_outcome(site):
    one, empty, three = enqueue_batch("one", "", "three")
    assert headlines(site.finished(empty)) == ["ValueError: empty"] * 2
    assert (site.result(one), site.result(three), three.progress()) == (3, 5, 3)
    assert effects() == [["one", "", "three"], [""]]


def test_a_batch_that_raises_is_bisected(site):
    jobs = enqueue_batch("a", "b", "poison", "d")
    assert [site.finished(job).state for job in jobs] == ["done", "done", "dead", "done"]
    assert effects() == [["a", "b", "poison", "d"], ["a", "b"], ["poison", "d"], ["poison"], ["d"]]
    assert headlines(jobs[2].status()) == ["raftq.worker.DoNotRetry: poisoned"]


def test_a_batch_with_too_few_results_fails_every_item(site):
    for job in enqueue_batch("short", "b"):
        assert "has 0 values for 2 items" in site.failure(job).remote_message


# ------------------------------------------------------------ follow-ups, workflows and topics


def test_follow_ups_are_enqueued_only_on_success(site, execution):
    site.finished(tasks.follow_up[execution].enqueue({}, True))
    follow_up = app.job(site.result(tasks.follow_up[execution].enqueue({})))
    assert site.result(follow_up) == "follow-up"
    assert effects() == ["follow-up"]


@pytest.mark.parametrize("code", ["key_taken", "unknown_task"])
def test_a_rejected_follow_up_fails_the_attempt_regardless_of_retry_rules(site, execution, code):
    key = str(uuid4())
    holder = tasks.log.options(unique_key=key, delay="1h").enqueue("holder")
    options = {"unique_key": key} if code == "key_taken" else {"depends_on": key}
    status = site.finished(tasks.follow_up[execution].enqueue(options))
    assert status.errors == [f"{code}: the cluster rejected a follow-up of this attempt"] * 2
    holder.cancel()


def test_a_full_queue_accepts_follow_ups(site):
    site.client.set_queue("bounded", max_tasks=1)
    holder = tasks.log_bounded.options(delay="1h").enqueue("holder")
    job = tasks.follow_up["thread"].enqueue({"queue": "bounded"})
    assert site.result(app.job(site.result(job))) == "follow-up"
    holder.cancel()


def test_workflows_pass_results(site):
    group = app.group(tasks.add.s(n, n) for n in (1, 2, 3))
    job = app.chain(group, tasks.total.s(), tasks.add.s(100)).enqueue()
    assert site.result(job) == 112
    assert [each.result() for each in job.flow()] == [2, 4, 6, 12, 112]


def test_a_failure_cancels_the_rest_of_a_workflow_and_starts_on_failure(site):
    workflow = tasks.fail["thread"].s("registered") | tasks.log.s()
    job = workflow.on_failure(tasks.alert.s()).enqueue()
    failure = site.failure(job)
    assert (failure.state, failure.began_with) == ("cancelled", job.flow()[0].id)
    site.until(effects)
    assert effects() == [["cancelled", failure.remote_type, "no funds"]]


def test_a_retry_resumes_a_workflow_and_withdraws_its_failure_callback(site):
    site.client.pause("serial")
    callback = tasks.alert.options(queue="serial").s()
    job = (tasks.flaky.s() | tasks.log.s()).on_failure(callback).enqueue()
    site.client.retry(site.failure(job).began_with)
    assert site.result(job) == "repaired"
    site.client.resume("serial")
    site.finished(tasks.log_serially.options(priority=9).enqueue("last"))
    assert effects() == ["flaky", "flaky", "repaired", "last"]


def test_a_task_that_rejects_its_parents_result_fails(site):
    job = (tasks.log.s("one") | tasks.add.s(2)).on_failure(tasks.alert.s()).enqueue()
    failure = site.failure(job)
    assert (failure.state, failure.remote_type) == ("dead", "raftq.worker.errors.InvalidArguments")
    site.until(lambda: len(effects()) == 2)


def test_a_topic_reaches_every_matching_listener(site):
    assert sorted(map(site.result, app.publish("order.paid", 7))) == ["audit 7", "thank 7"]
    assert list(map(site.result, app.publish("order.lost", 8))) == ["audit 8"]
    assert app.publish("user.created", 9) == []


def test_a_listener_that_rejects_the_arguments_is_dead_at_once(site):
    (job,) = app.publish("order.lost", "eight")
    assert site.failure(job).remote_type == "raftq.worker.errors.InvalidArguments"
    assert counters(job.status()) == ("dead", 1, 1, 0)


# ------------------------------------------------------------ hooks


def test_the_running_hook_surrounds_each_attempt(site, execution):
    site.finished(tasks.succeed_last[execution].options(headers={"trace": ""}).enqueue())
    failed = "exit with ConnectionError"
    hooks = [each for each in effects() if isinstance(each, str)]
    assert hooks == ["enter", failed, "enter", failed, "enter", "exit"]


def test_an_exception_of_the_running_hook_fails_the_attempt(site, execution):
    failure = site.failure(tasks.fail[execution].options(headers={"reject": ""}).enqueue("final"))
    assert failure.remote_type == "PermissionError"
    assert re.findall(r", in (\w+)", failure.remote_traceback) == ["running"]


# ------------------------------------------------------------ only with realistic=True


def test_the_working_hook_is_open_while_tasks_run(realistic_site, execution):
    assert realistic_site.result(tasks.has_open_hook[execution].enqueue())


def test_the_failed_hook_receives_each_recorded_failure(realistic_site, execution):
    job = tasks.fail[execution].enqueue("builtin")
    realistic_site.until(lambda: len(reported_failures(job)) == 2)
    assert reported_failures(job) == [
        [f"fail.{execution}", 1, "ValueError: bad value", False, False],
        [f"fail.{execution}", 2, "ValueError: bad value", False, True],
    ]


def test_the_default_backoff_of_the_app_applies(realistic_site):
    first, second = realistic_site.finished(tasks.fail["thread"].enqueue("builtin")).history
    assert second.began_at_ms - first.ended_at_ms >= 7


def test_limits_schedules_and_bindings_are_registered(realistic_site):
    client = realistic_site.client
    assert client.schedule("on_leap_days")
    assert {each.pattern for each in client.bindings()} == {"order.*", "order.paid"}
    realistic_site.finished(tasks.rationed.enqueue())
    held = tasks.rationed.enqueue()
    realistic_site.until(lambda: "limit_key" in rules(held))
    held.cancel()


@pytest.mark.parametrize(
    ("task", "arguments", "attempts", "seconds"),
    [
        (tasks.exceed_limit, ["raise"], 2, 0.01),
        (tasks.exceed_limit_finally, [], 1, 0.05),
    ],
    ids=["retried", "final"],
)
def test_the_time_limit_stops_an_attempt(
    realistic_site, execution, task, arguments, attempts, seconds
):
    status = realistic_site.finished(task[execution].enqueue(*arguments))
    text = f"raftq.worker.TimeLimitExceeded: the run was stopped at its time limit of {seconds} s"
    assert headlines(status) == [text] * attempts


def test_a_task_can_catch_its_time_limit(realistic_site, execution):
    task = tasks.exceed_limit[execution]
    assert realistic_site.result(task.enqueue("return")) == "partial"
    assert realistic_site.failure(task.enqueue("replace")).remote_message == "too slow"


def test_a_cancellation_interrupts_the_attempt(realistic_site, execution):
    job = tasks.cancel_and_hang[execution].enqueue()
    realistic_site.until(effects)
    assert effects() == [[False, True, True]]
    assert counters(job.status()) == ("cancelled", 1, 0, 0)
