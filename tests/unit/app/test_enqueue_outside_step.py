"""Every replay repeats an enqueue outside a step, so the task logs a warning."""

from contextlib import contextmanager

import pytest
from tests.support.replays import run_out

from raftq import App, current
from raftq.app.hooks import Hook

WARNING = "enqueue_outside_step"


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def child(app):
    @app.task(on="news")
    def child(*values):
        pass

    return child


@pytest.fixture
def warnings_of(app, caplog):
    def run(task):
        with app.testing() as testing:
            assert run_out(testing, task.enqueue()) == "done"
        return caplog.messages.count(WARNING)

    return run


FORMS = {
    "task": lambda child, **options: (child.options(**options), "enqueue"),
    "draft": lambda child, **options: (child.options(**options).draft(), "enqueue"),
    "many": lambda child, **options: (
        child.app,
        "enqueue_many",
        [child.options(id="fixed").draft(), child.options(**options).draft()],
    ),
    "workflow": lambda child, **options: (
        child.options(id="fixed").s() | child.options(**options).s(),
        "enqueue",
    ),
    "topic": lambda child, **options: (child.app.topic("news", **options), "publish"),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("task_id", [None, "once"])
def test_every_form_warns_unless_its_ids_are_fixed(
    app, child, warnings_of, form, is_async, task_id
):
    def blocking():
        target, method, *args = FORMS[form](child, id=task_id)
        getattr(target, method)(*args)

    async def awaiting():
        target, method, *args = FORMS[form](child, id=task_id)
        await getattr(target, f"a{method}")(*args)

    assert warnings_of(app.durable(awaiting if is_async else blocking)) == (task_id is None)


def test_a_lenient_task_warns_once_in_its_replay(app, child, warnings_of):
    @app.task
    def task():
        child.enqueue()
        child.enqueue()
        current().sleep("pause", "1m")

    assert warnings_of(task) == 1


def test_a_task_without_operations_does_not_warn(app, child, warnings_of):
    @app.task
    def task():
        current().emit("begun")
        child.enqueue()
        assert current().attempt == 2

    assert not warnings_of(task)


def test_steps_spawns_and_follow_ups_do_not_warn(app, child, warnings_of):
    async def send():
        await child.aenqueue()

    @app.durable
    async def task():
        run = current()
        run.follow_up(child.s())
        await run.ajoin("join", await run.aspawn("spawn", child.draft()))
        await run.astep("async", send)
        await run.astep("thread", lambda: str(child.enqueue()))
        await run.options(timeout="1m").astep("limited", lambda: str(child.enqueue()))

    assert not warnings_of(task)


def test_a_hook_around_the_task_does_not_warn(app, child, warnings_of, monkeypatch):
    class Audit(Hook):
        @contextmanager
        def running(self, context):
            report = child.enqueue if context.name == "task" else child
            report()
            yield
            report()

    @app.durable
    def task():
        current().sleep("pause", "1m")

    monkeypatch.setattr(app, "hooks", [Audit()])
    assert not warnings_of(task)
