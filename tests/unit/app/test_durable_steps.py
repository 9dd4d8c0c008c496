"""Durable steps, sleeps, signals and child tasks, as a program uses them."""

import asyncio
import functools
import logging
from collections.abc import Awaitable
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import date, timedelta
from typing import TYPE_CHECKING
from uuid import UUID, uuid4

import pytest

from raftq import (
    App,
    Conflict,
    DoNotRetry,
    Hook,
    InvalidStep,
    KeyTaken,
    PayloadTooLarge,
    Secret,
    TaskFailed,
    TaskState,
    UnreadableResult,
    WaitTimeout,
    current,
)
from raftq.protocol import limits
from raftq.protocol.steps import SECRET_VALUE_PREFIX

if TYPE_CHECKING:
    from sqlite3 import Connection


@dataclass
class Receipt:
    order: int
    day: date


RECEIPT = Receipt(7, date(2027, 1, 2))


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


def names(job):
    return [each.name for each in job.steps().steps]


def dead_of(testing, job, kind, text=""):
    """Run a task that must die at its first failure."""
    (error,) = [each.error for each in testing.run_pending(fail_fast=False) if each.error]
    assert isinstance(error, kind)
    assert text in str(error)
    assert job.status().state is TaskState.DEAD


# ---------------------------------------------------------------- steps


@pytest.mark.parametrize("crashes", [False, True])
def test_order_is_charged_once_across_a_sleep_and_a_signal(app, testing, crashes):
    charged = []

    def pay(order: int) -> Receipt:
        charged.append(order)
        return RECEIPT

    @app.task(queue="orders")
    def fulfil(order: int) -> str:
        run = current()
        charge = run.step("charge", pay, order)
        run.sleep("cool-off", "1d")
        answer = run.wait_signal("approved", "rejected", timeout="7d")
        return run.step("finish", lambda: f"{charge.day} {answer.name} {answer.value['by']}")

    testing.crash_after_every_step(crashes)
    job = fulfil.enqueue(7)
    runs = testing.run_pending()
    assert [each.suspended_at for each in runs] == [None] * crashes + ["cool-off"]
    testing.advance("23h")
    assert testing.run_pending() == []
    testing.advance("1h")
    assert testing.run_one().suspended_at == "signal:approved|rejected"
    job.signal("approved", {"by": "accounting"})
    assert [each.is_forced for each in testing.run_pending()] == [True] * crashes + [False]
    assert (job.result(), charged) == ("2027-01-02 approved accounting", [7])


def _plain(connection: "Connection | None" = None) -> "Receipt":
    return RECEIPT


def _converted() -> tuple[int, ...]:
    return [1, 2]


class _Service:
    def method(self) -> Receipt:
        return RECEIPT

    def __call__(self) -> list[Receipt]:
        return [RECEIPT]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (_plain, RECEIPT),
        (functools.partial(_plain, None), RECEIPT),
        (functools.cache(_plain), RECEIPT),
        (_Service().method, RECEIPT),
        (_Service(), [RECEIPT]),
        (functools.partial(Receipt, 7, RECEIPT.day), RECEIPT),
        (_converted, (1, 2)),
        (lambda: UUID(int=5), UUID(int=5)),
        (lambda: None, None),
        ("text".upper, "TEXT"),
    ],
)
def test_first_run_and_replay_get_the_same_typed_value(app, testing, function, expected):
    seen = []

    @app.task
    def task() -> None:
        seen.append(current().step("value", function))
        current().sleep("replay", 0)

    task.enqueue()
    testing.run_pending()
    assert seen == [expected, expected]


def test_value_that_contradicts_its_annotation_is_recorded_and_not_computed_again(app, testing):
    calls = []

    def wrong() -> int:
        calls.append(1)
        return "one"

    job = app.task(max_attempts=3)(_task(lambda run: run.step("wrong", wrong))).enqueue()
    runs = testing.run_pending(fail_fast=False)
    assert {type(each.error) for each in runs} == {UnreadableResult}
    assert (calls, names(job)) == ([1], ["wrong"])


def _task(body):
    def task():
        return body(current())

    return task


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (lambda run: run.step("first", int), "used twice"),
        (lambda run: run.sleep("first", 1), "used twice"),
        (lambda run: run.step("", int), "invalid step name"),
        (lambda run: run.step("x", 5), "needs a function"),
        (lambda run: run.step("x", asyncio.sleep, 0), "astep"),
        (lambda run: run.step("x", run.sleep, "inner", 1), "inside step 'x'"),
        (lambda run: run.step("x", run.wait_signal, "go"), "inside step 'x'"),
        (lambda run: run.step("x", lambda: object()), "cannot be stored"),
        (lambda run: run.step("x", bytes, limits.STEP_BYTES_MAX), "return a reference"),
        (lambda run: [run.step(n, bytes, 600_000) for n in "ab"], "return a reference"),
        (lambda run: run.sleep("x", "soon"), "invalid duration"),
        (lambda run: run.sleep("x", None), "needs a duration"),
        (lambda run: run.sleep("x", "9999d"), "can wait for"),
        (lambda run: run.wait_signal(), "expected 1 to 16"),
        (lambda run: run.spawn("x", []), "app.group"),
        (lambda run: run.spawn("x", run.app.job(uuid4())), "instead of task.enqueue"),
        (lambda run: run.spawn("x", run.app.group([run.app.group([])])), "group of groups"),
        (lambda run: run.join("x", [5]), "waits for jobs"),
        (lambda run: run.join("x", run.app.job(run.task_id)), "its own task"),
        (lambda run: run.idempotency_key, "belongs to a step"),
    ],
)
def test_misuse_is_final_and_keeps_earlier_steps(app, testing, body, text):
    job = app.task(_task(lambda run: (run.step("first", int), body(run)))).enqueue()
    dead_of(testing, job, InvalidStep, text)
    assert names(job)[0] == "first"


def test_step_beyond_the_limit_does_not_run(app, testing):
    calls = []
    body = _task(lambda run: [run.step(str(n), calls.append, n) for n in range(2_000)])
    job = app.task(body).enqueue()
    dead_of(testing, job, InvalidStep, "1000 steps")
    assert len(calls) == len(names(job)) == limits.STEPS_MAX


def test_wait_that_the_cluster_rejects_is_final(app, testing):
    def body(run):
        run.step("x", bytes, limits.STEP_BYTES_MAX - 10)
        run.sleep("a name that does not fit", 1)

    dead_of(testing, app.task(_task(body)).enqueue(), InvalidStep, "limit")


def test_failed_step_may_be_tried_again_and_keeps_its_key_until_a_restart(app, testing):
    keys = []

    def flaky() -> None:
        keys.append(current().idempotency_key)
        if len(keys) < 3:
            raise ConnectionError

    def body(run):
        try:
            run.step("flaky", flaky)
        except ConnectionError:
            run.step("flaky", flaky)
        run.step("other", flaky)
        raise DoNotRetry

    job = app.task(_task(body)).enqueue()
    testing.run_pending(fail_fast=False)
    assert keys[0] == keys[1] == keys[2] != keys[3]
    with testing.client() as client:
        client.retry(job.id, from_step="flaky")
    testing.run_pending(fail_fast=False)
    assert len(set(keys)) == 4


@pytest.mark.parametrize("state", [TaskState.CANCELLED, TaskState.READY])
def test_cancel_or_lost_lease_during_a_step_stops_a_task_that_swallows_it(app, testing, state):
    calls = []

    def end_lease() -> None:
        job.cancel() if state is TaskState.CANCELLED else testing.advance("13h")

    def body(run):
        with suppress(BaseException):
            run.step("stale", end_lease)
        with suppress(BaseException):
            run.step("next", calls.append, 1)

    job = app.task(_task(body)).enqueue()
    assert testing.run_one().error is None
    assert (calls, names(job), job.status().state) == ([], [], state)


def test_secrets_in_names_and_values_are_not_displayed(app, testing):
    def token() -> Secret[str]:
        return "issued"

    @app.task
    def log_in(password: Secret[str]) -> list[str]:
        run = current()
        values = [run.step(f"as {password}", lambda: f"url/{password}"), run.step("token", token)]
        run.step("public", lambda: "hello")
        run.sleep("wait", 1)
        return values

    job = log_in.enqueue("hunter2")
    testing.run_pending()
    found = {x.name: x.value.startswith(SECRET_VALUE_PREFIX) for x in job.steps().steps}
    assert found == {"as ***": True, "token": True, "public": False}
    testing.advance(1)
    assert testing.run_one().result == ["url/hunter2", "issued"]


def test_names_that_differ_only_in_a_secret_are_reported_as_such(app, testing):
    @app.task
    def revoke(tokens: Secret[list[str]]) -> None:
        for each in tokens:
            current().step(f"revoke {each}", int)

    dead_of(testing, revoke.enqueue(["hunter2", "hunter3"]), InvalidStep, "secrets are masked")


# ---------------------------------------------------------------- suspension


def test_suspension_is_no_failure_for_hooks_and_retry_rules():
    seen = []

    class Watch(Hook):
        @contextmanager
        def running(self, context):
            try:
                yield
            except BaseException as error:
                seen.append(error)
                raise
            seen.append("exit")

    app = App(hooks=[Watch()])
    task = app.task(max_attempts=1, fail_on=BaseException)(_task(lambda run: run.sleep("s", 0)))
    with app.testing() as testing:
        job = task.enqueue()
        testing.run_pending()
        assert (seen, job.status().state, job.status().errors) == (["exit"] * 2, "done", [])


@pytest.mark.parametrize("then", [None, RuntimeError])
def test_swallowed_suspension_still_suspends(app, testing, caplog, then):
    calls = []

    def body(run):
        try:
            run.sleep("wait", "1h")
        except BaseException:
            with suppress(BaseException):
                run.step("too early", calls.append, 1)
            if then:
                raise then from None
            return "too early"
        return "in time"

    job = app.task(_task(body)).enqueue()
    with caplog.at_level(logging.WARNING):
        assert testing.run_one().suspended_at == "wait"
    assert "suspension_swallowed" in caplog.messages
    testing.advance("1h")
    testing.run_pending()
    assert (job.result(), calls) == ("in time", [])


def test_sleep_until_a_datetime(app, testing):
    until = testing.clock.now + timedelta(days=7)
    job = app.task(_task(lambda run: run.sleep("week", until))).enqueue()
    testing.run_pending()
    assert job.steps().wait_until_ms == round(until.timestamp() * 1_000)


@pytest.mark.parametrize("crashes", [False, True])
def test_follow_ups_are_enqueued_once(app, testing, crashes):
    @app.task
    def note(text: str) -> None: ...

    def fails():
        current().follow_up(note.s("never"))
        raise ConnectionError

    def body(run):
        run.follow_up(note.s("body"))
        run.step("notify", lambda: run.follow_up(note.s("step")).id)
        with suppress(ConnectionError):
            run.step("fails", fails)
        run.sleep("wait", "1h")

    testing.crash_after_every_step(crashes)
    app.task(_task(body)).enqueue()
    testing.run_pending()
    assert [each.args for each in testing.enqueued(note)] == [("step",)]
    testing.advance("1h")
    testing.run_pending()
    assert [each.args for each in testing.enqueued(note)] == [("step",), ("body",)]


async def _in_group(*work):
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in work]
    return [each.result() for each in tasks]


async def _swallowing(*work):
    return await asyncio.gather(*work, return_exceptions=True)


@pytest.mark.parametrize("together", [asyncio.gather, _in_group, _swallowing])
def test_wait_lets_concurrent_steps_finish(app, testing, together):
    calls = []

    async def slow(name: str) -> str:
        await asyncio.sleep(0.01)
        calls.append(name)
        return name

    def indirect(name: str) -> Awaitable[str]:
        return slow(name)

    @app.task
    async def task() -> str:
        run = current()

        async def ask() -> list[str]:
            first = await run.astep("a", slow, "a")
            return [
                first,
                *await together(run.astep("b", slow, "b"), run.astep("c", indirect, "c")),
            ]

        answer, asked, _ = await together(run.await_signal("go"), ask(), run.asleep("nap", "1h"))
        return "".join([*asked, answer.value])

    job = task.enqueue()
    assert testing.run_one().suspended_at == "signal:go"
    assert sorted(names(job)) == ["a", "b", "c"]
    job.signal("go", "!")
    assert testing.run_one().suspended_at == "nap"
    testing.advance("1h")
    testing.run_pending()
    assert (job.result(), sorted(calls)) == ("abc!", ["a", "b", "c"])


def test_sibling_of_a_failed_step_is_recorded(app, testing):
    @app.task(max_attempts=1)
    async def task() -> None:
        run = current()
        await asyncio.gather(run.astep("slow", asyncio.sleep, 0.05), run.astep("bad", int, "x"))

    job = task.enqueue()
    dead_of(testing, job, ValueError)
    assert names(job) == ["slow"]


# ---------------------------------------------------------------- signals


def test_repeated_waits_receive_signals_in_order_and_time_out_once(app, testing):
    def body(run):
        seen = []
        while len(seen) < 4:
            try:
                seen.append(run.wait_signal("item", timeout="1d").value)
            except WaitTimeout:
                seen.append("timeout")
        return seen

    job = app.task(_task(body)).enqueue()
    job.signal("item", 1)
    job.signal("item")
    testing.run_pending()
    testing.advance("7d")
    job.signal("item", "late")
    testing.run_pending()
    assert job.result() == [1, None, "timeout", "late"]
    with pytest.raises(Conflict):
        job.signal("item")


def test_signal_is_decoded_to_its_type_also_from_json(app, testing):
    def body(run):
        with pytest.raises(UnreadableResult):
            run.wait_signal("paid", type=Receipt)
        return [run.wait_signal("paid", "x" * 128, type=Receipt).value == RECEIPT for _ in "ab"]

    job = app.task(_task(body)).enqueue()
    for value in ("nonsense", RECEIPT, {"order": 7, "day": "2027-01-02"}):
        job.signal("paid", value)
    with pytest.raises(PayloadTooLarge):
        job.signal("paid", bytes(limits.SIGNAL_BYTES_MAX))
    testing.run_pending()
    assert job.result() == [True, True]


def test_signal_without_a_value_must_match_the_type_too(app, testing):
    def body(run):
        with pytest.raises(UnreadableResult):
            run.wait_signal("paid", type=Receipt)
        return run.wait_signal("paid", type=Receipt | None).value is None

    job = app.task(_task(body)).enqueue()
    for _ in range(2):
        job.signal("paid")
    testing.run_pending()
    assert job.result() is True


def test_retry_keeps_a_timeout_that_the_task_caught(app, testing):
    def body(run):
        try:
            return run.wait_signal("go", timeout="7d").name
        except WaitTimeout:
            return run.step("refund", lambda: 1 / len(repairs))

    repairs = []
    job = app.task(max_attempts=1)(_task(body)).enqueue()
    testing.run_pending()
    testing.advance("7d")
    dead_of(testing, job, ZeroDivisionError)
    repairs.append("fixed")
    job.signal("go")
    with testing.client() as client:
        client.retry(job.id)
    assert testing.run_one().result == 1


def test_uncaught_timeout_is_final_and_a_retry_waits_again(app, testing):
    job = app.task(_task(lambda run: run.wait_signal("go", timeout="7d").name)).enqueue()
    testing.run_pending()
    testing.advance("7d")
    dead_of(testing, job, WaitTimeout, "'go'")
    with testing.client() as client:
        client.retry(job.id)
    assert testing.run_one().suspended_at == "signal:go"


# ---------------------------------------------------------------- children


@pytest.mark.parametrize("crashes", [False, True])
def test_children_start_once_and_their_typed_results_outlive_their_ttl(app, testing, crashes):
    @app.task(result_ttl="1m")
    def child(order: int) -> Receipt:
        return Receipt(order, RECEIPT.day)

    @app.task
    def day_of(receipt: Receipt) -> date:
        return receipt.day

    @app.task
    async def parent() -> tuple[list[int], int]:
        run = current()
        group = await run.aspawn("group", app.group(child.s(n) for n in range(3)))
        chain = await run.aspawn("chain", child.s(9) | day_of.s())
        assert chain.flow_ids[-1] == chain.id
        assert await run.ajoin("none", []) == []
        receipts, day = await run.ajoin("all", group), await run.ajoin("one", chain)
        await run.asleep("later", "7d")
        return [each.order for each in receipts], day.year

    testing.crash_after_every_step(crashes)
    job = parent.enqueue()
    testing.run_pending()
    testing.advance("7d")
    testing.run_pending()
    assert (job.result(), len(testing.enqueued(child))) == (([0, 1, 2], 2027), 4)


def test_join_raises_the_failure_of_a_child_and_the_others_have_results(app, testing):
    @app.task(max_attempts=1)
    def invert(number: int) -> float:
        return 1 / number

    def body(run):
        jobs = run.spawn("start", app.group(invert.s(n) for n in (0, 2)))
        with pytest.raises(TaskFailed) as failed:
            run.join("collect", jobs)
        with pytest.raises(TaskFailed, match=r"cancelled, because .* dead: ZeroDivisionError"):
            run.join("end", run.spawn("chain", invert.s(0) | invert.s()))
        return [type(failed.value.cause).__name__, jobs[1].result()]

    job = app.task(_task(body)).enqueue()
    testing.run_pending(fail_fast=False)
    assert job.result() == ["ZeroDivisionError", 0.5]


@pytest.mark.parametrize(("is_caught", "result"), [(True, "refunded"), (False, "shipped")])
def test_a_retry_joins_again_only_if_the_task_died_of_the_join(app, testing, is_caught, result):
    repairs, children = [], []

    @app.task(max_attempts=1)
    def charge() -> float:
        return 1 / len(repairs)

    def finish(outcome):
        return outcome * (1 // len(repairs))

    def body(run):
        children.append(run.spawn("start", charge.s()))
        try:
            run.join("charged", children[-1])
        except TaskFailed:
            if not is_caught:
                raise
            return run.step("finish", finish, "refunded")
        return run.step("finish", finish, "shipped")

    job = app.task(max_attempts=1)(_task(body)).enqueue()
    testing.run_pending(fail_fast=False)
    assert job.status().state is TaskState.DEAD
    repairs.append("fixed")
    with testing.client() as client:
        for each in (children[0], job):
            client.retry(each.id)
            testing.run_pending()
    assert app.job(job.id).result() == result


@pytest.mark.parametrize("others", [0, 1])
def test_a_second_join_does_not_change_what_the_first_one_replays(app, testing, others):
    repairs, children = [], []

    @app.task(max_attempts=1)
    def charge() -> float:
        children.append(current().task_id)
        return 1 / len(repairs)

    @app.task
    def parent() -> list[str]:
        run, outcomes = current(), []
        jobs = [run.spawn("charge", charge.s())]
        for name in ("first", "second"):
            try:
                run.join(name, jobs)
                outcomes.append("paid")
            except TaskFailed:
                outcomes.append("failed")
            run.sleep(f"after {name}", "1d")
            jobs += [run.spawn(f"more after {name}", charge.s()) for _ in range(others)]
        return outcomes

    job = parent.enqueue()
    testing.run_pending(fail_fast=False)
    repairs.append("fixed")
    with testing.client() as client:
        client.retry(children[0])
    for _ in range(2):
        testing.advance("1d")
        testing.run_pending()
    assert job.result() == ["failed", "failed"]


def test_a_recorded_timeout_is_replayed_after_another_join_of_the_same_child(app, testing):
    order = ["quick", "patient", "again"]

    @app.task(delay="1h")
    def child() -> str:
        return "done"

    @app.task
    async def parent() -> dict[str, str]:
        run, outcomes = current(), {}
        job = await run.aspawn("child", child.s())
        for name in order:
            try:
                outcomes[name] = await run.ajoin(name, job, timeout=1 if name == "quick" else None)
            except WaitTimeout:
                outcomes[name] = "timed out"
        return outcomes

    job = parent.enqueue()
    testing.run_pending()
    testing.advance("1m")
    testing.run_pending()
    order[:2] = "patient", "quick"  # Concurrent coroutines can reach their joins in any order.
    testing.advance("1h")
    testing.run_pending()
    assert job.result() == {"quick": "timed out", "patient": "done", "again": "done"}


def test_join_times_out_and_reads_large_results_from_the_tasks(app, testing):
    @app.task(delay="1h")
    def large() -> bytes:
        return bytes(60_000)

    def body(run):
        jobs = run.spawn("start", app.group(large.s() for _ in range(20)))
        with pytest.raises(WaitTimeout):
            run.join("early", jobs, timeout="1m")
        return sum(map(len, run.join("late", jobs)))

    job = app.task(_task(body)).enqueue()
    for _ in range(2):
        testing.run_pending()
        testing.advance("30m")
    testing.run_pending()
    assert job.result() == 20 * 60_000


def test_children_with_unique_keys_and_unrecorded_children_are_clear_errors(app, testing):
    @app.task(unique_key="one", delay="1h")
    def child() -> None: ...

    @app.task(debounce="1s", debounce_key="one")
    def debounced() -> None: ...

    def body(run):
        with pytest.raises(InvalidStep, match="debounced"):
            run.spawn("start", debounced.draft())
        with pytest.raises(KeyTaken):
            run.spawn("start", child.s())
        with pytest.raises(InvalidStep, match="existing"):
            run.spawn("start", child.options(on_conflict="existing").s())
        run.join("wait", app.job(uuid4()))

    child.enqueue()
    dead_of(testing, app.task(_task(body)).enqueue(), InvalidStep, "`spawn`")
