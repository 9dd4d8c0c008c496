"""Cases with plain load: maximum rate, fixed rate and idle."""

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftq.selftest.bench import machine
from raftq.selftest.bench.bench_cluster import BenchCluster, Performance
from raftq.selftest.bench.load import LoadSpec
from raftq.selftest.bench.results import PER_SECOND, Sample

CONSUMERS: Final = 4


def enqueues(bench: BenchCluster, *, callers: int, batch: int) -> Iterator[Sample]:
    done = bench.perform(bench.load("enqueue", callers=callers, batch=batch))
    (outcome,) = done.outcomes
    yield Sample("rate", PER_SECOND, done.rate)
    yield Sample("p50", "ms", outcome.p50_ms)
    yield Sample("p99", "ms", outcome.p99_ms)
    yield from done.cpu.samples(done.tasks)


def life_cycles(bench: BenchCluster, *, callers: int, batch: int) -> Iterator[Sample]:
    """Run one producer and four consumers until every task is acked."""
    producer = bench.load("enqueue", callers=callers, batch=batch)
    done = bench.perform(producer, *consumers(producer))
    tasks = acked_tasks(done)
    yield Sample("rate", PER_SECOND, tasks / done.seconds)
    yield from done.cpu.samples(tasks)


def acked_tasks(done: Performance) -> int:
    """Return the number of acked tasks, which must equal what the first load enqueued."""
    produced, *consumed = done.outcomes
    acked = sum(outcome.tasks for outcome in consumed)
    if acked != produced.tasks:
        raise RuntimeError(f"the run is invalid: {produced.tasks} tasks enqueued, {acked} acked")
    return acked


def consumers(producer: LoadSpec) -> list[LoadSpec]:
    return [
        replace(producer, role="consume", name=f"consumer-{number}") for number in range(CONSUMERS)
    ]


_RATE: Final = 200
_TIMEOUT_SECONDS: Final = 30.0
_SETTLE_SECONDS: Final = 2.0
"""Time for the nodes to connect and finish starting up."""


def paced(bench: BenchCluster) -> Iterator[Sample]:
    queue = bench.new_queue()
    seconds = 2 * bench.scale.seconds  # The 99th percentile needs enough calls.
    tasks = int(_RATE * seconds)
    done = bench.perform(
        bench.load("pace", queue, rate=_RATE, seconds=seconds),
        bench.load("receive", queue, tasks=tasks, seconds=seconds + _TIMEOUT_SECONDS),
    )
    sent, received = done.outcomes
    if received.tasks != sent.tasks:
        raise RuntimeError(f"{sent.tasks} tasks were accepted, {received.tasks} delivered")
    yield Sample("enqueue, p50", "ms", sent.p50_ms)
    yield Sample("enqueue, p99", "ms", sent.p99_ms)
    yield Sample("enqueue to delivery, p50", "ms", received.p50_ms)
    yield Sample("enqueue to delivery, p99", "ms", received.p99_ms)
    yield Sample("CPU of all nodes", "cores", done.cpu.nodes / done.seconds)
    yield from done.cpu.samples(sent.tasks)


def idle(bench: BenchCluster) -> Iterator[Sample]:
    leader = bench.cluster.wait_leader()
    time.sleep(_SETTLE_SECONDS)
    for node_id, percent in bench.idle_cpu_percent().items():
        role = "leader" if node_id == leader.id else "follower"
        yield Sample(f"CPU of the {role}", "% of a core", percent)
    memory = max(bench.memory_of_nodes().values())
    yield Sample("memory of a node", "MB", memory / machine.MB)
