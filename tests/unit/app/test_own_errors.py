"""A task never takes an error of raftq's own for the failure of a step's function."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import pytest
from tests.support.replays import Calls, Down, retry, run_out

from raftq import App, InvalidArguments, KeyTaken, UnreadableResult, WaitTimeout, current
from raftq.protocol import limits


@pytest.fixture
def app():
    app = App(backoff=0)

    @app.task(name="child")
    def child(number: int = 0) -> int:
        return "no number"

    return app


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


def misannotated() -> int:
    return "no number"


def child(run, **options):
    return run.app.tasks["child"].options(**options).s()


def swallow_inside(run):
    with suppress(Exception):
        run.step("first", int)


def follow_up_twice(run):
    for name in "ab":
        run.step(name, lambda: run.follow_up(child(run, unique_key="k", delay="9d")) and None)


MISTAKES = {
    "repeated name": (lambda run: run.step("first", int), "used twice"),
    "invalid name": (lambda run: run.step("", int), "invalid step name"),
    "unstorable value": (lambda run: run.step("a", lambda: Down()), "cannot be stored"),
    "large value": (lambda run: run.step("a", bytes, limits.STEP_BYTES_MAX), "bytes"),
    "unreadable value": (lambda run: run.step("a", misannotated), "is not int"),
    "with retries": (lambda run: run.options(max_attempts=2).step("first", int), "used twice"),
    "invalid options": (lambda run: run.options(backoff=1), "max_attempts"),
    "inside a step": (lambda run: run.step("a", swallow_inside, run), "used twice"),
    "wait in a step": (lambda run: run.step("a", run.sleep, "b", 1), "inside step"),
    "invalid sleep": (lambda run: run.sleep("a", "soon"), "soon"),
    "invalid wait": (lambda run: run.wait_signal(), "0 signals"),
    "invalid spawn": (lambda run: run.spawn("a", 7), "cannot start"),
    "invalid join": (lambda run: run.join("a", 7), "waits for jobs"),
    "invalid race": (lambda run: run.first("a"), "needs a signal"),
    "unreadable child": (lambda run: run.join("b", run.spawn("a", child(run))), "Unreadable"),
    "large item": (lambda run: run.emit("a", bytes(99_999)), "the limit"),
    "many follow-ups": (lambda run: [run.follow_up(child(run)) for _ in range(1_001)], "1000"),
    "rejected follow-up": (follow_up_twice, "KeyTaken"),
}


def swallowing(declare, mistake, calls):
    @declare(max_attempts=1)
    def task():
        calls.step(current(), "first")
        with suppress(Exception):
            MISTAKES[mistake][0](current())
        with suppress(BaseException):
            calls.step(current(), "decline")

    return task.enqueue()


@pytest.mark.parametrize("mistake", MISTAKES)
def test_own_error_stops_a_strict_task_whatever_catches_it(app, testing, mistake):
    job = swallowing(app.durable, mistake, calls := Calls())
    assert (run_out(testing, job), calls) == ("dead", ["first"])
    assert MISTAKES[mistake][1] in job.status().errors[-1].splitlines()[0]


@pytest.mark.parametrize("mistake", MISTAKES)
def test_lenient_task_that_continues_after_an_own_error_warns(app, testing, mistake, caplog):
    job = swallowing(app.task, mistake, calls := Calls())
    assert (run_out(testing, job), calls) == ("done", ["first", "decline"])
    assert "operation_rejected" in caplog.messages


def test_loop_that_catches_everything_ends_at_the_step_limit(app, testing, monkeypatch):
    monkeypatch.setattr(limits, "STEPS_MAX", 3)
    numbers = []

    @app.durable
    def task():
        for number in range(100):
            numbers.append(number)
            with suppress(Exception):
                current().step(f"send {number}", int)

    assert (run_out(testing, task.enqueue()), numbers) == ("dead", [0, 1, 2, 3, 4])


def test_own_error_of_a_branch_stops_the_task_and_a_retry_runs_the_fixed_step(app, testing):
    values, calls = [7, Down()], Calls()

    @app.durable
    async def task():
        await asyncio.gather(current().astep("pay", values.pop), return_exceptions=True)
        await calls.astep(current(), "next")

    job = task.enqueue()
    assert (run_out(testing, job), calls) == ("dead", [])
    assert [(x.name, x.is_replayed) for x in job.steps().failures] == [("pay", False)]
    assert (run_out(testing, retry(testing, job)), calls) == ("done", ["next"])


def test_outcomes_that_are_errors_of_raftq_still_reach_the_handler(app, testing):
    @app.durable
    def task():
        run = current()
        keyed = app.tasks["child"].options(unique_key="k", delay="9d")
        run.spawn("a", keyed.s())
        with pytest.raises(KeyTaken):
            run.spawn("b", keyed.s())
        with pytest.raises(KeyTaken):
            run.step("c", keyed.enqueue)
        with pytest.raises(InvalidArguments):
            run.spawn("d", keyed.s("no number"))
        with pytest.raises(WaitTimeout):
            run.wait_signal("never", timeout=1)

    assert run_out(testing, task.enqueue()) == "done"


@dataclass
class Decision:
    ok: bool


@pytest.fixture(params=["wait_signal", "first"])
def order(request, app, testing):
    """A task that has received a malformed signal, and the list with the type that it expects."""
    types, names = [Decision], ["approval"] * (1 + (request.param == "first"))

    @app.durable(max_attempts=3, backoff="1m")
    def task() -> str:
        value = getattr(current(), request.param)(*names, type=types[-1]).value
        current().sleep("replay", "1m")
        return repr(value)

    job = task.enqueue()
    job.signal("approval", 7)
    testing.run_pending(fail_fast=False)
    return job, types


@pytest.mark.parametrize("actions", ["signal", "die signal retry", "die retry signal"])
def test_correct_signal_replaces_a_malformed_one(testing, order, actions):
    job, _ = order
    for action in actions.split():
        if action == "die":
            assert run_out(testing, job) == "dead"
        elif action == "retry":
            job = retry(testing, job)
        else:
            job.signal("approval", Decision(True))
        testing.run_pending(fail_fast=False)
    assert (run_out(testing, job), job.result()) == ("done", "Decision(ok=True)")


def test_correct_signal_replaces_several_malformed_ones(testing, order):
    job, _ = order
    for value in (None, "yes", 8, Decision(False)):
        job.signal("approval", value)
    assert (run_out(testing, job), job.result()) == ("done", "Decision(ok=False)")
    assert len(job.status().errors) == 1


def test_signals_that_wrong_code_cannot_read_are_kept_for_the_fixed_code(testing, order):
    job, types = order
    job.signal("approval", 8)
    assert run_out(testing, job) == run_out(testing, retry(testing, job)) == "dead"
    types.append(int)
    job = retry(testing, job)
    assert (run_out(testing, job), job.result()) == ("done", "7")


def test_skipped_signal_stays_skipped_when_new_code_can_read_it(testing, order):
    job, types = order
    job.signal("approval", Decision(True))
    testing.advance("2m")
    assert testing.run_one().suspended_at == "replay"
    types.append(int | Decision)
    assert (run_out(testing, job), job.result()) == ("done", "Decision(ok=True)")


def test_task_that_catches_a_malformed_signal_sees_it_in_every_replay(app, testing):
    @app.durable
    def task() -> int:
        with pytest.raises(UnreadableResult):
            current().wait_signal("n", type=int)
        current().sleep("replay", 1)
        return current().wait_signal("n", type=int).value

    job = task.enqueue()
    job.signal("n", "one")
    job.signal("n", 2)
    assert (run_out(testing, job), job.result()) == ("done", 2)


def test_malformed_signal_is_not_skipped_after_a_handler_has_acted_on_it(app, testing):
    calls = Calls()

    @app.task(max_attempts=2)
    def task():
        try:
            current().wait_signal("n", type=int)
        except UnreadableResult:
            calls.step(current(), "refund")
            raise
        calls.step(current(), "ship")

    job = task.enqueue()
    job.signal("n", "one")
    job.signal("n", 2)
    assert (run_out(testing, job), calls) == ("dead", ["refund"])
    assert "--from-step" in job.status().errors[-1]
