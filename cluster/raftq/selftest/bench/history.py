"""The cases of the history: its size and speed when it is large, and what recording costs."""

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from statistics import median
from typing import Any, Final

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.history import TaskSummary
from raftq.selftest.bench import machine
from raftq.selftest.bench.bench_cluster import BenchCluster, opened_cluster
from raftq.selftest.bench.load import NAME, RARE_NAME, LoadSpec
from raftq.selftest.bench.results import PER_SECOND, RATE_TO_NO_HISTORY, Sample, percentile
from raftq.selftest.bench.throughput import acked_tasks, consumers

_RESULT_BYTES: Final = 300
_READS: Final = 1_000
_TEXT_SEARCH_TASKS: Final = 1_000_000
_PAIRS: Final = 5
_EVICTION_SECONDS: Final = 15.0
_SECONDS_MAX: Final = 3_600.0


def large_history(bench: BenchCluster) -> Iterator[Sample]:
    """Finish many tasks with results, and then read and search them."""
    cluster, tasks = bench.cluster, bench.scale.tasks
    cluster.stop()
    cluster.settings = {"history-mib": "100000", **cluster.settings}
    cluster.start()
    load = replace(_calls(bench, "complete"), tasks=tasks, batch=500, seconds=_SECONDS_MAX)
    began_at = datetime.now(UTC)
    bench.perform(load)
    _wait_until_recorded(cluster)
    peak = max(bench.memory_of_nodes().values())
    if tasks > limits.RESULTS_KEPT_MAX:  # Nodes keep all recent outcomes for clients' retries.
        time.sleep(limits.RETRY_MEMORY_MS / 1_000 + _EVICTION_SECONDS)
    memory = max(bench.memory_of_nodes().values())
    disk = machine.disk_bytes(cluster.nodes[0].directory / "history")
    with bench.client() as client:
        if notice := client.search(count=1).coverage.notice:
            raise RuntimeError(f"the run is invalid: {notice}")
        (halfway,) = client.search(before=tasks // 2 + 2, count=1).tasks
        middle = (halfway.finished_at or began_at) + timedelta(milliseconds=1)
        random = Random(0)
        ids = [
            client.search(before=random.randint(2, tasks + 1), count=1).tasks[0].id
            for _ in range(_READS)
        ]
        reads = [_timed_ms(partial(_read_result, client, each)) for each in ids]
        search = partial(_first_matches, client, states="done", since=began_at, until=middle)
        filtered = [_timed_ms(partial(search, name=name)) for name in (NAME, RARE_NAME) * _PAIRS]
        # The only match is as far back as the search has to go.
        wanted = max(tasks - _TEXT_SEARCH_TASKS, 0) + 1
        text = [
            _timed_ms(lambda: _first_matches(client, text=f"Customer{wanted}@ receipt"))
            for _ in range(3)
        ]
    yield Sample("memory of a node with its history process", "MB", memory / machine.MB)
    yield Sample("the same, right after the load", "MB", peak / machine.MB)
    yield Sample("disk of a node's history", "MB", disk / machine.MB)
    yield Sample("read a result by id, p50", "ms", percentile(reads, 50))
    yield Sample("read a result by id, p99", "ms", percentile(reads, 99))
    yield Sample("search by name, state and time, slowest", "ms", max(filtered))
    yield Sample(f"search by text in {tasks - wanted + 1:,} tasks", "ms", median(text))


def history_cost(bench: BenchCluster) -> Iterator[Sample]:
    """Alternate between this cluster and one whose history is switched off."""
    scale = replace(bench.scale, settings={**bench.scale.settings, "history-days": "0"})
    with opened_cluster(bench.cluster.directory / "without", scale) as without:
        for _ in range(_PAIRS):
            rate = _batched_rate(bench)
            yield Sample("life cycles in batches", PER_SECOND, rate)
            yield Sample(RATE_TO_NO_HISTORY, "x", rate / _batched_rate(without))
        for _ in range(_PAIRS):
            p50_ms = _enqueue_ms(bench)
            yield Sample("single enqueue, p50", "ms", p50_ms)
            yield Sample("its time, relative to no history", "x", p50_ms / _enqueue_ms(without))


def _calls(bench: BenchCluster, role: str) -> LoadSpec:
    return bench.load(role, has_calls=True, result_bytes=_RESULT_BYTES, callers=2)


def _batched_rate(bench: BenchCluster) -> float:
    """Return the rate of life cycles, including the time until all of them are recorded."""
    producer = replace(_calls(bench, "enqueue"), batch=100, result_bytes=0)
    done = bench.perform(producer, *consumers(producer))
    return acked_tasks(done) / (done.seconds + _wait_until_recorded(bench.cluster))


def _enqueue_ms(bench: BenchCluster) -> float:
    load = replace(_calls(bench, "enqueue"), callers=1, seconds=bench.scale.seconds / 2)
    (outcome,) = bench.perform(load).outcomes
    return outcome.p50_ms


def _wait_until_recorded(cluster: LocalCluster) -> float:
    """Return the seconds until every node has answered a read, which waits for earlier records."""
    began_at = time.monotonic()
    for node in cluster.nodes:
        while (answer := node.get("/v1/workflows")) is None or b"did not answer" in answer[1]:
            if time.monotonic() - began_at > 120:
                raise RuntimeError(f"the history of {node.id} does not catch up")
    return time.monotonic() - began_at


def _read_result(client: Client, task_id: bytes) -> None:
    if len(client.task(task_id).result or b"") != _RESULT_BYTES:
        raise RuntimeError("a result is missing")


def _first_matches(client: Client, **where: Any) -> list[TaskSummary]:
    page = client.search(**where)
    while not page.tasks and page.next_before is not None:
        page = client.search(**where, before=page.next_before)
    if not page.tasks:
        raise RuntimeError(f"the search {where} found nothing")
    return page.tasks


def _timed_ms(action: Callable[[], object]) -> float:
    began_at = time.perf_counter()
    action()
    return (time.perf_counter() - began_at) * 1_000
