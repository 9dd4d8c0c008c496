"""The task-memory case: the resident memory of a waiting task with each kind of key."""

import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from raftq.selftest.bench import machine
from raftq.selftest.bench.backlog import backlog, fill_batch, settle
from raftq.selftest.bench.bench_cluster import BenchCluster, opened_cluster
from raftq.selftest.bench.results import Sample

_TASKS_MAX: Final = 200_000
"""Enough to outweigh a node's buffers. Each kind takes 10 to 30 seconds."""
_TASKS_MIN: Final = 50_000
"""With fewer tasks, the figures would mostly show the node's buffers."""
_BATCHES_MIN: Final = 100
_RESTART_SECONDS: Final = 300.0


@dataclass(frozen=True, slots=True)
class KeyKind:
    """Which key the tasks have. `keys` is the number of different keys, or 0 for one per task."""

    label: str
    option: str = ""
    keys: int = 0


_COMMON_KINDS: Final = (
    KeyKind("no key"),
    KeyKind("one of 1,000 fair keys", "fair_key", 1_000),
    KeyKind("one of 1,000 limit keys", "limit_key", 1_000),
    KeyKind("one of 1,000 order keys", "order_key", 1_000),
    KeyKind("a unique key", "unique_key"),
)
KEY_KINDS: Final = (
    *_COMMON_KINDS,
    KeyKind("a fair key of its own", "fair_key"),
    KeyKind("a limit key of its own", "limit_key"),
    KeyKind("an order key of its own", "order_key"),
)


def backlog_and_task_memory(bench: BenchCluster) -> Iterator[Sample]:
    yield from backlog(bench)
    if bench.scale.tasks >= _TASKS_MIN:
        yield from task_memory(bench, _COMMON_KINDS)


def task_memory(bench: BenchCluster, kinds: Sequence[KeyKind] = KEY_KINDS) -> Iterator[Sample]:
    """Measure each kind on a new single node, because a node reuses memory that it has freed."""
    tasks = min(bench.scale.tasks, _TASKS_MAX)
    # One caller writes an entry for each batch, so the snapshot follows one of the last batches.
    batch = max(min(fill_batch(bench), tasks // _BATCHES_MIN), 1)
    settings = {**bench.scale.settings, "snapshot-entries": str(tasks // batch)}
    scale = replace(bench.scale, nodes=1, tasks=tasks, settings=settings)
    parent = bench.cluster.nodes[0].directory.parent
    for kind in kinds:
        with (
            tempfile.TemporaryDirectory(dir=parent) as directory,
            opened_cluster(Path(directory), scale) as single,
        ):
            yield from _bytes_per_task(single, kind, batch)


def _bytes_per_task(bench: BenchCluster, kind: KeyKind, batch: int) -> Iterator[Sample]:
    tasks, (node,) = bench.scale.tasks, bench.cluster.nodes
    empty_bytes = _resident_bytes(bench)
    load = bench.load("enqueue", tasks=tasks, batch=batch, key_option=kind.option, keys=kind.keys)
    bench.perform(load)
    settle(bench)
    yield Sample(f"task with {kind.label}", "bytes", (_resident_bytes(bench) - empty_bytes) / tasks)

    if not any(node.directory.rglob("current.snapshot")):
        raise RuntimeError("the node wrote no snapshot, so there is none to load")
    node.kill()
    node.start()
    bench.cluster.wait_ready(_RESTART_SECONDS)
    settle(bench)
    loaded_bytes = (_resident_bytes(bench) - empty_bytes) / tasks
    yield Sample(f"task with {kind.label}, after a restart", "bytes", loaded_bytes)


def _resident_bytes(bench: BenchCluster) -> int:
    ((_, process),) = bench.running()
    return machine.memory_bytes(process)[0]
