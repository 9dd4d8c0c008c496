"""The limits of steps and child tasks, and replays whose code has changed."""

import enum
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal

import pytest
from tests.support.replays import Calls, Down, run_out

from raftq import App, AsyncClient, InvalidStep, RetryLater, current
from raftq.protocol import limits
from raftq.protocol.errors import LeaseLost, NoLeader

Color = enum.Enum("Color", "RED GREEN")


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


@pytest.fixture
def echo(app):
    @app.task
    def echo(value: int | dict[str, int]) -> int | dict[str, int]:
        return value

    return echo


def result_of(testing, body, kind="durable"):
    job = getattr(testing.app, kind)(name="task")(lambda: body(current())).enqueue()
    testing.run_pending()
    return job.result()


def replay_changed(testing, old, new, kind="durable"):
    """Record a run of `old`, and return the result of replaying it with `new`."""
    body = old

    @getattr(testing.app, kind)
    def task():
        value = body(current())
        current().sleep("deployment", "1m")
        results.append(value)

    results = []
    task.enqueue()
    testing.run_pending()
    body = new
    testing.advance("1m")
    testing.run_pending()
    return results[0]


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ("step", "sleep", "another kind"),
        ("sleep", "step", "another kind"),
        ("step", "spawn", "other work"),
        ("group", "spawn", "other work"),
        ("spawn", "group", "other child tasks"),
    ],
)
def test_name_cannot_be_reused_for_another_operation(app, testing, echo, old, new, text):
    operations = {
        "step": lambda run: run.step("a", int),
        "sleep": lambda run: run.sleep("a", "1m"),
        "spawn": lambda run: run.spawn("a", echo.s(1)),
        "group": lambda run: run.spawn("a", app.group([echo.s(1), echo.s(2)])),
    }
    with pytest.raises(InvalidStep, match=text):
        replay_changed(testing, operations[old], operations[new])


@pytest.mark.parametrize("count", [1, 4])
def test_lenient_replay_gets_the_recorded_children_of_a_resized_group(app, testing, echo, count):
    def spawning(count):
        return lambda run: run.spawn("a", app.group([echo.s(number) for number in range(count)]))

    jobs = replay_changed(testing, spawning(3), spawning(count), "task")
    assert [job.result() for job in jobs] == [0, 1, 2]


def test_order_of_a_dict_in_the_arguments_of_a_child_may_change(testing, echo):
    job = replay_changed(
        testing,
        lambda run: run.spawn("a", echo.s({"x": 1, "y": 2})),
        lambda run: run.spawn("a", echo.s({"y": 2, "x": 1})),
    )
    assert job.result() == {"x": 1, "y": 2}


@pytest.mark.parametrize("option", ["unique_key", "order_key", "limit_key", "fair_key", "queue"])
def test_child_with_another_key_or_queue_is_a_divergence(testing, echo, option):
    def spawning(value):
        return lambda run: run.spawn("a", echo.options(**{option: value}).s(1))

    with pytest.raises(InvalidStep, match="other child tasks"):
        replay_changed(testing, spawning("old"), spawning("new"))


@pytest.mark.parametrize(
    ("old", "new"),
    [(Color.RED, Color.GREEN), (Decimal(1), "1"), (b"a", b"b"), ("\ud800", "\ud801")],
)
def test_changed_keyword_argument_is_a_divergence(testing, old, new):
    def stepping(value):
        return lambda run: run.step("a", lambda value: None, value=value)

    with pytest.raises(InvalidStep, match="other arguments"):
        replay_changed(testing, stepping(old), stepping(new))


@pytest.mark.parametrize(("names", "text"), [("abc", r"'b', 'c'\."), ("abcd", "'c' and 1 more")])
def test_divergence_names_three_skipped_steps_and_counts_the_rest(testing, names, text):
    with pytest.raises(InvalidStep, match=text):
        replay_changed(testing, lambda run: [run.step(name, int) for name in names], id)


def test_divergence_is_logged_once_in_a_run(testing, caplog):
    def stepping(value):
        return lambda run: [run.step(name, int, value) for name in "ab"]

    assert replay_changed(testing, stepping(1), stepping(2), "task") == [1, 1]
    assert caplog.messages == ["replay_diverged"]


def test_step_starts_tasks_up_to_the_limit(app, testing, echo, monkeypatch):
    monkeypatch.setattr(limits, "FOLLOW_UPS_MAX", 2)

    def body(run):
        for count in (2, 3):
            run.spawn(f"group {count}", app.group([echo.s(1) for _ in range(count)]))

    with pytest.raises(InvalidStep, match="'group 3' starts 3 tasks"):
        result_of(testing, body)


def test_join_waits_for_distinct_tasks_up_to_the_limit(testing, echo, monkeypatch):
    monkeypatch.setattr(limits, "STEP_CHILDREN_MAX", 2)
    jobs = [echo.enqueue(number) for number in range(3)]

    def body(run):
        assert run.join("two", jobs[:2] * 2) == [0, 1, 0, 1]
        run.join("three", jobs)

    with pytest.raises(InvalidStep, match="'three' waits for 3 tasks"):
        result_of(testing, body)


def test_debounced_task_cannot_be_joined(app, testing):
    job = app.task(name="index", debounce="1m")(lambda: None).enqueue()
    with pytest.raises(InvalidStep, match="debounced"):
        result_of(testing, lambda run: run.join("a", job))


def test_task_cannot_sleep_while_a_step_runs_in_another_thread(app, testing):
    barrier = threading.Barrier(2, timeout=60)

    def block():
        barrier.wait()
        barrier.wait()

    @app.task
    def task():
        with ThreadPoolExecutor() as pool:
            pool.submit(current().step, "upload", block)
            barrier.wait()
            try:
                current().sleep("pause", "1m")
            finally:
                barrier.wait()

    task.enqueue()
    with pytest.raises(InvalidStep, match="'upload' is running"):
        testing.run_pending()


def test_coroutine_in_place_of_a_function_is_rejected_and_closed(testing):
    coroutine = Calls().ado("a")
    with pytest.raises(InvalidStep, match="needs a function"):
        result_of(testing, lambda run: run.step("a", coroutine))
    assert coroutine.cr_frame is None


def test_max_attempts_ranges_from_one_to_the_limit(testing):
    def body(run):
        accepted = []
        for count in (0, 1, True, limits.STEP_FAILURES_MAX, limits.STEP_FAILURES_MAX + 1):
            with suppress(InvalidStep):
                accepted.append(run.options(max_attempts=count).step(f"{count}", int, count))
        return accepted

    assert result_of(testing, body, "task") == [1, limits.STEP_FAILURES_MAX]


def test_inner_step_may_have_only_one_attempt(testing):
    def body(run):
        for count in (1, 2):
            inner = run.options(max_attempts=count).step
            run.step(f"outer {count}", lambda step, name: step(name, int), inner, f"inner {count}")

    with pytest.raises(InvalidStep, match="'inner 2' cannot have retries"):
        result_of(testing, body)


def test_retry_later_overrides_the_backoff_of_a_step(app, testing):
    calls, counts = [], []

    def busy():
        calls.append(1)
        raise RetryLater("busy", "1m")

    @app.durable
    def task():
        current().options(max_attempts=3, backoff="1s").step("a", busy)

    task.enqueue()
    for seconds in (0, 59, 1):
        testing.advance(seconds)
        testing.run_pending()
        counts.append(len(calls))
    assert counts == [1, 1, 2]


@pytest.mark.parametrize("method", ["steps", "feed_head", "checkpoint", "record_failures"])
def test_lost_lease_reaches_no_handler_and_uses_no_attempt(app, testing, monkeypatch, method):
    calls, original = Calls(charge=100), getattr(AsyncClient, method)

    async def reject_once(*_arguments, **_options):
        monkeypatch.setattr(AsyncClient, method, original)
        raise LeaseLost("the lease has expired")

    @app.durable(max_attempts=1)
    def task():
        run = current()
        run.emit("status", "started")
        with suppress(Down):
            calls.step(run, "charge")
        calls.step(run, "refund")
        run.sleep("replay", "1m")

    monkeypatch.setattr(AsyncClient, method, reject_once)
    assert run_out(testing, task.enqueue()) == "done"
    assert getattr(AsyncClient, method) is original


@pytest.mark.parametrize("is_async", [False, True])
def test_testing_mode_reports_an_outage_instead_of_waiting(app, testing, monkeypatch, is_async):
    errors = [NoLeader("down")]

    async def checkpoint(*_arguments, **_options):
        raise errors.pop()

    def task():
        current().step("a", int)

    async def atask():
        await current().astep("a", int)

    monkeypatch.setattr(AsyncClient, "checkpoint", checkpoint)
    app.durable(max_attempts=1)(atask if is_async else task).enqueue()
    with pytest.raises(NoLeader):
        testing.run_pending()


def test_a_caught_failure_is_recorded_with_its_duration(testing, monkeypatch):
    durations = []

    def observe(original):
        async def send(*arguments, **options):
            durations.extend(options["durations"])
            return await original(*arguments, **options)

        return send

    def fail():
        time.sleep(0.02)
        raise Down

    def body(run):
        with suppress(Down):
            run.step("charge", fail)
        run.step("refund", int)

    for method in ("record_failures", "checkpoint"):
        monkeypatch.setattr(AsyncClient, method, observe(getattr(AsyncClient, method)))
    result_of(testing, body)
    assert {position: length_ms for position, length_ms, _ in durations}[1] >= 20
