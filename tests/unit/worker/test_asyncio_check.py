"""A worker verifies at its start that asyncio has the private attributes that replays need."""

import asyncio
from contextlib import contextmanager

import pytest
from tests.support.asyncs import asynchronous, until
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.test_app_worker import working

from raftq import App
from raftq.app.durable.run import asyncio_internals
from raftq.app.errors import InvalidTask


@contextmanager
def hidden(attribute, is_missing=False):
    """Make every event loop create tasks in which an attribute is None or missing."""
    kind = type("Task", (asyncio.Task,), {attribute: property() if is_missing else None})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.tasks, "Task", kind)
        yield


async def nothing():
    pass


@asynchronous
async def test_this_python_is_supported():
    await asyncio_internals.check_asyncio(is_required=True)


@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize("attribute", ["_callbacks", "_exception"])
@asynchronous
async def test_worker_with_an_async_durable_task_does_not_start(attribute, is_missing):
    app = App()
    app.durable(queue="q")(nothing)
    with hidden(attribute, is_missing), pytest.raises(InvalidTask, match="private attributes"):
        async with working(FakeQueue([]), app):
            pass


@asynchronous
async def test_any_other_worker_warns_and_runs_its_tasks(caplog):
    app = App()
    app.durable(queue="q", name="blocking")(lambda: None)
    queue = FakeQueue([app.task(queue="q")(nothing).payload((), {}, {})])
    with hidden("_callbacks"):
        async with working(queue, app):
            await until(lambda: queue.done)
    assert "asyncio_not_supported" in caplog.messages


@asynchronous
async def test_only_a_loop_of_another_implementation_may_hide_its_ready_callbacks(monkeypatch):
    monkeypatch.setattr(asyncio_internals, "deque", set)
    with pytest.raises(InvalidTask, match="_ready"):
        await asyncio_internals.check_asyncio(is_required=True)
    monkeypatch.setattr(asyncio, "BaseEventLoop", set)
    await asyncio_internals.check_asyncio(is_required=True)
