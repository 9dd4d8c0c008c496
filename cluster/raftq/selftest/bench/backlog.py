"""The backlog case: memory, disk, stalls and drain rate with many waiting tasks."""

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftq.local_cluster import NodeProcess
from raftq.protocol import limits
from raftq.selftest.bench import machine
from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.load import polls
from raftq.selftest.bench.machine import MB
from raftq.selftest.bench.results import PER_SECOND, Sample
from raftq.selftest.bench.stalls import probing
from raftq.selftest.bench.throughput import acked_tasks, consumers

_FILL_BATCH: Final = 500
_FILL_CALLERS: Final = 4
_BATCH_BYTES_MAX: Final = 1_000_000
_DRAIN_BATCH: Final = 100
_HEADROOM_TASKS: Final = 10_000
_POLL_SECONDS: Final = 0.2
_QUIET_SECONDS: Final = 2.0
"""A node has settled if its disk usage is constant for this long and it writes no snapshot."""
_TIMEOUT_SECONDS: Final = 300.0
_SNAPSHOT_RATE: Final = 100
_SNAPSHOT_PAYLOAD_BYTES: Final = 131_072
"""At 13 MB/s, every node reaches its next snapshot within seconds and uses little CPU."""
_SNAPSHOT_BURSTS_MAX: Final = 20


def backlog(bench: BenchCluster) -> Iterator[Sample]:
    queue = bench.new_queue()
    yield Sample("fill", PER_SECOND, fill(bench, queue, bench.scale.tasks))
    yield from _resource_usage(bench)
    yield _restart(bench)
    waiting = bench.scale.tasks - free_capacity(bench, queue)
    yield _snapshot_stall(bench)
    if len(bench.cluster.nodes) > 1:
        yield from _rebuild(bench)
    yield from _drain(bench, queue, waiting)


def fill(bench: BenchCluster, queue: str, tasks: int) -> float:
    """Enqueue tasks in large batches, and return the rate per second."""
    load = bench.load("enqueue", queue, tasks=tasks, callers=_FILL_CALLERS, batch=fill_batch(bench))
    return bench.perform(load).rate


def fill_batch(bench: BenchCluster) -> int:
    return max(min(_FILL_BATCH, _BATCH_BYTES_MAX // max(bench.scale.payload_bytes, 1)), 1)


def _resource_usage(bench: BenchCluster) -> Iterator[Sample]:
    settle(bench)
    nodes = bench.running()
    current, peaks = zip(*(machine.memory_bytes(process) for _, process in nodes), strict=True)
    disk = max(machine.disk_bytes(node.directory) for node, _ in nodes)
    yield Sample("memory of a node", "MB", max(current) / MB)
    yield Sample("memory of a node, at most so far", "MB", max(peaks) / MB)
    yield Sample("disk of a node", "MB", disk / MB)


def settle(bench: BenchCluster) -> None:
    """Wait until no node is writing a snapshot and disk usage is constant."""
    quiet_since, last = time.monotonic(), [-1]
    for _ in polls("the nodes' disk usage to settle", _TIMEOUT_SECONDS, _POLL_SECONDS):
        nodes = bench.running()
        now = [machine.disk_bytes(node.directory) for node, _ in nodes]
        if now != last or any(machine.has_children(process) for _, process in nodes):
            quiet_since, last = time.monotonic(), now
        elif time.monotonic() >= quiet_since + _QUIET_SECONDS:
            return


def free_capacity(bench: BenchCluster, queue: str) -> int:
    """Complete enough tasks to leave headroom below the task limit, and return how many."""
    surplus = max(bench.scale.tasks + _HEADROOM_TASKS - limits.TASKS_LIVE_MAX, 0)
    if surplus:
        load = bench.load("consume", queue, batch=_DRAIN_BATCH, tasks=surplus)
        return bench.perform(load).tasks
    return 0


def _snapshot_stall(bench: BenchCluster) -> Sample:
    """Measure the longest event-loop stall while every node snapshots and compacts its log."""
    before = {node.id: _snapshot_made_at(node.directory) for node in bench.cluster.nodes}
    with probing(bench.cluster) as probe:
        for _ in range(_bursts_max(bench)):
            _pass_bytes_through(bench)
            if all(
                _snapshot_made_at(node.directory) > before[node.id] for node, _ in bench.running()
            ):
                break
        else:
            raise RuntimeError("the nodes wrote no snapshot, so there is no stall to measure")
        settle(bench)
    longest = max(probe.longest_ms.values())
    return Sample("longest stall, snapshot and compaction", "ms", longest)


def _bursts_max(bench: BenchCluster) -> int:
    """Return how many bursts guarantee a snapshot. A larger state needs more log bytes."""
    burst_bytes = _SNAPSHOT_RATE * _SNAPSHOT_PAYLOAD_BYTES * bench.scale.seconds
    return _SNAPSHOT_BURSTS_MAX + int(bench.scale.tasks * bench.scale.payload_bytes / burst_bytes)


def _pass_bytes_through(bench: BenchCluster) -> None:
    queue = bench.new_queue()
    producer = bench.load("pace", queue, rate=_SNAPSHOT_RATE, payload_bytes=_SNAPSHOT_PAYLOAD_BYTES)
    acked_tasks(bench.perform(producer, bench.load("consume", queue, batch=16)))


def _snapshot_made_at(directory: Path) -> int:
    times_ns = [path.stat().st_mtime_ns for path in directory.rglob("current.snapshot")]
    return max(times_ns, default=0)


def _restart(bench: BenchCluster) -> Sample:
    node = _follower(bench)
    node.kill()
    return Sample("restart until ready", "s", _seconds_until_ready(bench, node))


def _rebuild(bench: BenchCluster) -> Iterator[Sample]:
    """Restart a follower with an empty data directory, so that it must receive everything."""
    node = _follower(bench)
    node.kill()
    shutil.rmtree(node.directory)
    with probing(bench.cluster) as probe:
        seconds = _seconds_until_ready(bench, node)
        settle(bench)
    serving_ms = max(stall_ms for id_, stall_ms in probe.longest_ms.items() if id_ != node.id)
    yield Sample("rebuild from empty until ready", "s", seconds)
    yield Sample("longest stall, catch-up", "ms", serving_ms)
    yield Sample("longest stall, node that catches up", "ms", probe.longest_ms[node.id])


def _follower(bench: BenchCluster) -> NodeProcess:
    leader = bench.cluster.wait_leader()
    others = [node for node in bench.cluster.nodes if node is not leader]
    return others[0] if others else leader


def _seconds_until_ready(bench: BenchCluster, node: NodeProcess) -> float:
    began_at = time.monotonic()
    node.start()
    bench.cluster.wait_ready(_TIMEOUT_SECONDS)
    return time.monotonic() - began_at


def _drain(bench: BenchCluster, queue: str, waiting: int) -> Iterator[Sample]:
    batch = max(min(_DRAIN_BATCH, _BATCH_BYTES_MAX // max(bench.scale.payload_bytes, 1)), 1)
    load = bench.load("consume", queue, callers=2, batch=batch, seconds=0.0)
    done = bench.perform(*consumers(load))
    if done.tasks != waiting:
        raise RuntimeError(f"{waiting} tasks were waiting, {done.tasks} were acked")
    settle(bench)
    disk = max(machine.disk_bytes(node.directory) for node, _ in bench.running())
    yield Sample("drain", PER_SECOND, done.rate)
    yield from done.cpu.samples(done.tasks)
    yield Sample("disk of a node, drained", "MB", disk / MB)
