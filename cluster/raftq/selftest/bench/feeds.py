"""The cases of long-lived tasks: many feeds with their readers, and one task that loops."""

import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final
from uuid import UUID

from raftq.client import Client, TaskState
from raftq.selftest.bench import feeds_app, machine
from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.feeds_app import QUEUE
from raftq.selftest.bench.load import polls
from raftq.selftest.bench.results import PER_SECOND, RATE_TO_OFFERED, Sample

STREAMS: Final = 500
ITEMS_PER_SECOND: Final = 50
ROUNDS: Final = 10_000
_PERIODS: Final = 12
_POLL_SECONDS: Final = 0.2
_TIMEOUT_SECONDS: Final = 900.0
_TRUE, _FALSE = b"\xc3", b"\xc2"
"""The two values in MessagePack."""


def many_feeds(bench: BenchCluster) -> Iterator[Sample]:
    """Let 500 tasks emit 50 items a second each, and read every feed from one other process.

    The run fails if an item is lost, repeated or out of order. A worker that cannot keep up emits
    fewer items, which the share of the offered items shows.
    """
    streams = min(STREAMS, bench.scale.tasks)
    probe = bench.load("probe", module=feeds_app.__name__)  # It times plain enqueues.
    readers = replace(probe, role="read-feeds", tasks=streams, rate=ITEMS_PER_SECOND)
    with bench.worker(feeds_app.__name__, QUEUE, concurrency=streams) as worker:
        (idle_probe,) = bench.perform(probe).outcomes
        cpu_seconds_before = machine.cpu_seconds(worker)
        performance = bench.perform(readers, probe)
        worker_seconds = machine.cpu_seconds(worker) - cpu_seconds_before
    items, loaded_probe = performance.outcomes  # `items.tasks` counts the items that were read.
    seconds = max(items.ended_at - items.began_at, bench.scale.seconds)
    offered = streams * ITEMS_PER_SECOND * bench.scale.seconds
    yield Sample("items", PER_SECOND, items.tasks / seconds)
    yield Sample(RATE_TO_OFFERED, "%", 100 * items.tasks / offered)
    yield Sample("emit to reader, p50", "ms", items.p50_ms)
    yield Sample("emit to reader, p99", "ms", items.p99_ms)
    yield Sample("CPU of the leader", "%", 100 * performance.cpu.leader / seconds)
    yield Sample("CPU of the worker", "%", 100 * worker_seconds / seconds)
    yield Sample("CPU of the readers", "%", 100 * items.cpu_seconds / seconds)
    yield Sample("enqueue, p50, idle", "ms", idle_probe.p50_ms)
    yield Sample("enqueue, p50, with the feeds", "ms", loaded_probe.p50_ms)
    yield Sample("enqueue, relative to idle", "x", loaded_probe.p50_ms / idle_probe.p50_ms)


def endless_task(bench: BenchCluster) -> Iterator[Sample]:
    """Measure the nodes' memory after each 10,000 calls of `again` by one task.

    The nodes' bounded buffers fill during the first 100,000 rounds, so only later growth is a leak.
    """
    rounds_per_period = min(ROUNDS, bench.scale.tasks)
    with bench.worker(feeds_app.__name__, QUEUE, concurrency=1), bench.client() as client:
        draft, memory = feeds_app.repeat.draft(1, rounds_per_period), [bench.memory_of_nodes()]
        began_at = time.monotonic()
        client.enqueue_many(QUEUE, [draft._new_task])
        for period in range(1, _PERIODS + 1):
            _wait_for_pause(client, draft.id, period * rounds_per_period)
            memory.append(bench.memory_of_nodes())
            client.signal(draft.id, "continue", _TRUE if period < _PERIODS else _FALSE)
        seconds = time.monotonic() - began_at

    def growth_mb(start: int, end: int) -> float:
        return max(memory[end][node] - used for node, used in memory[start].items()) / machine.MB

    yield Sample("rounds", PER_SECOND, _PERIODS * rounds_per_period / seconds)
    yield Sample("memory of a node", "MB", max(memory[-1].values()) / machine.MB)
    yield Sample("added memory of a node, first period", "MB", growth_mb(0, 1))
    yield Sample("added memory of a node, all periods", "MB", growth_mb(0, -1))
    yield Sample("added memory of a node, last period", "MB", growth_mb(-2, -1))


def _wait_for_pause(client: Client, task_id: UUID, round_number: int) -> None:
    """Poll until the task waits for a signal in a round. `steps.rounds` counts finished ones."""
    for _ in polls("the worker", _TIMEOUT_SECONDS, _POLL_SECONDS):
        if client.task(task_id).state is TaskState.DEAD:
            raise RuntimeError("a task whose rounds do nothing failed")
        steps = client.steps(task_id)
        if steps.wait is not None and steps.rounds == round_number - 1:
            return
