"""`InProcessWorker` runs real tasks, and leaves the process to the application."""

import asyncio
import logging
import signal
import sys
import threading
import time
from contextlib import asynccontextmanager, contextmanager
from uuid import uuid4

import httpx
import pytest
from fastapi import FastAPI
from tests.support.asyncs import asynchronous, until
from tests.support.ports import free_ports
from tests.support.real_nodes.clusters import wait_until

from raftq import App, Forbidden, Hook, InvalidRequest, Secret, TaskFailed, current
from raftq.worker import InProcessWorker
from raftq.worker.supervision import registration


@pytest.fixture
def queue():
    return f"q-{uuid4().hex}"


@pytest.fixture
def app(cluster):
    with App(cluster.addresses) as made:
        yield made


def process_state():
    loggers = [logging.getLogger(name) for name in ("", "raftq", "raftq.task")]
    return (
        [signal.getsignal(number) for number in signal.Signals],
        [(logger.level, list(logger.handlers)) for logger in loggers],
        (logging.getLogRecordFactory(), logging.Logger.callHandlers, sys.breakpointhook),
    )


def test_every_kind_of_task_runs_and_the_process_is_left_alone(app, queue, caplog):
    @app.task(queue=queue)
    def in_thread():
        return 1

    @app.task(queue=queue)
    async def on_loop():
        return 2

    @app.task(queue=queue, execution="process")
    def in_process():
        return 3

    @app.durable(queue=queue)
    def durable():
        current().sleep("nap", "10ms")
        return current().step("four", lambda: 4)

    before, threads = process_state(), set(threading.enumerate())
    worker = InProcessWorker(app)
    for _ in range(2):
        with worker:
            jobs = [task.enqueue() for task in (in_thread, on_loop, in_process, durable)]
            assert app.gather(jobs, "30s") == [1, 2, 3, 4]
            assert worker.is_running and process_state() == before
        assert not worker.is_running
    assert "process_tasks_run_in_threads" in caplog.text and "in_process" in caplog.text
    assert not logging.getLogger("raftq.task").filters
    names = ("raftq-worker", "raftq-loop", "raftq-task", "raftq-hooks", "raftq-working")
    wait_until(lambda: not [x for x in set(threading.enumerate()) - threads if x.name in names])


def test_declarations_are_stored_before_the_block_begins(app, queue, client):
    @app.schedule(every="1h", name=queue)
    @app.task(queue=queue, on=f"{queue}.*")
    def listen(number=0):
        return number

    with InProcessWorker(app):
        assert app.gather(app.publish(f"{queue}.paid", 7), "30s") == [7]
        assert client.delete_schedule(queue)


def test_task_that_is_declared_inside_the_block_runs_on_a_served_queue(app, queue):
    app.task(queue=queue, name="first")(lambda: None)
    with InProcessWorker(app):
        assert app.task(queue=queue, name="later")(lambda: 5).enqueue().result("30s") == 5


@pytest.mark.parametrize(("drain", "state"), [("30s", "done"), ("0s", "ready")])
def test_exit_drains_and_then_requeues_even_if_the_block_raises(app, queue, drain, state):
    began = threading.Event()

    @app.task(queue=queue)
    async def slow():
        began.set()
        await asyncio.sleep(2)

    with pytest.raises(KeyError), InProcessWorker(app, drain_timeout=drain):
        job = slow.enqueue()
        assert began.wait(30)
        raise KeyError
    assert (job.status().state, job.status().failures, job.status().crashes) == (state, 0, 0)


def test_exit_does_not_end_the_requests_of_other_threads(app, queue):
    task = app.task(queue=queue, name="task")(lambda: 5)
    job, results = task.options(delay="2s").enqueue(), []
    waiting = threading.Thread(target=lambda: results.append(job.result("30s")))
    waiting.start()
    with InProcessWorker(app, f"{queue}-other"):
        pass
    with InProcessWorker(app):
        waiting.join()
    assert results == [5]


@asynchronous
async def test_lifespan_of_fastapi_runs_the_worker(app, queue):
    @app.task(queue=queue)
    async def double(number: int) -> int:
        return 2 * number

    @asynccontextmanager
    async def lifespan(_):
        async with InProcessWorker(app):
            yield

    web = FastAPI(lifespan=lifespan)

    @web.get("/{number}")
    async def endpoint(number: int):
        return await (await double.aenqueue(number)).aresult("30s")

    browser = httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://test")
    async with web.router.lifespan_context(web), browser:
        assert (await browser.get("/21")).json() == 42


@asynchronous
async def test_cancelling_the_exit_requeues_the_running_tasks(app, queue):
    began = []

    @app.task(queue=queue)
    async def endless():
        began.append(True)
        await asyncio.Event().wait()

    async def serve():
        async with InProcessWorker(app, drain_timeout="1h"):
            await until(lambda: began)
            began.append("exits")

    job, serving = await endless.aenqueue(), asyncio.create_task(serve())
    await until(lambda: "exits" in began)
    serving.cancel()
    await asyncio.wait([serving])
    assert serving.cancelled() and (await job.astatus()).state == "ready"


def test_failure_is_logged_with_its_traceback_and_without_secrets(app, queue, client, caplog):
    @app.task(queue=queue, max_attempts=1)
    def log_in(password: Secret[str]):
        current().logger.warning("trying %s", password)
        raise PermissionError("wrong password")

    with InProcessWorker(app), pytest.raises(TaskFailed):
        (job := log_in.enqueue("hunter2-hunter2")).result("30s")
    assert "PermissionError: wrong password" in caplog.text and "in log_in" in caplog.text
    assert "trying" in caplog.text and "hunter2" not in caplog.text
    wait_until(lambda: "trying" in (client.record(job.id).attempts[0].log or ""))


def test_error_of_a_hook_is_raised_by_the_entry(cluster, queue):
    class Broken(Hook):
        @contextmanager
        def working(self, place):
            raise ConnectionError("the database is down")
            yield

    app = App(cluster.addresses, hooks=[Broken()])
    app.task(queue=queue, name="task")(lambda: None)
    with pytest.raises(ConnectionError), InProcessWorker(app):
        pytest.fail("the block must not run")


def test_worker_that_stops_by_itself_shows_it_and_raises_at_the_exit(cluster, queue):
    class Expiring(Hook):
        @asynccontextmanager
        async def working(self, place):
            async with asyncio.timeout(None) as self.scope:
                yield

    app = App(cluster.addresses, hooks=[hook := Expiring()])

    @app.task(queue=queue)
    async def expire():
        hook.scope.reschedule(0)

    with app, pytest.raises(TimeoutError), InProcessWorker(app) as worker:
        expire.enqueue().result("30s")
        wait_until(lambda: not worker.is_running)


def test_arguments_of_the_wrong_type_are_rejected(app):
    with pytest.raises(InvalidRequest, match="App itself"):
        InProcessWorker("mail:app")
    with pytest.raises(InvalidRequest, match="expected names"):
        InProcessWorker(app, [app.task(name="noop")(lambda: None)])


def test_second_app_on_the_same_queue_causes_a_warning(app, cluster, queue, caplog):
    with App(cluster.addresses) as newer:
        for version in (app, newer):
            version.task(name="noop", queue=queue)(lambda: None)
        with InProcessWorker(app), InProcessWorker(app), InProcessWorker(newer, "other"):
            assert "another_worker_in_this_process" not in caplog.text
        with InProcessWorker(newer):
            assert "another_worker_in_this_process" not in caplog.text
            with InProcessWorker(app):
                assert "another_worker_in_this_process" in caplog.text


def test_entry_raises_what_cannot_work(app, queue, monkeypatch):
    with pytest.raises(InvalidRequest, match="no tasks"), InProcessWorker(app):
        pass
    app.task(queue=queue, name="task")(lambda: None)
    with app.testing(), pytest.raises(InvalidRequest, match="testing mode"), InProcessWorker(app):
        pass
    with pytest.raises(InvalidRequest, match="concurrency"), InProcessWorker(app, concurrency=0):
        pass
    with InProcessWorker(app) as worker, pytest.raises(InvalidRequest, match="already"), worker:
        pass

    async def reject(*_):
        raise Forbidden("the token may not do this")

    monkeypatch.setattr(registration, "declare", reject)
    with pytest.raises(Forbidden), InProcessWorker(app):
        pass


def test_unreachable_cluster_does_not_keep_the_application_from_starting(monkeypatch, caplog):
    monkeypatch.setattr(registration, "_PROBE_SECONDS", 0.2)
    app = App(f"127.0.0.1:{free_ports(1)[0]}")
    app.task(name="task", concurrency=1)(lambda: None)
    with InProcessWorker(app) as worker:
        assert worker.is_running and "cluster_unreachable" in caplog.text


@pytest.mark.parametrize(("debug", "state"), [(False, "dead"), (True, "done")])
def test_time_limits_apply_unless_the_worker_is_debugged(app, queue, debug, state):
    @app.task(queue=queue, timeout="100ms", max_attempts=1)
    def pause():
        current().extend("100ms")
        time.sleep(0.5)
        time.sleep(0.5)

    with InProcessWorker(app, debug=debug):
        (job,) = app.as_completed([pause.enqueue()], "30s")
    assert job.status().state == state
