"""A worker runs the items of a batch together, and each item keeps its own outcome."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager

import pytest
from tests.support.apps import batch_tasks as tasks
from tests.support.asyncs import asynchronous, until, within

from raftq import App, Hook, RetryLater, current
from raftq.app.execution.lease_group import LeaseGroup
from raftq.app.execution.outcomes import StillRunning
from raftq.app.execution.run import Run, failure
from raftq.app.serialization import envelope
from raftq.protocol.wire.envelope import call_payload
from raftq.testing import MemoryBroker
from raftq.testing.memory.clients import async_client
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.loop.batch_runner import run_item
from raftq.worker.loop.settings import WorkerSettings, plan_queues

KINDS = pytest.mark.parametrize(
    "task", [tasks.on_loop, tasks.in_thread, tasks.in_process], ids=lambda task: task.name
)


class Bench:
    def __init__(self, broker, client, worker):
        self.broker, self.client, self.worker = broker, client, worker

    async def enqueue(self, task, *items, **options):
        new = [task.options(**options).draft(each).new_task for each in items]
        return [each.id for each in await self.client.enqueue_many(task.queue, new)]

    async def finished(self, ids):
        return [await self.client.result(each, wait=30) for each in ids]

    async def outcomes(self, task, ids):
        """Return each item's result, or the first line of its last error."""
        return [
            task.decode_result(x.result) if x.state == "done" else x.errors[-1].partition("\n")[0]
            for x in await self.finished(ids)
        ]

    async def run(self, task, *items, **options):
        return await self.outcomes(task, await self.enqueue(task, *items, **options))


@asynccontextmanager
async def working(app=tasks.app, **options):
    broker = MemoryBroker(1_000_000)
    settings = WorkerSettings(target="tests.support.apps.batch_tasks:app", children=1, **options)
    async with async_client(broker) as calls, async_client(broker) as client:
        runtime = AppWorker(app, client, settings, plan_queues(app, settings))
        running = asyncio.create_task(runtime.run())
        try:
            yield Bench(broker, calls, runtime.worker)
        finally:
            runtime.worker.stop()
            await within(30, running)


class Gate:
    """A batch task whose calls wait until the test opens the gate."""

    def __init__(self, **options):
        self.app, self.calls, self.interrupted = App(), [], []
        self.open = threading.Event()

        @self.app.batch(size=2, wait="5m", **options)
        async def gated(items: list[str]) -> list[str]:
            self.calls.append(items)
            try:
                await until(self.open.is_set)
            except asyncio.CancelledError:
                self.interrupted.append(items)
                raise
            return items

        self.task = gated


@KINDS
@asynchronous
async def test_one_bad_item_fails_alone(task):
    async with working() as bench:
        assert await bench.run(task, "a", "return", "c", "d") == [
            "a of 4",
            "raftq.worker.DoNotRetry: returned",
            "c of 4",
            "d of 4",
        ]
        assert await bench.run(task, "a", "raise", "c", "d") == [
            "a of 1",
            "ValueError: a bad item",
            "c of 2",
            "d of 2",
        ]
        wrong = await bench.run(task, "a", "short", "c", "d")
        assert all("has 0 values for 4 items" in each for each in wrong)


@asynchronous
async def test_only_the_item_that_kills_its_child_process_counts_a_crash():
    async with working() as bench:
        statuses = await bench.finished(await bench.enqueue(tasks.in_process, *"abc", "exit"))
    assert [(x.state, x.crashes) for x in statuses] == [("done", 0)] * 3 + [("dead", 1)]


@asynchronous
async def test_only_the_item_that_exceeds_the_time_limit_fails():
    async with working() as bench:
        *good, bad = await bench.run(tasks.in_thread, *"abc", "hang", timeout="1s")
    assert good == ["a of 2", "b of 2", "c of 1"] and "TimeLimitExceeded" in bad


@asynchronous
async def test_undecodable_items_leave_the_batch():
    task = tasks.on_loop
    async with working() as bench:
        payloads = [
            call_payload(task.name, [7], {}),
            task.payload(("a",), {}, {}),
            envelope.pack("unknown", [], {}, envelope.Extras()),
            call_payload(task.name, [], {"item": "b"}),
        ]
        bad, a, unknown, b = [x.id for x in await bench.client.enqueue_many(task.queue, payloads)]
        error, *good = await bench.outcomes(task, [bad, a, b])
        assert "is not str" in error and good == ["a of 2", "b of 2"]
    async with async_client(bench.broker) as client:
        assert (await client.task(unknown)).state == "scheduled"


@asynchronous
async def test_items_wait_in_the_cluster_until_the_oldest_has_waited_long_enough():
    async with working() as bench:
        ids = await bench.enqueue(tasks.on_loop, "a")
        await bench.run(tasks.in_thread, *"wxyz")  # The worker is polling by now.
        bench.broker.advance(10_000)
        ids += await bench.enqueue(tasks.on_loop, "b")
        assert [(await bench.client.task(each)).state for each in ids] == ["ready"] * 2
        bench.broker.advance(290_000)
        assert await bench.outcomes(tasks.on_loop, ids) == ["a of 2", "b of 2"]


@asynchronous
async def test_a_cancelled_item_does_not_disturb_the_others_and_keeps_its_order_key():
    gate = Gate(order_key="{item}")
    async with working(gate.app, lease_seconds=0.3) as bench:
        a, b, next_a = await bench.enqueue(gate.task, "a", "b", "a")
        await until(lambda: gate.calls)
        await bench.client.cancel(a)
        await until(lambda: bench.worker.cancelled_total)
        assert (await bench.client.task(next_a)).state == "blocked"
        gate.open.set()
        assert await bench.outcomes(gate.task, [b]) == ["b"]
        assert await bench.run(gate.task, "c") == ["c"]
    assert gate.calls == [["a", "b"], ["a", "c"]] and not gate.interrupted


@asynchronous
async def test_a_call_is_interrupted_when_all_its_items_are_cancelled():
    gate = Gate()
    async with working(gate.app, lease_seconds=0.3, concurrency=1) as bench:
        ids = await bench.enqueue(gate.task, "a", "b")
        await until(lambda: gate.calls)
        for each in ids:
            await bench.client.cancel(each)
        await until(lambda: gate.interrupted)
        gate.open.set()
        assert await bench.run(gate.task, "c", "d") == ["c", "d"]


@pytest.mark.parametrize(("drain_seconds", "state"), [(30, "done"), (0, "ready")])
@asynchronous
async def test_a_stopping_worker_finishes_or_requeues_a_batch(drain_seconds, state):
    gate = Gate()
    async with working(gate.app, drain_seconds=drain_seconds, queues=[("gated", 1)]) as bench:
        ids = await bench.enqueue(gate.task, *"abcd")
        await until(lambda: gate.calls)
        if drain_seconds:
            asyncio.get_running_loop().call_later(0.05, gate.open.set)
    async with async_client(bench.broker) as client:
        statuses = [await client.task(each) for each in ids]
    assert [x.state for x in statuses] == [state, state, "ready", "ready"]
    assert not any(x.failures or x.crashes for x in statuses)


@asynchronous
async def test_batches_take_no_slot_from_other_tasks():
    gate = Gate()
    plain = gate.app.task(name="plain")(lambda value: value)
    async with working(gate.app, concurrency=1, prefetch=3) as bench:
        await bench.enqueue(gate.task, *"abcd")
        await until(lambda: gate.calls)
        assert await bench.run(plain, 1, 2) == [1, 2]
        assert gate.calls == [["a", "b"]]
        gate.open.set()


@asynchronous
async def test_a_concurrency_limit_counts_items():
    gate = Gate(limit_key="gated")
    async with working(gate.app) as bench:
        await bench.client.set_limit("gated", concurrency=1)
        await bench.enqueue(gate.task, "a", "b")
        await until(lambda: gate.calls)
        assert gate.calls == [["a"]]
        gate.open.set()


@asynchronous
async def test_the_secrets_of_all_items_are_masked_in_each_error():
    async with working() as bench:
        ids = await bench.enqueue(tasks.leak, "hunter2", "swordfish")
        for status in await bench.finished(ids):
            assert status.errors == [f"ValueError: ['***', '***'] of {status.uuid}"]


@asynchronous
async def test_hooks_surround_each_call_and_report_each_failed_item():
    calls, failures = [], []

    class Recorder(Hook):
        @contextmanager
        def running(self, context):
            calls.append((dict(context.headers), [dict(x.headers) for x in context.batch]))
            yield

        def failed(self, failure):
            failures.append(failure.task_id.bytes)

    app = App(hooks=[Recorder()])

    @app.batch(size=2, wait="5m", max_attempts=1)
    def busy(items: list[int]) -> None:
        current().progress(len(items))
        raise RetryLater("the whole call")

    async with working(app) as bench:
        ids = await bench.enqueue(busy, 1, headers={"site": "x", "tenant": "a"})
        ids += await bench.enqueue(busy, 2, headers={"site": "x", "tenant": "b"})
        await until(lambda: len(failures) == 2)
    assert failures == ids
    assert calls == [({"site": "x"}, [{"site": "x", "tenant": "a"}, {"site": "x", "tenant": "b"}])]


@asynchronous
async def test_a_repeated_call_receives_unmodified_items():
    app = App()

    @app.batch(size=2, wait="5m", max_attempts=1)
    def drain(items: list[list[int]]) -> list[float]:
        return [1 / each.pop() for each in items]

    async with working(app) as bench:
        good, bad = await bench.run(drain, [2], [0])
    assert good == 0.5 and "ZeroDivisionError" in bad


@asynchronous
async def test_an_item_that_expires_while_its_batch_fills_is_not_run():
    async with working() as bench:
        late = await bench.enqueue(tasks.on_loop, "late", expires="1s")
        ids = await bench.enqueue(tasks.on_loop, "a")
        bench.broker.advance(300_000)
        assert await bench.outcomes(tasks.on_loop, ids) == ["a of 1"]
        assert [each.state for each in await bench.finished(late)] == ["expired"]


@asynchronous
async def test_a_rate_limit_counts_items():
    async with working() as bench:
        await bench.client.set_limit("slow", rate="1/h burst 3")
        *ids, last = await bench.enqueue(tasks.on_loop, *"abcd", limit_key="slow")
        assert await bench.outcomes(tasks.on_loop, ids) == ["a of 3", "b of 3", "c of 3"]
        assert (await bench.client.task(last)).state == "blocked"


@asynchronous
async def test_items_receive_the_results_of_their_parents():
    task = tasks.in_process
    async with working() as bench:
        plans = [(tasks.on_loop.s(each) | task.s()).plan() for each in "abcd"]
        jobs = [await each.send(bench.client) for each in plans]
        outcomes = await bench.outcomes(task, [job.id for job in jobs])
    assert outcomes == [f"{each} of 4 of 4" for each in "abcd"]


@asynchronous
async def test_other_tasks_in_a_batch_queue_and_items_in_other_queues_run_singly():
    gate = Gate()
    gate.open.set()
    plain = gate.app.task(name="plain")(lambda value: value)
    async with working(gate.app) as bench:
        stray, item = plain.draft(1).new_task, gate.task.draft("a").new_task
        await bench.client.enqueue_many("gated", [stray, item])
        await bench.client.enqueue_many("default", [lone := gate.task.draft("b").new_task])
        assert [x.state for x in await bench.finished([stray.id, item.id, lone.id])] == ["done"] * 3
    assert sorted(gate.calls) == [["a"], ["b"]]


@asynchronous
async def test_an_item_that_is_cancelled_while_its_call_waits_for_a_thread_is_left_out():
    app, calls, is_open = App(), [], threading.Event()

    @app.batch(size=2, wait="5m")
    def record(items: list[str]) -> None:
        calls.append(items)
        is_open.wait(30)

    async with working(app, threads=1, queues=[("record", 2)], lease_seconds=0.3) as bench:
        *_, c, d = await bench.enqueue(record, *"abcd")
        await until(lambda: bench.worker.runs_total == 4 and calls)
        await bench.client.cancel(c)
        await until(lambda: bench.worker.cancelled_total)
        is_open.set()
        await bench.finished([d])
    assert calls == [["a", "b"], ["d"]]


@asynchronous
async def test_a_call_that_cannot_be_stopped_counts_as_a_crash_of_each_item():
    async def stuck(_run, _invocation):
        raise StillRunning("it ignores its time limit")

    group, payload = LeaseGroup([1, 2]), tasks.in_thread.payload(("a",), {}, {})
    runs = [Run(bytes(16), "q", token, 1, payload, group=group) for token in (1, 2)]
    handlers = [run_item(run, tasks.app.read(payload), stuck) for run in runs]
    errors = await asyncio.gather(*handlers, return_exceptions=True)
    assert [failure(*each).is_crash for each in zip(runs, errors, strict=True)] == [True, True]


@asynchronous
async def test_an_item_that_is_cancelled_between_two_calls_releases_its_order_key_at_once():
    app, calls, gate = App(), [], threading.Event()

    @app.batch(size=2, wait="5m", order_key="{item}")
    async def only_singly(items: list[str]) -> None:
        calls.append(items)
        assert len(items) == 1
        await until(gate.is_set)

    async with working(app, lease_seconds=0.3, concurrency=1) as bench:
        a, b, next_b = await bench.enqueue(only_singly, "a", "b", "b")
        await until(lambda: len(calls) == 2)
        await bench.client.cancel(b)
        async with asyncio.timeout(20):
            while (await bench.client.task(next_b)).state == "blocked":
                await asyncio.sleep(0.01)
        gate.set()
        assert await bench.outcomes(only_singly, [a]) == [None]
    assert calls == [["a", "b"], ["a"]]
