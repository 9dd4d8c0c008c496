"""Rounds, graceful cancellation and signals with start behave alike in all places."""

from uuid import uuid4

import pytest
from tests.integration.parity import lifecycle_tasks as tasks
from tests.integration.parity.application import app, effect, effects

from raftq import App, Conflict, Secret, TaskState


def new_name():
    return f"chat-{uuid4()}"


# ---------------------------------------------------------------- rounds


def test_rounds_keep_the_id_the_headers_and_unread_signals_and_renew_the_keys(site, execution):
    draft = tasks.collect[execution].options(id=new_name(), delay="1d").draft(3, [])
    job = draft.enqueue()
    job.signal("message", "a"), job.signal("message", "b")
    site.client.edit(job.id, delay=0)
    site.until(lambda: job.steps().rounds == 2)
    assert site.suspended(job, "signal:message").steps == []
    assert not draft.enqueue().created
    job.signal("message", "c")
    assert site.result(job) == [["a", "b", "c"], "acme"]
    assert len(set(effects())) == len(effects()) == 3


def test_a_round_runs_its_finally_steps_and_enqueues_its_follow_ups(site, execution):
    assert site.result(tasks.end_round[execution].enqueue(0)) == "second round"
    site.until(lambda: len(effects()) == 2)
    assert effects() == ["finally", "follow-up"]


def test_a_round_keeps_the_time_limit_of_its_call(realistic_site):
    assert realistic_site.result(tasks.report_limit.options(timeout=None).enqueue(False))


def test_a_parameter_that_only_the_producer_declared_secret_stays_secret(site):
    @App().task(name=tasks.renew.name)
    def stub(user: str, token: Secret[str]) -> None: ...

    draft = stub.draft("ada", "hunter2")
    job = app.job(site.client.enqueue(draft.queue, draft._new_task.payload).uuid)
    assert site.failure(job).remote_message == "bob has the ***"


@pytest.mark.parametrize(
    ("how", "advice"),
    [("dropped", "return run.again"), ("in a step", "inside step"), ("too large", "1048576")],
)
def test_a_misuse_of_again_ends_the_task_with_advice(site, execution, how, advice):
    job = tasks.misuse_again[execution].enqueue(how)
    assert advice in site.failure(job).remote_message
    assert job.status().failures == 1


def test_again_rejects_arguments_that_the_task_could_not_read(site):
    job = tasks.count_down.enqueue(1)
    assert site.failure(job).remote_type.endswith("InvalidArguments")
    assert job.steps().rounds == 0


# ---------------------------------------------------------------- graceful cancellation


@pytest.mark.parametrize("wait", ["sleep", "signal", "join", "first"])
def test_a_cancelled_task_cleans_up_once_and_may_wait_meanwhile(site, execution, wait):
    job = tasks.order[execution].enqueue(wait)
    site.suspended(job, "wait")
    assert job.cancel(grace="1h") is not TaskState.CANCELLED
    site.suspended(job, "handler")
    job.cancel(grace="1h")
    assert "cancel_requested" in [reason.rule for reason in job.why().reasons]
    job.signal("returned")
    assert site.finished(job).state is TaskState.CANCELLED
    assert effects() == ["reserve", "release"]
    assert job.cancel(grace="1h") is TaskState.CANCELLED


def test_the_end_of_the_grace_period_cancels_the_task(site):
    job = tasks.order["thread"].enqueue("sleep")
    site.suspended(job, "wait")
    job.cancel(grace="50ms")
    assert site.finished(job).state is TaskState.CANCELLED
    assert effects() == ["reserve"]


def test_a_task_that_has_not_started_is_cancelled_at_once(site):
    job = tasks.order["thread"].options(delay="1d").enqueue("sleep")
    assert job.cancel(grace="1h") is TaskState.CANCELLED


def test_steps_and_their_retries_finish_and_a_handler_may_return(site, execution):
    assert site.result(tasks.cancel_during_step[execution].enqueue()) == "ended early"
    assert effects() == ["step finished", "ship", "ship"]


def test_a_request_survives_into_the_next_round(site, execution):
    job = tasks.cancel_across_rounds[execution].enqueue(0)
    assert site.finished(job).state is TaskState.CANCELLED
    assert effects() == ["step finished", "close 1"]


def test_a_failed_clean_up_leaves_the_task_dead_until_it_is_retried(site, execution):
    job = tasks.fail_to_clean_up[execution].enqueue()
    site.suspended(job, "wait")
    job.cancel(grace="1h")
    assert site.finished(job).state is TaskState.DEAD
    with pytest.raises(Conflict, match="retry it first"):
        job.cancel(grace="1h")
    effect("repaired")
    site.client.retry(job.id)
    assert site.finished(app.job(job.id)).state is TaskState.CANCELLED
    assert effects() == ["repaired", "release"]


@pytest.mark.parametrize(
    "task", [tasks.wait_in_a_group, tasks.wait_in_a_gather], ids=lambda x: x.name
)
def test_a_concurrent_wait_does_not_block_the_clean_up(site, task):
    job = task.enqueue()
    site.suspended(job, "wait")
    job.cancel(grace="1h")
    assert site.finished(job).state is TaskState.CANCELLED
    assert effects() == ["release"]


# ---------------------------------------------------------------- signals that start a task


def test_signals_start_a_task_once_whatever_their_arguments(site, execution):
    task = tasks.collect[execution].options(id=new_name())
    first, second = task.draft(2, []).signal("message", 1), task.draft(9, []).signal("message", 2)
    assert (first.created, second.created, second.id) == (True, False, first.id)
    assert site.result(second) == [[1, 2], "acme"]
    with pytest.raises(Conflict, match="done"):
        task.draft(2, []).signal("message", 3)


def test_a_signal_never_reaches_another_kind_of_task_with_its_id(site):
    name = new_name()
    tasks.order["thread"].options(id=name, delay="1d").enqueue("sleep")
    with pytest.raises(Conflict, match="another name"):
        tasks.chat["thread"].options(id=name).draft(1).signal("message", 1)


def test_a_closed_task_rejects_signals_and_its_unique_key_starts_a_successor(site, execution):
    task = tasks.chat[execution].options(unique_key=new_name(), on_conflict="existing")
    first = task.draft("10ms").signal("message", "hello")
    assert site.suspended(first, "archive").is_closed
    with pytest.raises(Conflict, match="ending"):
        first.signal("message", "late")
    second = task.draft("1d").signal("message", "late")
    assert second.created and second.id != first.id
    site.client.edit(first.id, delay=0)
    assert site.result(first) == ["hello"]
    assert task.draft("1d").signal("message", "later").id == second.id


def test_a_repeated_step_sends_only_the_signals_that_are_new(site, execution):
    name = new_name()
    receiver = tasks.add.options(id=name, delay="1d").enqueue(1, 2)
    sender = tasks.send_in_a_repeated_step[execution].options(id=new_name())
    site.result(sender.enqueue(name))
    for _ in range(2):
        receiver.signal("number", 4, idempotency_key="four")
    assert [each.value[-1] for each in receiver.steps().signals] == [1, 2, 2, 0, 3, 4]
