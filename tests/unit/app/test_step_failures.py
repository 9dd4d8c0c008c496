"""A failure that a task has acted on is raised again by every replay."""

import asyncio
import logging
import threading
import traceback
from contextlib import suppress

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, DoNotRetry, InvalidStep, KeyTaken, RetryLater, StepTimeout, current
from raftq.protocol import limits


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


@pytest.fixture(params=["task", "durable"])
def declare(request, app):
    return getattr(app, request.param)


def saga(calls, then):
    """Return a task whose handler runs a step, and then calls `then` with the exception."""

    def task():
        run = current()
        calls.step(run, "charge")
        try:
            calls.step(run, "ship")
        except Down as error:
            calls.step(run, "refund")
            return then(error)
        return "shipped"

    return task


def reraise(_error):
    raise


def translate(error):
    raise RuntimeError from error


def raise_another(_error):
    raise RuntimeError from None


def have_a_bug(_error):
    return {}["missing"]


def name_another_cause(_error):
    raise RuntimeError from OSError()


def raise_a_group(_error):
    raise ExceptionGroup("several", [RuntimeError()])


ESCAPES = [reraise, translate, raise_another, have_a_bug, name_another_cause, raise_a_group]


@pytest.mark.parametrize("crashes", [False, True])
def test_saga_takes_one_branch(testing, declare, crashes):
    def survey(error):
        current().sleep("survey", "1m")
        return f"refunded after {error!r}"

    calls = Calls(ship=1)
    testing.crash_after_every_step(crashes)
    job = declare(saga(calls, survey)).enqueue()
    testing.run_pending()
    (failure,) = job.steps().failures
    assert (failure.name, failure.is_replayed) == ("ship", True)
    assert failure.error.endswith("Down: ship")
    run_out(testing, job)
    assert (job.result(), calls) == ("refunded after Down('ship')", ["charge", "ship", "refund"])


def test_failure_that_escapes_directly_is_retried(testing, declare):
    calls = Calls(ship=2)
    job = declare(name="task", max_attempts=2)(lambda: calls.step(current(), "ship")).enqueue()
    assert run_out(testing, job) == "dead"
    assert [(x.name, x.is_replayed) for x in job.steps().failures] == [("ship", False)]
    job = retry(testing, job, from_step="ship")
    assert (run_out(testing, job), calls) == ("done", ["ship"] * 3)


@pytest.mark.parametrize("then", [reraise, translate])
def test_strict_task_is_dead_once_a_handled_failure_escapes(app, testing, then):
    calls = Calls(ship=1)
    job = app.durable(saga(calls, then)).enqueue()
    assert (run_out(testing, job), job.status().failures) == ("dead", 1)
    assert "raftq task repair" in job.status().errors[-1]
    assert run_out(testing, retry(testing, job)) == "dead"
    assert calls == ["charge", "ship", "refund"]
    job = retry(testing, job, from_step="charge")
    assert (run_out(testing, job), calls[3:]) == ("done", ["charge", "ship"])


@pytest.mark.parametrize("then", [raise_another, have_a_bug, name_another_cause, raise_a_group])
@pytest.mark.parametrize(("errors", "state"), [(2, "done"), (99, "dead")])
def test_strict_task_retries_only_a_handler_that_has_failed(app, testing, then, errors, state):
    calls, reactions = Calls(ship=1), iter([then] * errors)
    job = app.durable(saga(calls, lambda error: next(reactions, repr)(error))).enqueue()
    assert (run_out(testing, job), calls) == (state, ["charge", "ship", "refund"])


@pytest.mark.parametrize("then", ESCAPES)
def test_other_task_retries_a_handled_failure_that_escapes_and_warns(app, testing, caplog, then):
    calls = Calls(ship=2)
    job = app.task(saga(calls, then)).enqueue()
    with caplog.at_level(logging.WARNING):
        assert run_out(testing, job) == "done"
    assert calls == ["charge", "ship", "refund", "ship", "ship"]
    assert "handled_failure_retried" in caplog.messages
    assert "replay_diverged" not in caplog.messages


def test_raise_statement_of_a_handler_replaces_the_failure(app, testing):
    calls = Calls(ship=1)

    @app.task
    def task():
        try:
            calls.step(current(), "ship")
        except Down:
            calls.step(current(), "alert")
            raise RuntimeError from None

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "alert", "ship"])


def give_up(_error):
    raise DoNotRetry


@pytest.mark.parametrize("ending", ["gives up", "timeout", "child", "signal", "repeated name"])
def test_failure_stays_if_the_handler_gives_up_or_its_operation_fails(
    app, testing, declare, ending
):
    child = app.task(give_up)
    then = {
        "gives up": give_up,
        "timeout": lambda _: current().wait_signal("never", timeout="1m"),
        "child": lambda _: current().join("join", current().spawn("spawn", child.s(None))),
        "signal": lambda _: current().wait_signal("count", type=int, timeout="1m"),
        "repeated name": lambda _: calls.step(current(), "charge"),
    }[ending]
    calls = Calls(ship=1)
    job = declare(saga(calls, then)).enqueue()
    job.signal("count", "not a number")
    assert run_out(testing, job) == "dead"
    assert run_out(testing, retry(testing, job)) == "dead"
    assert calls == ["charge", "ship", "refund"]


def test_failed_compensation_is_retried_without_the_step_that_it_undoes(testing, declare):
    calls = Calls(ship=1, refund=2)
    job = declare(saga(calls, lambda _: "refunded")).enqueue()
    run_out(testing, job)
    assert (job.result(), calls) == ("refunded", ["charge", "ship", *["refund"] * 3])


@pytest.mark.parametrize("wrap", [lambda step: step, asyncio.gather])
def test_timeout_in_a_handler_is_retried_although_a_cleanup_fails_later(app, testing, wrap):
    calls = Calls(ship=1, alert=1)

    async def refund(timeout):
        calls.append("refund")
        if calls.count("refund") == 1:
            timeout.reschedule(0)
            await asyncio.Event().wait()

    async def undo():
        async with asyncio.timeout(None) as timeout:
            await wrap(current().astep("refund", refund, timeout))

    @app.task
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await undo()
        finally:
            with suppress(Down):
                await calls.astep(current(), "alert")

    assert run_out(testing, task.enqueue()) == "done"
    assert (calls.count("ship"), calls.count("refund")) == (1, 2)


def test_inner_handler_of_a_timeout_keeps_the_failure_around_it(testing, declare):
    calls, limits = Calls(ship=1), [None, 0]

    async def refund():
        async with asyncio.timeout(limits.pop()):
            await current().astep("refund", asyncio.Event().wait if limits else int)

    async def undo():
        await calls.astep(current(), "alert")
        try:
            await refund()
        except TimeoutError:
            raise RetryLater from None

    @declare
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await undo()

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "alert"])


def test_concurrent_step_does_not_act_on_a_failure_inside_another_step(app, testing):
    calls = Calls(inner=1)

    @app.durable
    async def task():
        run, has_ended, may_return = current(), asyncio.Event(), asyncio.Event()

        async def outer():
            try:
                await calls.astep(run, "inner")
            finally:
                has_ended.set()
                await may_return.wait()

        async def sibling():
            await has_ended.wait()
            await calls.astep(run, "sibling")
            may_return.set()

        await asyncio.gather(run.astep("outer", outer), sibling())

    job = task.enqueue()
    testing.run_one()
    assert job.status().state != "dead"
    assert not any(failure.is_replayed for failure in job.steps().failures)


async def in_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


@pytest.mark.parametrize("in_branch", [asyncio.gather, asyncio.create_task, in_group])
def test_inner_handler_of_a_branch_keeps_the_failure_around_it(testing, declare, in_branch):
    calls = Calls(ship=1, refund=1)

    async def undo():
        try:
            await in_branch(calls.astep(current(), "refund"))
        except Down, ExceptionGroup:
            raise RetryLater from None

    @declare
    async def task():
        try:
            await calls.astep(current(), "ship")
        except Down:
            await undo()

    assert (run_out(testing, task.enqueue()), calls) == ("done", ["ship", "refund", "refund"])


def test_retry_later_in_a_handler_runs_the_step_again(testing, declare):
    def later(_error):
        raise RetryLater(delay="1m")

    calls = Calls(ship=2)
    job = declare(saga(calls, later)).enqueue()
    run_out(testing, job)
    assert (job.result(), calls) == ("shipped", ["charge", "ship", "refund", "ship", "ship"])


@pytest.mark.parametrize(("sleeps", "count"), [(True, 5 + 1), (False, 5 + 5)])
def test_handwritten_loop_repeats_only_the_tries_that_nothing_followed(
    testing, declare, sleeps, count
):
    calls = Calls(ship=100)

    @declare(max_attempts=2)
    def task():
        for number in range(4):
            with suppress(Down):
                return calls.step(current(), "ship")
            if sleeps:
                current().sleep(f"pause {number}", "1m")
        return calls.step(current(), "ship")

    assert (run_out(testing, task.enqueue()), len(calls)) == ("dead", count)


def test_failures_before_a_value_are_replayed_in_order(testing, declare):
    calls = Calls(ship=2)

    @declare
    def task():
        for number in range(5):
            with suppress(Down):
                calls.step(current(), "ship")
                current().sleep("replay", 0)
                return number
        return None

    job = task.enqueue()
    run_out(testing, job)
    assert (job.result(), len(calls)) == (2, 3)


def test_one_exception_object_of_two_steps_escapes_only_from_the_second(app, testing):
    error, calls = Down(), []

    def fail(name):
        calls.append(name)
        raise error

    @app.task(max_attempts=2)
    def task():
        with suppress(Down):
            current().step("caught", fail, "caught")
        current().step("escapes", fail, "escapes")

    run_out(testing, task.enqueue())
    assert calls == ["caught", "escapes", "escapes"]


def test_rejected_spawn_is_replayed(app, testing):
    @app.task(unique_key="one", delay="5m")
    def child() -> None: ...

    @app.durable
    def parent() -> str:
        try:
            current().spawn("start", child.s())
        except KeyTaken:
            current().sleep("pause", "10m")
            return "taken"
        return "started"

    child.enqueue()
    job = parent.enqueue()
    run_out(testing, job)
    assert (job.result(), len(testing.enqueued(child))) == ("taken", 1)


def test_step_may_raise_stop_iteration_and_keeps_its_context(testing, declare):
    def exhausted():
        try:
            raise KeyError
        except KeyError:
            next(iter(()))

    @declare
    def task():
        try:
            raise ValueError
        except ValueError:
            with pytest.raises(StopIteration) as raised:
                current().step("next", exhausted)
        return type(raised.value.__context__).__name__

    task.enqueue()
    assert testing.run_one().result == "KeyError"


def test_handler_may_pass_the_traceback_to_a_step(app, testing):
    def alert(_error):
        current().step("alert", len, traceback.format_exc())
        current().sleep("replay", 0)

    assert run_out(testing, app.durable(saga(Calls(ship=1), alert)).enqueue()) == "done"


@pytest.mark.parametrize(("kind", "state", "count"), [("durable", "dead", 1), ("task", "done", 2)])
def test_attribute_that_was_not_recorded_is_never_made_up(app, testing, kind, state, count):
    calls = []

    def fail():
        calls.append(1)
        error = Down()
        error.handle = threading.Lock().acquire
        raise error

    @getattr(app, kind)
    def task():
        try:
            current().step("fail", fail)
        except Down as error:
            with suppress(Exception):
                assert callable(error.handle)
            current().sleep("replay", 0)

    assert (run_out(testing, task.enqueue()), len(calls)) == (state, count)


def test_loop_that_polls_one_step_may_exceed_the_limit_on_failures(app, testing, monkeypatch):
    monkeypatch.setattr(limits, "STEP_FAILURES_MAX", 3)
    calls = Calls(poll=10, other=1)

    @app.task
    def task():
        while calls.failures["poll"] or calls.count("poll") == 10:
            with suppress(Down):
                calls.step(current(), "poll")
        calls.step(current(), "other")

    job = task.enqueue()
    assert isinstance(testing.run_one().error, InvalidStep)
    assert [each.name for each in job.steps().steps] == ["poll"]


# ---------------------------------------------------------------- a step's own options


@pytest.mark.parametrize("crashes", [False, True])
def test_step_is_tried_again_after_each_backoff(testing, declare, crashes):
    calls = Calls(ship=2)

    @declare(max_attempts=1)
    def task():
        return calls.step(current().options(max_attempts=3, backoff="1m jitter 0"), "ship")

    testing.crash_after_every_step(crashes)
    job = task.enqueue()
    counts = []
    for _ in range(4):
        testing.run_pending()
        counts.append(len(calls))
        testing.advance("1m")
    assert (counts, job.result()) == ([1, 2, 2, 3], "ship")


def test_last_failure_of_a_step_is_final_and_a_retry_has_all_tries_again(testing, declare):
    calls = Calls(ship=5)
    job = declare(name="task")(
        lambda: calls.step(current().options(max_attempts=3), "ship")
    ).enqueue()
    assert (run_out(testing, job), len(calls)) == ("dead", 3)
    assert (run_out(testing, retry(testing, job)), len(calls)) == ("done", 6)


def test_compensated_step_with_retries_never_runs_again(testing, declare):
    calls = Calls(ship=2)

    @declare
    def task():
        try:
            calls.step(current().options(max_attempts=2), "ship")
        except Down:
            calls.step(current(), "refund")
            raise

    job = task.enqueue()
    assert run_out(testing, job) == run_out(testing, retry(testing, job)) == "dead"
    assert calls == ["ship", "ship", "refund"]


@pytest.mark.parametrize("rule", [{"fail_on": Down}, {"retry_for": OSError}])
def test_retry_rules_end_the_tries_of_a_step(app, testing, rule):
    calls = Calls(ship=1)
    job = app.durable(name="task")(
        lambda: calls.step(current().options(max_attempts=3, **rule), "ship")
    )
    assert (run_out(testing, job.enqueue()), calls) == ("dead", ["ship"])


def test_timeout_of_a_step_is_replayed_without_waiting(app, testing):
    calls = []

    async def hang():
        calls.append(1)
        await asyncio.Event().wait()

    @app.durable
    async def task():
        with pytest.raises(StepTimeout):
            await current().options(timeout="10ms", max_attempts=2).astep("hang", hang)
        await current().asleep("replay", 0)

    assert (run_out(testing, task.enqueue()), len(calls)) == ("done", 2)


def test_concurrent_backoffs_do_not_add_up_or_wait_for_a_signal(app, testing):
    calls = Calls(a=1, b=1)

    @app.durable
    async def task():
        patient = current().options(max_attempts=2, backoff="1m")
        signal = current().await_signal("go")
        await asyncio.gather(signal, calls.astep(patient, "a"), calls.astep(patient, "b"))

    task.enqueue()
    testing.run_pending()
    testing.advance("1m")
    assert (testing.run_one().suspended_at, calls) == ("signal:go", ["a", "b", "a", "b"])


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (lambda run: run.options(backoff="1s"), "need max_attempts"),
        (lambda run: run.options(max_attempts=0), "whole number"),
        (lambda run: run.options(timeout="soon"), "timeout"),
        (lambda run: run.options(max_attempts=2, fail_on=5), "exception class"),
        (lambda run: run.step("x", run.options(max_attempts=2).step, "y", int), "inside another"),
        (lambda run: run.first("x"), "needs a signal"),
        (lambda run: run.first("x", ["a"]), "unpack a list"),
    ],
)
def test_invalid_options_are_clear_errors(app, testing, body, text):
    app.durable(name="task")(lambda: body(current())).enqueue()
    with pytest.raises(InvalidStep, match=text):
        testing.run_pending()
