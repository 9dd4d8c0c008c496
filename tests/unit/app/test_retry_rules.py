"""The `retry_for` and `fail_on` options."""

import asyncio
from typing import Any

import pytest

from raftq import TaskFailed, current
from raftq.app.errors import InvalidTask, RunFailed
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.outcomes import failed
from raftq.app.execution.run import Run, failure
from raftq.protocol.fields import TaskState
from raftq.worker import App, DoNotRetry, RetryLater


def group(*errors):
    return BaseExceptionGroup("several", errors)


@pytest.mark.parametrize("wrap", [lambda x: x, group, lambda x: group(group(x), x)])
@pytest.mark.parametrize(
    ("options", "error", "runs"),
    [
        ({}, ValueError("any"), 2),
        ({"fail_on": ValueError}, ValueError("invalid"), 1),
        ({"fail_on": (ValueError,)}, UnicodeError("a kind of it"), 1),
        ({"fail_on": (ValueError,)}, OSError("another"), 2),
        ({"retry_for": (ConnectionError,)}, ConnectionResetError("a kind of it"), 2),
        ({"retry_for": (ConnectionError,)}, ValueError("another"), 1),
        ({"retry_for": OSError, "fail_on": FileNotFoundError}, FileNotFoundError("both"), 1),
        ({"retry_for": (ConnectionError,)}, RetryLater("speaks for itself"), 2),
        ({"fail_on": Exception}, RetryLater("speaks for itself"), 2),
        ({"retry_for": (Exception,)}, DoNotRetry("speaks for itself"), 1),
    ],
)
def test_only_the_selected_exceptions_are_retried(
    options: Any, error: Exception, runs: int, wrap: Any
) -> None:
    app = App()

    def work() -> None:
        raise wrap(error)

    task = app.task(attempts_max=2, **options)(work)
    with app.testing() as testing:
        job = task.enqueue()
        testing.run_pending(fail_fast=False)
        testing.advance("1h")
        testing.run_pending(fail_fast=False)
        status = job.status()
        assert (status.state, status.failures) == (TaskState.DEAD, runs)


@pytest.mark.parametrize("name", ["retry_for", "fail_on"])
@pytest.mark.parametrize("wrong", ["ValueError", ValueError(), (ValueError, "OSError"), int])
def test_values_other_than_exception_classes_are_rejected(name: str, wrong: Any) -> None:
    options: Any = {name: wrong}
    with pytest.raises(InvalidTask, match=f"{name} has .* not an exception class"):
        App().task(name="work", **options)(lambda: None)


def later(delay=None):
    return RetryLater("busy", delay=delay)


@pytest.mark.parametrize(
    ("options", "error", "delay_ms", "is_final"),
    [
        ({"retry_for": OSError}, group(OSError(), ValueError()), None, True),
        (
            {"retry_for": OSError},
            group(OSError(), later(1), group(later(9)), later()),
            9_000,
            False,
        ),
        ({"fail_on": ValueError}, group(later(1), group(ValueError())), None, True),
        ({}, group(later(1), DoNotRetry()), None, True),
        ({}, group(later(0), OSError()), 0, False),
        ({"retry_for": ExceptionGroup}, group(ValueError()), None, False),
        ({"retry_for": ExceptionGroup, "fail_on": KeyError}, group(KeyError()), None, True),
        ({"fail_on": ExceptionGroup}, group(ValueError()), None, True),
    ],
)
def test_a_group_is_retried_only_if_each_member_would_be(options, error, delay_ms, is_final):
    task = App().task(name="work", **options)(lambda: None)
    outcome = failed(error, task.retrying)
    assert (outcome.delay_ms, outcome.is_final) == (delay_ms, is_final)


@pytest.mark.parametrize(
    ("error", "kind", "message"),
    [
        (group(OSError(), group(DoNotRetry("no user"))), "DoNotRetry", "no user"),
        (group(later(1), later(2)), "RetryLater", "busy"),
        (
            group(KeyError(1), group(OSError("full"), KeyError(1))),
            "ExceptionGroup",
            "several (2 sub-exceptions): KeyError: 1; OSError: full",
        ),
    ],
)
def test_the_recorded_error_of_a_group_names_its_cause(error, kind, message):
    run = Run(bytes(16), "q", 1, 1, b"")
    for raised in (error, RunFailed(failed(error).text)):  # By a raw handler, and by an App's task.
        recorded = RemoteError.parse(failure(run, raised).error)
        assert (recorded.type.rpartition(".")[2], recorded.message) == (kind, message)


def test_retry_later_in_a_group_delays_a_batch_without_splitting_it():
    app, calls = App(), []

    @app.batch()
    def store(numbers: list[int]) -> None:
        calls.append(numbers)
        raise group(later("1h"))

    with app.testing() as testing:
        jobs = [store.enqueue(number) for number in range(4)]
        testing.run_pending()
        assert calls == [[0, 1, 2, 3]]
        assert {job.status().state for job in jobs} == {TaskState.SCHEDULED}


def test_a_wait_that_timed_out_in_a_task_group_starts_again_with_the_dead_task():
    app = App()

    @app.task
    async def review() -> str:
        async with asyncio.TaskGroup() as tasks:
            answer = tasks.create_task(current().await_signal("approved", timeout="1h"))
        return answer.result().value

    with app.testing() as testing:
        job = review.enqueue()
        testing.run_pending()
        testing.advance("1h")
        assert testing.run_pending(fail_fast=False)[-1].state is TaskState.DEAD
        with pytest.raises(TaskFailed) as caught:
            job.result()
        assert "unhandled errors in a TaskGroup" in caught.value.remote_traceback
        app.access.run(lambda client: client.retry(job.id))
        job.signal("approved", "ada")
        testing.run_pending()
        assert review.job(job.id).result() == "ada"


def test_testing_mode_records_a_group_of_base_exceptions_as_a_worker_does():
    app = App()

    @app.task(fail_on=SystemExit)
    def work() -> None:
        raise group(SystemExit(1))

    with app.testing() as testing:
        work.enqueue()
        assert [run.state for run in testing.run_pending(fail_fast=False)] == [TaskState.DEAD]
