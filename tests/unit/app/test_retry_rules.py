"""The `retry_for` and `fail_on` options."""

from typing import Any

import pytest

from raftq.app.errors import InvalidTask
from raftq.protocol.fields import TaskState
from raftq.worker import App, DoNotRetry, RetryLater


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
        ({"retry_for": (Exception,)}, DoNotRetry("speaks for itself"), 1),
    ],
)
def test_only_the_selected_exceptions_are_retried(
    options: Any, error: Exception, runs: int
) -> None:
    app = App()

    def work() -> None:
        raise error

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
