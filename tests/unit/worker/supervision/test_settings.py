"""A worker leases from the configured queues, or else from those of its App's tasks."""

import msgspec
import pytest

from raftq.protocol.errors import InvalidRequest
from raftq.worker import App
from raftq.worker.loop.settings import WorkerSettings, parse_queue, plan_queues

app = App()


@app.task(queue="mail")
async def send() -> None:
    """Run on the loop."""


@app.task(queue="images", execution="process")
def shrink() -> None:
    """Run in a child process."""


@app.task(queue="files")
def copy() -> None:
    """Run in a thread."""


@app.task(queue="mixed")
def one() -> None:
    """Run in a thread."""


@app.task(queue="mixed", execution="process")
def two() -> None:
    """Run in a child process."""


def test_settings_survive_a_json_round_trip() -> None:
    settings = WorkerSettings(target="a:b", queues=[("mail", None), ("reports", 2)], threads=3)
    assert msgspec.json.decode(msgspec.json.encode(settings), type=WorkerSettings) == settings


@pytest.mark.parametrize(
    ("text", "queue"), [("mail", ("mail", None)), ("reports:2", ("reports", 2))]
)
def test_a_queue_may_have_a_limit(text: str, queue: tuple[str, int | None]) -> None:
    assert parse_queue(text) == queue


@pytest.mark.parametrize("text", ["mail:", "mail:0", "mail:-1", "mail:x", "ma il", "", ":2"])
def test_invalid_queue_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_queue(text)


def test_all_queues_of_the_app_are_the_default() -> None:
    plan = plan_queues(app, WorkerSettings(target="a:b", children=2))
    assert plan.queues == ["mail", "images", "files", "mixed"] and plan.warnings == []


def test_queue_with_one_kind_of_task_is_limited_to_its_pool_size() -> None:
    settings = WorkerSettings(target="a:b", concurrency=16, threads=4, children=2)
    assert plan_queues(app, settings).queue_limits == {"images": 2, "files": 4}


def test_explicit_limit_overrides_a_derived_one() -> None:
    settings = WorkerSettings(target="a:b", queues=[("images", 5), ("mail", 3)], children=2)
    assert plan_queues(app, settings).queue_limits == {"images": 5, "mail": 3}


def test_derived_limits_never_need_more_slots_than_exist() -> None:
    settings = WorkerSettings(target="a:b", concurrency=2, threads=1, children=1)
    assert plan_queues(app, settings).queue_limits == {}


def test_queue_without_tasks_causes_a_warning_with_a_suggestion() -> None:
    plan = plan_queues(app, WorkerSettings(target="a:b", queues=[("mial", None)]))
    (warning,) = plan.warnings
    assert "queue 'mial' (did you mean 'mail'?)" in warning
    assert "files, images, mail, mixed" in warning


@pytest.mark.parametrize(
    ("empty", "queues", "text"),
    [
        (True, [], "a:b has no tasks; are the modules that declare them imported"),
        (False, [("mail", None), ("mail", 2)], "a queue is named twice"),
    ],
)
def test_invalid_settings_are_rejected(
    empty: bool, queues: list[tuple[str, int | None]], text: str
) -> None:
    with pytest.raises(InvalidRequest, match=text):
        plan_queues(App() if empty else app, WorkerSettings(target="a:b", queues=queues))
