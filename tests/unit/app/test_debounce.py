"""Debounced tasks: their options, and the jobs of calls that were replaced."""

import pytest
from tests.support.asyncs import asynchronous

from raftq import (
    App,
    InvalidRequest,
    InvalidTask,
    ResultTimeout,
    Secret,
    TaskFailed,
    current,
)


def index(doc: int, revision: int = 0) -> int:
    current().progress(f"revision {revision}")
    return revision


def declared(**options):
    app = App()
    return app, app.task(**{"debounce": "5s", "debounce_key": "doc-{doc}", **options})(index)


def test_a_replaced_call_gets_the_result_and_progress_of_its_replacement():
    app, task = declared()
    with app.testing() as testing:
        jobs = [task.enqueue(1, revision) for revision in range(300)]
        other = task.enqueue(2, -1)
        assert jobs[0].status().state == "cancelled" and jobs[0].status().replaced_by
        assert jobs[0].cancel() == "cancelled"
        with pytest.raises(ResultTimeout, match="scheduled"):
            jobs[0].result()
        testing.advance("5s")
        assert len(testing.run_pending()) == 2
        assert jobs[0].result() == 299 and jobs[0].progress() == "revision 299"
        assert app.gather([*jobs, other]) == [299] * 300 + [-1]
        assert app.job(jobs[1].id).result() == 299


@asynchronous
async def test_async_waits_follow_replacements():
    app, task = declared()
    async with app.testing() as testing:
        jobs = [await task.aenqueue(1, revision) for revision in range(3)]
        await task.options(debounce=0).aenqueue(1, 3)
        await testing.arun_pending()
        assert await jobs[0].aresult() == 3 and await jobs[1].aprogress() == "revision 3"
        assert await app.agather(jobs) == [3] * 3


def test_cancelling_the_newest_call_cancels_those_that_it_replaced():
    app, task = declared()
    with app.testing():
        first, second = task.enqueue(1), task.enqueue(1)
        second.cancel()
        with pytest.raises(TaskFailed, match="cancelled"):
            first.result()


@pytest.mark.parametrize(("options", "seconds"), [({}, 50), ({"debounce_max": "7s"}, 7)])
def test_steady_calls_run_within_the_maximum(options, seconds):
    app, task = declared(**options)
    with app.testing() as testing:
        while not testing.run_pending():
            assert testing.clock.elapsed.total_seconds() < seconds
            task.enqueue(1)
            testing.advance("1s")
        assert testing.clock.elapsed.total_seconds() == seconds


def test_steady_calls_run_behind_a_steady_backlog():
    app, task = declared(debounce="1s", debounce_max="10s")
    other = app.task(name="other")(lambda: None)
    with app.testing() as testing:
        app.enqueue_many([other.draft() for _ in range(5)])
        results = []
        for second in range(17):
            other.enqueue()
            task.enqueue(7, second)
            testing.advance("1s")
            results.append(testing.run_one().result)
        # It is due after ten seconds, waits for the backlog, and runs with the newest arguments.
        assert [(at, each) for at, each in enumerate(results) if each is not None] == [(15, 15)]


def test_the_job_of_a_retried_dead_call_follows_the_newer_call():
    app, task = declared(max_attempts=1)
    with app.testing() as testing:
        dead = task.enqueue(7, 1)
        testing.advance("5s")
        testing.fail_next(ConnectionError)
        testing.run_pending(fail_fast=False)
        task.enqueue(7, 2)
        testing.advance("5s")
        assert testing.client().retry(dead.id) == "cancelled"
        assert [run.result for run in testing.run_pending()] == [2]
        assert dead.result() == 2


def test_the_default_key_merges_calls_with_equal_arguments():
    app, task = declared(debounce_key=None)
    with app.testing() as testing:
        task.enqueue(1), task.enqueue(doc=1, revision=0), task.enqueue(1, 2)
        testing.advance("5s")
        assert [run.result for run in testing.run_pending()] == [0, 2]


def test_a_call_without_a_key_is_not_debounced():
    app, task = declared(debounce_key=lambda doc: None)
    with app.testing() as testing:
        task.enqueue(1), task.enqueue(1)
        assert len(testing.run_pending()) == 2


def test_one_call_of_an_ordinary_task_can_be_debounced():
    app, task = declared(debounce=None, debounce_key=None)
    with app.testing() as testing:
        debounced = task.options(debounce="1s").options(debounce_key="all")
        first, _ = debounced.enqueue(1, 1), debounced.enqueue(2, 2)
        testing.advance("1s")
        testing.run_pending()
        assert first.result() == 2


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"debounce": None}, "need debounce"),
        ({"debounce": "soon"}, "debounce"),
        ({"debounce_max": "1s"}, "at least debounce"),
        ({"debounce_key": "{missing}"}, "not one of its parameters"),
        ({"debounce_key": "x" * 241}, "241 characters"),
        ({"debounce_key": 7}, "string or a function"),
        ({"unique_key": "{doc}"}, "cannot have unique_key"),
        ({"order_key": "all"}, "cannot have order_key"),
        ({"delay": "1s"}, "cannot have delay"),
        ({"confirm_within": "1s"}, "cannot have confirm_within"),
        ({"expires": "5s"}, "expires must be longer"),
        ({"on": "docs.*"}, "listener cannot be debounced"),
    ],
)
def test_invalid_combinations_are_rejected_at_the_declaration(options, problem):
    with pytest.raises(InvalidTask, match=problem):
        declared(**options)


def test_a_debounced_task_has_no_schedule_parents_or_children():
    app, task = declared(debounce_key="all")
    plain = app.task(name="plain")(lambda *_: 1)
    with pytest.raises(InvalidTask, match="cannot be scheduled"):
        app.schedule(every="1m", args=[1])(task)
    with app.testing() as testing:
        with pytest.raises(InvalidRequest, match="debounced"):
            (plain.s() | task.s()).enqueue()
        with pytest.raises(InvalidRequest, match="debounced"):
            (task.s(1) | plain.s()).enqueue()
        assert not testing.enqueued()
        with pytest.raises(InvalidRequest, match="cannot have depends_on"):
            task.options(depends_on=plain.enqueue())


@pytest.mark.parametrize("key", [None, "{password}"])
def test_a_key_never_reveals_a_secret(key):
    @App().task(debounce="1s", debounce_key=key)
    def log_in(password: Secret[str]) -> None: ...

    with pytest.raises(InvalidTask, match="secret"):
        log_in.draft("hunter2")


def test_the_client_has_the_same_keywords():
    with App().testing() as testing, testing.client() as client:
        first, second = (client.enqueue("q", b"", debounce="5s", debounce_key="k") for _ in "12")
        assert client.task(first.id).replaced_by == second.id
        testing.advance("4s")
        assert client.task(second.id).state == "scheduled"
        testing.advance("1s")
        assert client.task(second.id).state == "ready"
        with pytest.raises(InvalidRequest, match="needs a debounce_key"):
            client.enqueue("q", b"", debounce="5s")
        with pytest.raises(InvalidRequest, match="cannot be debounced"):
            client.set_schedule("s", "q", b"", every="1m", debounce="5s", debounce_key="k")


def test_a_durable_task_cannot_spawn_a_debounced_child():
    app, task = declared()

    @app.task
    def parent() -> int:
        return current().join("collect", current().spawn("start", task.draft(1)))

    with app.testing() as testing:
        parent.enqueue()
        assert "cannot start a debounced task" in str(testing.run_one().error)
