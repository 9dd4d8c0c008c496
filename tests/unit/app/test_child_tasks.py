"""What a parent sees of repaired, large and blocked children, and signals that nobody reads."""

import pytest

from raftq import App, InvalidStep, TaskFailed, TaskState, current
from raftq.protocol import limits


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


def logged(caplog, event):
    return [each for each in caplog.records if each.message == event]


@pytest.fixture
def flaky(app):
    """Return a task that dies once, and the ids of its runs."""
    ids = []

    @app.task(max_attempts=1)
    def flaky() -> int:
        ids.append(current().task_id)
        return 1 // (len(ids) - 1)

    return flaky, ids


@pytest.mark.parametrize("is_chain", [False, True])
@pytest.mark.parametrize("pause", [0, "1d"], ids=["during the join", "long before the join"])
def test_a_repaired_child_is_joined_successfully(app, testing, flaky, is_chain, pause):
    child, ids = flaky

    @app.task
    def same(number: int) -> int:
        return number

    @app.task
    def parent() -> list[int]:
        run = current()
        job = run.spawn("flaky", child.s() | same.s() if is_chain else child.s())
        slow = run.spawn("slow", same.options(delay="12h").s(2))
        run.sleep("pause", pause)
        return run.join("collect", [job, slow])

    job = parent.enqueue()
    testing.run_pending(fail_fast=False)
    testing.client().retry(ids[0])
    testing.run_pending()
    testing.advance(pause or "12h")
    testing.run_pending()
    assert job.result() == [1, 2]


def test_a_parent_that_is_retried_long_after_its_child_gets_the_result(app, testing, flaky):
    child, ids = flaky

    @app.task(max_attempts=1)
    def parent() -> int:
        return current().join("collect", current().spawn("start", child.s()))

    job = parent.enqueue()
    testing.run_pending(fail_fast=False)
    for each in (ids[0], job.id):
        testing.advance("7d")
        testing.client().retry(each)
        testing.run_pending()
    assert job.result() == 1


def test_a_replay_sees_the_same_cause_after_the_child_workflow_changed(app, testing):
    causes = []

    @app.task(max_attempts=1)
    def broken(name: str) -> None:
        raise LookupError(name)

    @app.task
    def last(results: list[None]) -> None: ...

    @app.task
    def parent() -> None:
        run = current()
        flow = app.group([broken.options(delay="1h").s("late"), broken.s("early")]) | last.s()
        try:
            run.join("collect", run.spawn("start", flow))
        except TaskFailed as error:
            causes.append(str(error))
        run.sleep("pause", "2h")

    parent.enqueue()
    for _ in range(3):
        testing.run_pending(fail_fast=False)
        testing.advance("1h")
    assert len(causes) == 2 and all("early" in each for each in causes)


def collector_of(app, declare):
    @app.task(result_ttl="1m")
    def large() -> bytes:
        return bytes(600_000)

    @declare
    def collector(pause: str) -> int:
        run = current()
        jobs = run.spawn("start", app.group(large.s() for _ in range(4)))
        run.sleep("before", pause)
        results = run.join("collect", jobs)
        run.sleep("after", pause)
        return sum(map(len, results))

    return collector


def test_large_results_outlive_their_ttl_before_and_after_the_join(app, testing, caplog):
    job = collector_of(app, app.durable).enqueue("7d")
    for _ in range(2):
        testing.run_pending()
        testing.advance("7d")
    testing.run_pending()
    assert job.result() == 4 * 600_000 and not logged(caplog, "joined_result_not_kept")


def test_results_beyond_the_limit_are_read_with_a_warning(app, testing, caplog, monkeypatch):
    monkeypatch.setattr(limits, "PINNED_RESULT_BYTES_MAX", limits.MIB)
    job = collector_of(app, app.task).enqueue("0s")
    testing.run_pending()
    assert job.result() == 4 * 600_000
    assert logged(caplog, "joined_result_not_kept")[0].step == "collect"


def test_results_beyond_the_limit_end_a_strict_task_at_its_join(app, testing, monkeypatch):
    monkeypatch.setattr(limits, "PINNED_RESULT_BYTES_MAX", limits.MIB)
    job = collector_of(app, app.durable).enqueue("0s")
    error = testing.run_pending(fail_fast=False)[-1].error
    assert isinstance(error, InvalidStep) and "cannot be kept" in str(error)
    assert (job.status().state, job.steps().steps[-1].name) == (TaskState.DEAD, "collect")


def test_the_earliest_event_wins_a_race_that_starts_later(app, testing):
    @app.task
    def child(is_disturbing: bool) -> None:
        if is_disturbing:
            job.signal("withdrawn")

    @app.durable
    def parent() -> list[str]:
        run = current()
        early, late = run.spawn("start", app.group([child.s(False), child.s(True)]))
        run.sleep("pause", "1m")
        first = run.first("first", "withdrawn", late, early)
        second = run.first("second", late, "withdrawn")
        return ["early" if first is early else "other", second.name]

    job = parent.enqueue()
    testing.run_pending()
    testing.advance("1m")
    testing.run_pending()
    assert job.result() == ["early", "withdrawn"]


@pytest.mark.parametrize("is_chain", [False, True])
def test_joining_a_child_with_the_own_order_key_is_an_error(app, testing, is_chain):
    @app.task(order_key="account")
    def child() -> None: ...

    @app.task
    def last(result: None) -> None: ...

    @app.task(order_key="account", max_attempts=3)
    def parent(joins: bool) -> None:
        job = current().spawn("start", child.s() | last.s() if is_chain else child.s())
        if joins:
            current().join("collect", job)

    joining, detached = parent.enqueue(True), parent.enqueue(False)
    runs = testing.run_pending(fail_fast=False)
    assert isinstance(runs[0].error, InvalidStep) and "order key 'account'" in str(runs[0].error)
    assert (joining.status().state, detached.result()) == (TaskState.DEAD, None)
    assert sum(each.task is child for each in runs) == 2


def test_a_task_that_finishes_with_unread_signals_logs_them(app, testing, caplog):
    @app.task
    def order(is_disturbed: bool) -> None:
        run = current()
        run.wait_signal("paid")
        if is_disturbed:
            run.step("last", app.job(run.task_id).signal, "withdrawn")

    for is_disturbed in (False, True):
        job = order.enqueue(is_disturbed)
        job.signal("paid")
        testing.run_pending()
    (warning,) = logged(caplog, "signals_unread")
    assert (warning.signals, warning.task_id) == ("withdrawn", str(job.id))
