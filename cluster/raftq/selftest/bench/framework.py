"""Cases that run an App: a worker process, callers that await results, and blocking callers."""

import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Final

from raftq.client import Client
from raftq.selftest.bench import machine
from raftq.selftest.bench.app import TASKS, nothing, nothing_in_a_thread
from raftq.selftest.bench.bench_cluster import BenchCluster, running_worker
from raftq.selftest.bench.load import polls
from raftq.selftest.bench.results import PER_SECOND, Point, Sample, measure_alternating
from raftq.worker.loop.settings import WorkerSettings

_APP: Final = "raftq.selftest.bench.app"
_CONCURRENCY: Final = 200
_PREFETCH: Final = 200
_THREADS: Final = 8
"""More worker threads would only wait for the GIL."""
_BACKLOG_A_SECOND: Final = 10_000
_FILL_BATCH: Final = 1_000
_CALLERS_WAITING: Final = 256
_CALLERS: Final = 32
_TURN_SECONDS: Final = 300.0


def worker_backlog(bench: BenchCluster) -> Iterator[Sample]:
    tasks = max(int(bench.scale.seconds * _BACKLOG_A_SECOND), 1)
    for queue in TASKS:
        with bench.client() as client:
            client.pause(queue)
            bench.perform(bench.load("fill", queue, module=_APP, tasks=tasks, batch=_FILL_BATCH))
            with _worker(bench, queue) as worker:
                nodes, own = bench.cpu_of_nodes(), machine.cpu_seconds(worker)
                began_at = time.monotonic()
                client.resume(queue)
                _wait_done(client, queue, tasks)
                seconds = time.monotonic() - began_at
                own = machine.cpu_seconds(worker) - own
                used = sum(bench.cpu_of_nodes().values()) - sum(nodes.values())
        yield Sample(f"rate, {queue} tasks", PER_SECOND, tasks / seconds)
        yield Sample.cpu_per_task(f"CPU of the worker, {queue} tasks", own, tasks)
        yield Sample.cpu_per_task(f"CPU of all nodes, {queue} tasks", used, tasks)


def worker_end_to_end(bench: BenchCluster) -> Iterator[Sample]:
    load = bench.load("round-trips", nothing.queue, module=_APP, callers=_CALLERS_WAITING)
    with _worker(bench, nothing.queue) as worker:
        before = machine.cpu_seconds(worker)
        done = bench.perform(load)
        used = machine.cpu_seconds(worker) - before
    (outcome,) = done.outcomes
    yield Sample("rate", PER_SECOND, done.rate)
    yield Sample("p50", "ms", outcome.p50_ms)
    yield Sample("p99", "ms", outcome.p99_ms)
    yield Sample.cpu_per_task("CPU of the worker", used, done.tasks)
    yield from done.cpu.samples(done.tasks)


def blocking_enqueue(bench: BenchCluster) -> Iterator[Sample]:
    roles = {"blocking": "enqueue-blocking", "async": "enqueue"}
    rates: dict[str, float] = {}
    for name, role in roles.items():
        done = bench.perform(bench.load(role, nothing.queue, module=_APP, callers=_CALLERS))
        rates[name] = done.rate
        yield Sample(f"rate, {name}", PER_SECOND, done.rate)
        yield Sample.cpu_per_task(f"CPU of the client, {name}", done.cpu.clients, done.tasks)
    ratio = rates["async"] / max(rates["blocking"], 1e-9)
    yield Sample("async rate to blocking rate", "x", ratio)


def worker_count(
    bench: BenchCluster, counts: Sequence[int] = (1, 2, 4, 8, 16, 32)
) -> Iterator[Point]:
    """Drain a backlog with a growing number of worker processes, with default settings."""
    tasks = max(int(3 * bench.scale.seconds * _BACKLOG_A_SECOND), 1)
    queues, addresses = {count: bench.new_queue() for count in counts}, bench.cluster.addresses
    payload = nothing_in_a_thread.draft()._new_task.payload

    def rate(queue: str) -> float:
        client.pause(queue)
        for left in range(tasks, 0, -_FILL_BATCH):
            client.enqueue_many(queue, [payload] * min(left, _FILL_BATCH))
        enqueued, began_at = client.queue(queue).enqueued, time.monotonic()
        client.resume(queue)
        _wait_done(client, queue, enqueued)
        return tasks / (time.monotonic() - began_at)

    with bench.client() as client, ExitStack() as workers:
        for number in range(max(counts)):
            own = [queue for count, queue in queues.items() if count > number]
            settings = WorkerSettings(
                target=f"{_APP}:app", queues=[(queue, None) for queue in own], log_level="error"
            )
            workers.enter_context(running_worker(settings, addresses))
        yield from measure_alternating(
            {count: partial(rate, queue) for count, queue in queues.items()}
        )


def _wait_done(client: Client, queue: str, tasks: int) -> None:
    for _ in polls("the worker to reach the end of its backlog", _TURN_SECONDS):
        counts = client.queue(queue).counts
        if counts["dead"]:
            raise RuntimeError(f"{counts['dead']} tasks that do nothing failed")
        if counts["done"] >= tasks:
            return


def _worker(bench: BenchCluster, queue: str) -> AbstractContextManager[int]:
    limit = _CONCURRENCY + _PREFETCH
    return bench.worker(
        _APP, queue, limit, concurrency=_CONCURRENCY, threads=_THREADS, prefetch=_PREFETCH
    )
