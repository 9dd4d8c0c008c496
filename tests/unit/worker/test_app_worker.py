"""An App on the worker loop: tasks reach their executors, and unknown tasks are requeued."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from typing import Any

import pytest
from msgspec import structs
from tests.support.apps import worker_tasks as tasks
from tests.support.asyncs import asynchronous, until, within
from tests.support.fakes.fake_node import FakeCluster, Received
from tests.unit.worker.fake_queue import FakeQueue
from tests.unit.worker.observing import manual_clock

from raftq.app.execution.outcomes import RunCrashed
from raftq.app.hooks import Failure
from raftq.app.serialization import envelope
from raftq.client import AsyncClient, backoff
from raftq.protocol.commands import Confirm, Requeue
from raftq.protocol.errors import UnknownMethod
from raftq.protocol.requeue_reason import from_progress
from raftq.worker import App, Context, DoNotRetry, Hook, RetryLater, current
from raftq.worker.executors import processes
from raftq.worker.executors.processes import ProcessExecutor
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.settings import WorkerSettings, plan_queues

SETTINGS = WorkerSettings(
    target="tests.support.apps.worker_tasks:app", queues=[("q", None)], children=1
)


@asynccontextmanager
async def working(
    queue: FakeQueue, app: App = tasks.app, settings: WorkerSettings = SETTINGS
) -> AsyncGenerator[tuple[FakeCluster, AppWorker]]:
    """Run a worker on a scripted queue, and drain it afterwards."""
    async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
        cluster["n1"].fallback = queue
        runtime = AppWorker(app, client, settings, plan_queues(app, settings))
        running = asyncio.create_task(runtime.run())
        try:
            yield cluster, runtime
        finally:
            runtime.worker.stop()
            await within(30, running)


@asynchronous
async def test_each_task_runs_on_its_executor_and_its_result_is_recorded() -> None:
    mixed = (tasks.echo, tasks.echo_in_thread, tasks.echo_in_process)
    payloads = {task.payload((7,), {}, {}): task for task in mixed}
    queue = FakeQueue(list(payloads))
    async with working(queue):
        await until(lambda: len(queue.done) == 3)
    for payload, task in payloads.items():
        assert task.decode_result(queue.done[payload]) == 7


@asynchronous
async def test_unknown_task_is_requeued_with_a_delay_and_uses_no_attempt() -> None:
    unknown = envelope.pack("send_newsletter", [], {}, envelope.Extras())
    newer = envelope.pack("echo", [b"\x01"], {"currency": b"\xa3EUR"}, envelope.Extras())
    other_type = envelope.pack("echo", [b"\xa1x"], {}, envelope.Extras())
    unreadable = [unknown, newer, other_type, b"plain text"]
    queue = FakeQueue([*unreadable])
    async with working(queue) as (cluster, runtime):
        await until(lambda: len(queue.requeued) == 4)
        calls = [each for each in cluster.calls if isinstance(each, Requeue)]
        assert {item.delay_ms for call in calls for item in call.items} == {10_000}
        assert not runtime.worker.is_stopping
    assert sorted(queue.requeued) == sorted(unreadable) and queue.failed == {}
    reasons = [from_progress(each) for each in queue.progress]
    assert any("unexpected keyword argument 'currency'" in each for each in reasons)
    assert any("does another program use this queue?" in each for each in reasons)


@asynchronous
async def test_task_that_meets_an_earlier_import_error_waits_only_for_the_next_try(monkeypatch):
    manual_clock(monkeypatch, processes)
    broken = structs.replace(SETTINGS, target="tests.support.no_such:app")
    queue = FakeQueue([tasks.echo_in_process.payload((n,), {}, {}) for n in range(2)])
    async with working(queue, settings=broken) as (cluster, _):
        await until(lambda: len(queue.requeued) == 2)
        calls = [each for each in cluster.calls if isinstance(each, Requeue)]
    # The first task has tried to start a child, and the second falls into the backoff.
    assert sorted(item.delay_ms for call in calls for item in call.items) == [1_000, 10_000]
    assert queue.failed == {}
    assert [("no_such" in from_progress(each)) for each in queue.progress] == [True, True]


@asynchronous
async def test_task_is_dead_with_the_reason_if_no_child_can_import_the_app_for_too_long():
    broken = structs.replace(SETTINGS, target="tests.support.no_such:app", unread_seconds=0)
    queue = FakeQueue([tasks.echo_in_process.payload((n,), {}, {}) for n in range(2)])
    async with working(queue, settings=broken):
        await until(lambda: len(queue.failed) == 2)
    assert all("no_such" in reason for reason in queue.failed.values())


@asynchronous
async def test_task_that_stays_unreadable_is_dead_with_the_reason() -> None:
    queue = FakeQueue([b"plain text", tasks.echo.payload((1,), {}, {})])
    async with working(queue, settings=structs.replace(SETTINGS, unread_seconds=0)):
        await until(lambda: queue.failed and queue.done)
    (reason,) = queue.failed.values()
    assert "UnreadablePayload" in reason and "does another program use this queue?" in reason
    assert queue.delays[b"plain text"] == (None, True)


@asynchronous
async def test_rejected_follow_up_gets_the_backoff_of_a_failure() -> None:
    app = App(backoff=backoff("3s", jitter_percent=0))

    @app.task
    def next_one() -> None: ...

    @app.task
    def first() -> None:
        current().follow_up(next_one.s())

    payload = first.payload((), {}, {})
    queue = FakeQueue([payload])
    queue.follow_up_error = "key_taken"
    async with working(queue, app):
        await until(lambda: queue.failed)
    assert queue.delays[payload][0] == 3_000


class Noting(Hook, AbstractContextManager[None]):
    """Records the attempts that it surrounds."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def running(self, context: Context) -> "Noting":
        self.seen.append(f"{context.name} {context.attempt}")
        return self

    def __enter__(self) -> None:
        self.seen.append("in")

    def __exit__(self, *_: object) -> None:
        self.seen.append("out")


@asynchronous
async def test_hooks_surround_each_attempt() -> None:
    hook = Noting()
    app = App(hooks=[hook])

    @app.task
    def count() -> int:
        hook.seen.append("running")
        return 1

    queue = FakeQueue([count.payload((), {}, {})])
    async with working(queue, app):
        await until(lambda: queue.done)
    assert hook.seen == ["count 1", "in", "running", "out"]


class Pools(Hook):
    """An async lifespan hook, which records its thread and checks its asyncio task."""

    def __init__(self, notes: list[str]) -> None:
        self.notes = notes

    @asynccontextmanager
    async def working(self, place: str) -> AsyncGenerator[None]:
        holder = asyncio.current_task()
        self.notes.append(f"{place} on {threading.current_thread().name}")
        yield
        assert asyncio.current_task() is holder
        self.notes.append("pool closed")


class Models(Hook):
    """A blocking lifespan hook."""

    def __init__(self, notes: list[str]) -> None:
        self.notes = notes

    @contextmanager
    def working(self, place: str) -> Generator[None]:
        self.notes.append(f"model in {place}")
        yield
        self.notes.append("model closed")


@asynchronous
async def test_lifespan_hooks_start_before_the_first_task_and_stop_after_the_last() -> None:
    notes: list[str] = []
    app = App(hooks=[Pools(notes), Models(notes)])

    @app.task
    async def work(_number: int) -> None:
        notes.append(f"task on {threading.current_thread().name}")

    queue = FakeQueue([work.payload((number,), {}, {}) for number in range(2)])
    async with working(queue, app):
        await until(lambda: len(notes) == 4)
    assert notes == [
        "worker on raftq-loop",
        "model in worker",
        *["task on raftq-loop"] * 2,
        "model closed",
        "pool closed",
    ]


@asynchronous
async def test_failed_hook_receives_failures_and_crashes_with_is_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reported: list[Failure] = []

    class Reporting(Hook):
        def failed(self, failure: Failure) -> None:
            reported.append(failure)
            raise OSError("a failing hook must not stop the worker")

    app = App(hooks=[Reporting()])

    @app.task
    def raises() -> None:
        raise ValueError("bad")

    @app.task
    def gives_up() -> None:
        raise DoNotRetry("no such user")

    @app.task(execution="process")
    def crashes() -> None: ...

    async def crash(*_: object) -> None:
        raise RunCrashed("child process 7 ended with code 3")

    monkeypatch.setattr(ProcessExecutor, "run", crash)

    queue = FakeQueue([task.payload((), {}, {}) for task in (raises, gives_up, crashes)])
    async with working(queue, app):
        await until(lambda: len(reported) == 3)
    found = {each.name: (each.attempt, each.is_crash, each.is_last) for each in reported}
    expected = {
        "raises": (1, False, False),
        "gives_up": (1, False, True),
        "crashes": (1, True, False),
    }
    assert found == expected
    assert any(each.reason.startswith("ValueError: bad") for each in reported)


@asynchronous
async def test_failing_lifespan_hook_stops_the_worker_before_it_leases() -> None:
    class Broken(Hook):
        @asynccontextmanager
        async def working(self, place: str) -> AsyncGenerator[None]:
            raise OSError("no database")
            yield

    notes: list[str] = []
    app = App(hooks=[Models(notes), Broken()])

    @app.task
    def work() -> None: ...

    queue = FakeQueue([work.payload((), {}, {})])
    with pytest.raises(OSError, match="no database"):
        async with working(queue, app):
            await until(lambda: "model closed" in notes)
    assert queue.counts_asked == []


@asynchronous
async def test_backoff_of_the_app_applies_unless_another_is_specified() -> None:
    app = App(backoff=backoff("3s", jitter_percent=0))

    @app.task
    def plain() -> None:
        raise ValueError("bad")

    @app.task(backoff="7s")
    def declared() -> None:
        raise ValueError("bad")

    @app.task
    def itself() -> None:
        raise RetryLater("busy", "1m")

    called = plain.payload((), {}, {}, has_backoff=True)
    payloads = [each.payload((), {}, {}) for each in (plain, declared, itself)]
    queue = FakeQueue([*payloads, called])
    async with working(queue, app):
        await until(lambda: len(queue.failed) == 4)
    pauses = [queue.delays[each][0] for each in (*payloads, called)]
    assert pauses == [3_000, None, 60_000, None]


@asynchronous
async def test_check_is_retried_if_its_confirmation_fails() -> None:
    app = App()

    @app.task(queue="other", check_queue="q")
    def pay() -> None: ...

    @pay.check
    def was_committed() -> bool:
        return True

    payload = pay.payload((), {}, {})
    queue = FakeQueue([payload])
    async with working(queue, app) as (cluster, _):
        node = cluster["n1"]

        def reject(received: Received) -> Any:
            return UnknownMethod("?") if isinstance(received.call, Confirm) else queue(received)

        node.fallback = reject
        await until(lambda: queue.failed)
    assert "UnknownMethod" in queue.failed[payload] and queue.done == {}
