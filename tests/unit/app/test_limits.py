"""The `concurrency` and `rate` options of a task."""

from typing import Any

import pytest

from raftq.app.errors import InvalidTask
from raftq.app.tasks.limits import declared_limits
from raftq.client import KeyLimit, Rate
from raftq.worker import App


def work(number: int) -> None: ...


def test_the_limit_key_defaults_to_the_task_name() -> None:
    app = App()
    task = app.task(concurrency=2, rate="10/s")(work)
    app.task(name="other", limit_key="bank", concurrency=1)(work)
    app.task(name="free")(work)
    limits = declared_limits(app.tasks.values())
    assert limits == {"work": KeyLimit(2, Rate(10, 1_000)), "bank": KeyLimit(1)}
    options = task.draft(1).new_task.options
    assert options is not None and options.limit_key == "work"


def test_conflicting_limits_for_one_key_are_rejected() -> None:
    app = App()
    app.task(name="one", limit_key="bank", concurrency=1)(work)
    app.task(name="two", limit_key="bank", concurrency=1)(work)
    assert len(declared_limits(app.tasks.values())) == 1
    app.task(name="three", limit_key="bank", concurrency=2)(work)
    with pytest.raises(Exception, match="different limits for the key 'bank'"):
        declared_limits(app.tasks.values())


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"concurrency": 0}, "concurrency is 0"),
        ({"rate": "many"}, "invalid rate 'many'"),
        ({"rate": "1/s", "limit_key": "bank-{number}"}, "Client.set_limit"),
    ],
)
def test_invalid_limits_are_rejected(options: dict[str, Any], text: str) -> None:
    with pytest.raises(InvalidTask, match=text):
        App().task(**options)(work)
