"""How figures change as one thing grows: the load, the backlog, the payload, the workers."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftq.cli.bench.backlog import fill, settle
from raftq.cli.bench.bench_cluster import BenchCluster, opened_cluster
from raftq.cli.bench.framework import worker_count
from raftq.cli.bench.machine import MB
from raftq.cli.bench.results import Point, in_turns
from raftq.cli.bench.throughput import CONSUMERS, acked_tasks, consumers

_RATES: Final = (500, 1_000, 2_000, 5_000, 10_000, 15_000, 20_000, 30_000, 40_000, 50_000)
_KEPT_UP: Final = 0.8
"""A load of which less is accepted in time is over the limit; a greater one tells no more."""
_BACKLOGS: Final = (0.0001, 0.01, 0.1, 1)
"""Parts of the scale's tasks."""
_PAYLOADS: Final = (64, 256, 1_024, 4_096, 16_384, 65_536, 262_144)
_CALL_BYTES_MAX: Final = 1_000_000
_CALLERS: Final = 2
_BATCH: Final = 100
_TASKS_A_SECOND: Final = 10_000
_BYTES_A_POINT: Final = 200 * MB
_PATIENCE_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True)
class Curve:
    """A kind of curve; `measure` gives its points one by one."""

    name: str
    text: str
    measure: Callable[[BenchCluster], Iterator[Point]]


def offered_load(bench: BenchCluster, rates: Sequence[int] = _RATES) -> Iterator[Point]:
    """Single enqueues at one rate after another, until the cluster cannot follow."""
    for rate in rates:
        done = bench.perform(replace(bench.load("pace"), rate=rate))
        (outcome,) = done.outcomes
        yield Point(rate, done.rate, outcome.p50_ms, outcome.p99_ms)
        if done.rate < _KEPT_UP * rate:
            return


def waiting_tasks(bench: BenchCluster, parts: Sequence[float] = _BACKLOGS) -> Iterator[Point]:
    """Life cycles in queues that have more and more tasks waiting, each in a cluster of its own."""
    rates: dict[int, Callable[[], float]] = {}
    scale, folder = bench.scale, bench.cluster.folder
    with ExitStack() as others:
        for waiting in sorted({int(scale.tasks * part) for part in parts}):
            own = bench
            if rates:
                own = others.enter_context(opened_cluster(folder / str(waiting), scale))
            queue = own.new_queue()
            if waiting:
                fill(own, queue, waiting)
                settle(own)
            rates[waiting] = partial(_life_cycles, own, queue, scale.payload_bytes)
        yield from in_turns(rates)


def payload_bytes(bench: BenchCluster, sizes: Sequence[int] = _PAYLOADS) -> Iterator[Point]:
    """Life cycles of tasks with larger and larger payloads."""
    for size in sizes:
        yield Point(size, _life_cycles(bench, bench.new_queue(), size))


def _life_cycles(bench: BenchCluster, queue: str, size: int) -> float:
    """Put as many tasks through a queue as it gets, so that what waits there stays."""
    tasks = min(int(bench.scale.seconds * _TASKS_A_SECOND), _BYTES_A_POINT // size)
    each = max(tasks // CONSUMERS, 1)
    batch = max(min(_BATCH, _CALL_BYTES_MAX // size, each), 1)
    load = replace(
        bench.load("enqueue", queue),
        callers=_CALLERS,
        batch=batch,
        payload_bytes=size,
        seconds=_PATIENCE_SECONDS,
    )
    producer = replace(load, tasks=each * CONSUMERS)
    done = bench.perform(producer, *consumers(replace(load, tasks=each)))
    return acked_tasks(done) / done.seconds


CURVES: Final = (
    Curve("offered-load", "throughput and latency as the offered load grows", offered_load),
    Curve("waiting-tasks", "life cycles as the backlog grows", waiting_tasks),
    Curve("payload-bytes", "life cycles as payloads grow", payload_bytes),
    Curve("worker-count", "a backlog drained by more and more workers", worker_count),
)
