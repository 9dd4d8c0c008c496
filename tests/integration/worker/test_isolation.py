"""A task that crashed runs on its own, and that neither starves nor deadlocks other tasks."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.real_nodes.nodes import new_queue

from raftq.client import AsyncClient
from raftq.client.consuming import isolation
from raftq.local_cluster import LocalCluster
from raftq.worker import Worker


@pytest.fixture(scope="module")
def addresses(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.addresses


@pytest.fixture(autouse=True)
def long_protection(monkeypatch):
    """No timeout resolves a wait unless a test shortens it."""
    for name in ("PROTECTION_SECONDS", "DRAIN_SECONDS", "FIRST_CRASH_BUDGET_SECONDS"):
        monkeypatch.setattr(isolation, name, 600.0)


class Bench:
    """Each task runs until the test finishes it."""

    def __init__(self, client):
        self.client, self.queue, self.other_queue = client, new_queue(), new_queue()
        self.runs, self.gates, self.overlaps = {}, {}, []

    async def handler(self, run):
        self.runs[run.payload] = run
        self.overlaps.append(set(self.runs))
        try:
            await self.gate(run.payload).wait()
        finally:
            del self.runs[run.payload]

    def gate(self, name):
        return self.gates.setdefault(name, asyncio.Event())

    async def crashed(self, *names, **options):
        """Make tasks whose only attempt crashed; they are ready once their queue is resumed."""
        await self.client.enqueue_many(
            self.queue, [self.client.new_task(each, **options) for each in names]
        )
        leases = await self.client.lease(self.queue, worker="dies", count=len(names))
        await self.client.set_queue(self.queue, paused=True)
        for each in leases:
            await self.client.fail(each.token, "killed", delay=0, is_crash=True)
        return leases

    async def resume(self):
        await self.client.set_queue(self.queue, paused=False)

    @asynccontextmanager
    async def working(self, **options):
        worker = Worker(self.client, [self.queue, self.other_queue], self.handler, **options)
        running = asyncio.create_task(worker.run())
        try:
            yield worker
        finally:
            worker.abandon()
            await running

    async def until_leased(self, count):
        async with asyncio.timeout(30):
            while (await self.client.queue(self.queue)).counts["leased"] != count:
                await asyncio.sleep(0.01)


@asynccontextmanager
async def bench_on(addresses):
    async with AsyncClient(addresses) as client:
        yield Bench(client)


@pytest.mark.parametrize("has_queue_limit", [False, True])
@asynchronous
async def test_a_suspect_waits_for_running_tasks_and_then_runs_alone(addresses, has_queue_limit):
    async with bench_on(addresses) as bench:
        client, limits = bench.client, {bench.other_queue: 4} if has_queue_limit else {}
        await bench.crashed(b"a", b"b")
        running = await client.enqueue(bench.other_queue, b"running")
        async with bench.working(queue_limits=limits):
            await until(lambda: b"running" in bench.runs)
            await bench.resume()
            await bench.until_leased(1)
            bench.gate(b"running").set()
            await until(lambda: b"a" in bench.runs)
            assert (await client.task(running.id)).state == "done"
            await client.enqueue(bench.other_queue, b"later")
            await asyncio.sleep(0.1)
            assert (await client.queue(bench.other_queue)).counts["leased"] == 0
            for name in (b"a", b"b", b"later"):
                bench.gate(name).set()
            await until(lambda: len(bench.overlaps) == 4)
        assert [len(each) for each in bench.overlaps] == [1] * 4


@asynchronous
async def test_long_tasks_neither_starve_a_suspect_nor_are_starved_by_it(addresses, monkeypatch):
    monkeypatch.setattr(isolation, "PROTECTION_SECONDS", 0.1)
    async with bench_on(addresses) as bench:
        await bench.crashed(b"a", b"b")
        await bench.client.enqueue(bench.other_queue, b"long")
        async with bench.working():
            await until(lambda: bench.runs)
            await bench.resume()
            await bench.client.enqueue(bench.other_queue, b"later")
            await until(lambda: len(bench.runs) == 4)


@asynchronous
async def test_a_task_that_cannot_survive_a_crash_makes_the_suspect_yield(addresses, monkeypatch):
    monkeypatch.setattr(isolation, "PROTECTION_SECONDS", 0.01)
    monkeypatch.setattr(isolation, "DRAIN_SECONDS", 0.1)
    async with bench_on(addresses) as bench:
        await bench.crashed(b"suspect")
        await bench.client.enqueue(bench.other_queue, b"fragile", crashes_max=1)
        async with bench.working():
            await until(lambda: bench.runs)
            await bench.resume()
            await bench.client.enqueue(bench.other_queue, b"later")
            await until(lambda: b"later" in bench.runs)
            assert b"suspect" not in bench.runs
            bench.gate(b"fragile").set()
            await until(lambda: b"suspect" in bench.runs)


@asynchronous
async def test_a_suspect_that_waits_for_another_suspect_lets_it_run(addresses):
    async with bench_on(addresses) as bench:
        _, child = await bench.crashed(b"parent", b"child", crashes_max=2)
        await bench.resume()
        async with bench.working():
            await until(lambda: bench.runs)
            bench.runs[b"parent"].wait_for([child.uuid])
            await until(lambda: b"child" in bench.runs)


@asynchronous
async def test_many_first_crashes_do_not_serialize_a_worker(addresses, monkeypatch):
    monkeypatch.setattr(isolation, "PROTECTION_SECONDS", 0.3)
    monkeypatch.setattr(isolation, "FIRST_CRASH_BUDGET_SECONDS", 0.5)
    isolated = []
    monkeypatch.setattr(isolation._log, "info", lambda *_, extra: isolated.append(extra))
    async with bench_on(addresses) as bench:
        await bench.crashed(*(b"%d" % number for number in range(16)))
        await bench.resume()
        async with bench.working():
            await until(lambda: len(bench.runs) == 16)
    assert 1 <= len(isolated) < 8


@pytest.mark.parametrize("ending", ["cancel", "stop"])
@asynchronous
async def test_a_waiting_suspect_is_released_without_running(addresses, ending):
    async with bench_on(addresses) as bench:
        (suspect,) = await bench.crashed(b"suspect")
        await bench.client.enqueue(bench.other_queue, b"running")
        async with bench.working(concurrency=2, lease=6, drain_timeout=600) as worker:
            await until(lambda: bench.runs)
            await bench.resume()
            await bench.until_leased(1)
            if ending == "cancel":
                await bench.client.cancel(suspect.task_id)
                await bench.client.enqueue(bench.other_queue, b"later")
                await until(lambda: b"later" in bench.runs)
            else:
                worker.stop()
                await bench.until_leased(0)
        assert (await bench.client.task(suspect.task_id)).crashes == 1
        assert all(b"suspect" not in each for each in bench.overlaps)
