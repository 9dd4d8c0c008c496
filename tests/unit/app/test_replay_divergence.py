"""A replay that differs from the recorded run ends a strict task, and is reported for others."""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, AsyncClient, InvalidStep, InvalidTask, RetryLater, WaitTimeout, current
from raftq.app.durable.records import step_digests


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


@pytest.fixture
def child(app):
    @app.task
    def echo(value: str | list[str]) -> str:
        return "".join(sorted(value))

    return echo


CHANGES = {
    "without calling the recorded 'a'": lambda run, child, is_old: is_old and run.step("a", int),
    "other arguments": lambda run, child, is_old: run.step("a", int, is_old),
    "other child tasks": lambda run, child, is_old: run.spawn("a", child.s(str(is_old))),
}


def changing(declare, testing, child, text, calls):
    """Return a task and its job, which has recorded a step that its next replay does not repeat."""
    runs = []

    @declare
    def task():
        run = current()
        with suppress(Exception):
            CHANGES[text](run, child, not runs)
        runs.append(1)
        with suppress(Exception):
            run.sleep("pause", "1m")
        with suppress(Exception):
            calls.step(run, "new")
        with suppress(Exception):
            run.wait_signal("end", timeout="1h")

    job = task.enqueue()
    testing.run_pending()
    testing.advance("1m")
    return task, job


@pytest.mark.parametrize("text", CHANGES)
def test_strict_task_stops_before_a_new_step_until_its_version_changes(app, testing, child, text):
    calls = Calls()
    task, job = changing(app.durable, testing, child, text, calls)
    with pytest.raises(InvalidStep, match=text):
        testing.run_pending()
    assert calls == []
    assert text in job.steps().divergence
    task.version = 2
    assert (run_out(testing, retry(testing, job)), calls) == ("done", ["new"])


@pytest.mark.parametrize("text", CHANGES)
def test_other_task_continues_and_reports_the_divergence(app, testing, child, caplog, text):
    calls = Calls()
    _, job = changing(app.task, testing, child, text, calls)
    with caplog.at_level(logging.WARNING):
        testing.run_pending()
    assert (calls, caplog.messages) == (["new"], ["replay_diverged"])
    assert text in str(job.why().reasons)


def test_divergence_is_sent_once_and_before_the_next_new_step(app, testing, child, monkeypatch):
    calls, record_failures = Calls(), AsyncClient.record_failures

    def recording(client, *arguments, **options):
        calls.append("divergence" if options["divergence"] else "failure")
        return record_failures(client, *arguments, **options)

    changing(app.task, testing, child, "other arguments", calls)
    monkeypatch.setattr(AsyncClient, "record_failures", recording)
    testing.run_pending()
    assert calls == ["divergence", "new"]


def test_strict_task_cannot_return_without_its_recorded_steps(app, testing):
    answers = [False, True]

    @app.durable
    async def task():
        if answers.pop():
            await current().asleep("pause", 0)

    task.enqueue()
    with pytest.raises(InvalidStep, match="returned without calling"):
        testing.run_pending()


def test_steps_after_a_forgotten_failure_are_checked_again(app, testing):
    calls, counts = Calls(ship=1), [2, 1]

    @app.durable
    def task():
        run = current()
        try:
            run.step("ship", lambda _: calls.do("ship"), counts.pop() if len(calls) else 0)
        except Down:
            calls.step(run, "alert")
            raise RetryLater from None
        run.sleep("replay", 0)

    job = task.enqueue()
    assert run_out(testing, job) == "dead"
    assert "other arguments" in job.status().errors[-1]


def test_steps_inside_a_recorded_step_are_not_missed(app, testing):
    calls = Calls(inner=1)

    def outer():
        with suppress(Exception):
            calls.step(current(), "inner")
        calls.step(current(), "fallback")

    @app.durable
    def task():
        current().step("outer", outer)
        calls.step(current(), "last")

    testing.crash_after_every_step()
    assert (run_out(testing, task.enqueue()), calls) == ("done", ["inner", "fallback", "last"])


def test_strict_task_rejects_blocking_steps_whose_order_can_change(app, testing):
    @app.durable
    async def in_coroutine():
        current().step("x", int)

    @app.durable
    def in_thread():
        with ThreadPoolExecutor() as pool:
            pool.submit(copy_context().run, current().step, "x", int).result()

    for task in (in_coroutine, in_thread):
        task.enqueue()
        with pytest.raises(InvalidStep, match="astep"):
            testing.run_pending()


@pytest.mark.parametrize("version", [0, True, "2"])
def test_version_is_a_positive_number(app, version):
    with pytest.raises(InvalidTask, match="version"):
        app.durable(version=version)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["a", "b", "a", "c"], ["c", "a", "a", "b"]),
        ([["a", "b"], ["c", "d"]], [["d", "c"], ["b", "a"]]),  # Sets inside a set.
    ],
)
def test_children_in_another_order_get_their_own_results(app, testing, child, before, after):
    orders = [after, before]

    @app.durable
    def parent() -> list[str]:
        items = orders.pop() if len(orders) > 1 else after
        return current().join("all", current().spawn("start", app.group(map(child.s, items))))

    job = parent.enqueue()
    testing.run_pending()
    assert job.result() == ["".join(sorted(each)) for each in after]


def test_digest_covers_scalars_only():
    def digest(*args, **kwargs):
        return step_digests.of_arguments(args, kwargs)

    assert digest(object(), [1], a=1, b=2) == digest(object(), [2], b=2, a=1)
    different = [1, 1.0, "1", "0x1", b"1", True, None, 10**5_000, "\ud800"]
    assert len(set(map(digest, different))) == len(different)


@pytest.mark.parametrize("kind", ["task", "durable"])
def test_new_signal_name_keeps_the_outcomes_of_earlier_waits(app, testing, kind):
    names = ["approved", "rejected"]

    @getattr(app, kind)
    def task() -> list[str]:
        seen = []
        for number in range(3):
            try:
                seen.append(current().wait_signal(*names, timeout="1m").name)
            except WaitTimeout:
                seen.append("expired")
            current().sleep(f"pause {number}", "1m")
        return seen

    job = task.enqueue()
    job.signal("approved")
    for _ in range(3):
        testing.run_pending()
        testing.advance("1m")
    names.append("escalated")
    job.signal("escalated")
    run_out(testing, job)
    assert job.result() == ["approved", "expired", "escalated"]
