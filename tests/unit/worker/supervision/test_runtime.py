"""A worker process registers its App, follows its supervisor, and reports why it has stopped."""

import asyncio
import logging
import signal
import socket
from contextlib import asynccontextmanager, suppress
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.asyncs import in_virtual_time, until
from tests.support.fakes.fake_node import FakeCluster
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.observing import allow_long_virtual_time, logged, signal_handlers

from raftq import App, AsyncClient
from raftq.protocol.errors import Forbidden, InvalidRequest, NoLeader
from raftq.worker import Worker
from raftq.worker.loop.settings import WorkerSettings, plan_queues
from raftq.worker.supervision import link, process, registration, subscriptions


class RuntimeFixture:
    """The supervisor's view of a runtime with one task, which runs until `may_finish` is set."""

    def __init__(self):
        self.queue = FakeQueue([b"task"])
        self.may_finish = asyncio.Event()
        self.logs = Mock()
        self._received = b""

    def create_worker(self, _app, client, _settings, _plan):
        """Replace `AppWorker`, whose threads cannot run in virtual time."""

        async def handle(_run):
            await self.may_finish.wait()

        async def run(on_started):
            await on_started()
            await self.worker.run()

        self.worker = Worker(client, "q", handle, concurrency=1, drain_timeout=10)
        return Mock(worker=self.worker, run=run, served_queues=AsyncMock(return_value=["q"]))

    def received(self, message):
        with suppress(BlockingIOError):
            self._received += self.socket.recv(1_000, socket.MSG_DONTWAIT)
        return self._received.count(message)

    @asynccontextmanager
    async def running(self, task_options=None, is_registered=False, **options):
        self.handlers = signal_handlers()
        self.socket, theirs = socket.socketpair()
        async with FakeCluster(1) as cluster:
            cluster["n1"].fallback = self.queue
            app = App(cluster.addresses)
            app.task(name="work", queue="q", **task_options or {})(lambda value: None)
            settings = WorkerSettings(target="jobs:app", **options)
            plan = plan_queues(app, settings)
            runtime = process.WorkerRuntime(app, settings, plan, theirs, self.logs, is_registered)
            with self.socket:
                status = asyncio.create_task(runtime.run())
                await asyncio.sleep(0.5)
                try:
                    yield status
                finally:
                    status.cancel()
                    await asyncio.wait([status])


@pytest.fixture
def runtime(monkeypatch, caplog):
    runtime = RuntimeFixture()
    caplog.set_level(logging.INFO, "raftq.worker")
    allow_long_virtual_time(monkeypatch)
    monkeypatch.setattr(process, "AppWorker", runtime.create_worker)
    for name in ("reset_handlers_on_fork", "explain_breakpoints", "_force_exit_after"):
        monkeypatch.setattr(process, name, Mock())
    monkeypatch.setattr(process, "release_memory", AsyncMock())
    for name in ("sync_limits", "sync_schedules", "left_over", "declare"):
        monkeypatch.setattr(registration, name, AsyncMock(return_value=[]))
    for name in ("sync_bindings", "restore_bindings"):
        monkeypatch.setattr(subscriptions, name, AsyncMock(return_value=[]))
    return runtime


@in_virtual_time
async def test_process_reports_its_startup_and_a_heartbeat_every_second(runtime):
    async with runtime.running():
        await asyncio.sleep(2)
        assert list(map(runtime.received, (link.LOADED, link.READY, link.ALIVE))) == [1, 1, 3]
        runtime.logs.finish_startup.assert_called_once()
        process.reset_handlers_on_fork.assert_called_once_with((signal.SIGTERM, signal.SIGINT))


@in_virtual_time
async def test_repeated_drain_lets_the_attempt_finish(runtime, caplog):
    async with runtime.running() as status:
        runtime.socket.send(link.DRAIN * 2)
        await asyncio.sleep(1)
        runtime.may_finish.set()
        assert (await status, list(runtime.queue.done)) == (link.EXIT_STOPPED, [b"task"])
        assert caplog.messages == ["worker_ready", "worker_process_drains"]


@pytest.mark.parametrize(
    ("events", "is_crash"),
    [
        ([link.STOP], False),
        ([signal.SIGTERM, signal.SIGINT], True),
        ([signal.SIGTERM, link.STOP], False),
        ([link.DRAIN, signal.SIGTERM, signal.SIGTERM], False),
    ],
)
@in_virtual_time
async def test_interruption_is_a_crash_unless_the_supervisor_stops_too(runtime, events, is_crash):
    async with runtime.running() as status:
        for event in events:
            assert runtime.queue.held
            if isinstance(event, bytes):
                runtime.socket.send(event)
            else:
                runtime.handlers[event]()
            await asyncio.sleep(1)
        assert status.result() == link.EXIT_STOPPED
        assert list(runtime.queue.crashed if is_crash else runtime.queue.requeued) == [b"task"]


@in_virtual_time
async def test_orphaned_process_drains_and_limits_its_own_shutdown(runtime):
    async with runtime.running(drain_seconds=7) as status:
        runtime.socket.close()
        await until(lambda: runtime.worker.is_stopping)
        runtime.may_finish.set()
        assert (await status, list(runtime.queue.done)) == (link.EXIT_STOPPED, [b"task"])
        process._force_exit_after.assert_called_once_with(7 + link.EXTRA_SECONDS, link.EXIT_FAILED)


@in_virtual_time
async def test_process_leases_no_task_beyond_its_limit_and_asks_for_a_successor(runtime):
    runtime.queue.waiting += [b"second", b"third"]
    async with runtime.running(process_tasks_max=2) as status:
        runtime.socket.send(link.MAY_RETIRE)
        runtime.may_finish.set()
        assert await status == link.EXIT_RECYCLE
        assert list(runtime.queue.done) == [b"task", b"second"]
        assert runtime.received(link.RETIRED) == 1


@in_virtual_time
async def test_worker_that_gives_up_asks_for_a_restart(runtime):
    async with runtime.running() as status:
        runtime.worker.give_up("a thread cannot be stopped")
        await asyncio.sleep(0.1)
        assert runtime.received(link.GAVE_UP) == 1 and not status.done()
        assert await status == link.EXIT_RECYCLE


@in_virtual_time
async def test_unrecorded_outcome_has_its_own_exit_status_even_after_retiring(runtime):
    async with runtime.running(process_tasks_max=1) as status:
        runtime.queue.answers.clear()
        runtime.socket.send(link.MAY_RETIRE + link.DRAIN)
        runtime.may_finish.set()
        assert await status == link.EXIT_UNRECORDED


@in_virtual_time
async def test_unexpected_error_is_logged_and_fails_the_process(runtime, caplog):
    runtime.logs.finish_startup.side_effect = OSError
    async with runtime.running() as status:
        assert (await status, caplog.messages) == (link.EXIT_FAILED, ["worker_process_broke"])


@pytest.mark.parametrize("limits", [{}, {"concurrency": 1}])
@in_virtual_time
async def test_registration_is_retried_and_delays_only_an_app_with_limits(
    runtime, monkeypatch, caplog, limits
):
    monkeypatch.setattr(AsyncClient, "cluster", AsyncMock(side_effect=[NoLeader("down"), Mock()]))
    async with runtime.running(limits):
        assert (bool(runtime.queue.held), runtime.received(link.READY)) == (not limits, 0)
        await asyncio.sleep(5)
        assert (bool(runtime.queue.held), runtime.received(link.READY)) == (True, 1)
        assert caplog.messages == ["cluster_unreachable", "worker_ready"]
        assert "RAFTQ_ADDRESSES" in caplog.records[0].advice


@in_virtual_time
async def test_rejected_declaration_stops_the_process(runtime, capsys):
    registration.declare.side_effect = InvalidRequest("too many queues")
    async with runtime.running() as status:
        assert (await status, runtime.received(link.READY)) == (link.EXIT_USAGE, 0)
    assert "too many queues" in capsys.readouterr().err


@pytest.mark.parametrize("is_successor", [False, True])
@in_virtual_time
async def test_successor_replaces_neither_limits_nor_schedules(runtime, is_successor):
    async with runtime.running(is_registered=is_successor):
        assert registration.sync_limits.call_args.kwargs.get("replaces", True) is not is_successor
        assert registration.sync_schedules.called is not is_successor


@in_virtual_time
async def test_leftover_schedules_and_bindings_are_logged_with_a_command(runtime, caplog):
    registration.left_over.return_value = ["nightly"]
    subscriptions.sync_bindings.return_value = [Mock(queue="q", pattern="old.*")]
    async with runtime.running():
        assert "raftq schedule delete nightly" in logged(caplog, "schedules_left_over", "advice")[0]
        assert "raftq topic unbind q 'old.*'" in logged(caplog, "binding_left_over", "advice")[0]


@in_virtual_time
async def test_token_that_may_not_bind_stops_the_process(runtime):
    subscriptions.sync_bindings.side_effect = Forbidden("no topics")
    async with runtime.running() as status:
        assert await status == link.EXIT_NOT_ALLOWED


@in_virtual_time
async def test_bindings_are_retried_while_tasks_run_and_are_then_maintained(runtime, caplog):
    subscriptions.sync_bindings.side_effect = [InvalidRequest("full"), Forbidden("no topics"), []]
    async with runtime.running({"on": "orders.*"}):
        assert runtime.queue.held and not subscriptions.restore_bindings.called
        await asyncio.sleep(10)
        assert caplog.messages == ["bindings_pending", "worker_ready", "bindings_forbidden"]
        _, wanted = subscriptions.restore_bindings.call_args.args
        assert [binding.pattern for binding in wanted()] == ["orders.*"]


@in_virtual_time
async def test_burst_fails_after_a_minute_without_the_cluster_but_not_while_it_works(
    runtime, monkeypatch, caplog
):
    monkeypatch.setattr(AsyncClient, "queue", AsyncMock(side_effect=NoLeader("down")))
    async with runtime.running(is_burst=True) as status:
        await asyncio.sleep(100)
        runtime.may_finish.set()
        await asyncio.sleep(50)
        assert not status.done()
        assert await status == link.EXIT_UNRECORDED
        assert logged(caplog, "burst_failed", "error") and not runtime.received(link.IDLE)
