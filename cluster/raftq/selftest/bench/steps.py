"""The cases of durable steps: their latency, their throughput, and many sleeping tasks."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

from raftq.app import Draft, Task
from raftq.client import Client
from raftq.selftest.bench import machine, steps_app
from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.load import CALL_SECONDS, polls
from raftq.selftest.bench.results import PER_SECOND, Pick, Sample
from raftq.selftest.bench.steps_app import QUEUE

CONCURRENT_TASKS: Final = 100
_STEPS_PER_SECOND_OF_RUN: Final = 25
_PAIRS_PER_SECOND_OF_RUN: Final = 100
_STEPS_MAX: Final = 900
_SLEEPERS_MAX: Final = 100_000
_WAKES_PER_SECOND: Final = 1_000
"""Wake-ups are spread out, because lateness would otherwise only measure one worker's speed."""
_FILL_BATCH: Final = 1_000
_TIMEOUT_SECONDS: Final = 900.0


def single_steps(bench: BenchCluster) -> Iterator[Sample]:
    """Alternate between a step and an enqueue of the same size, in one running task."""
    pairs = _count(bench, _PAIRS_PER_SECOND_OF_RUN)
    kinds = {"async": steps_app.alternate, "sync": steps_app.alternate_in_a_thread}
    with bench.client() as client, _worker(bench):
        for kind, task in kinds.items():
            step_ms, enqueue_ms = _call(client, task, pairs, "x" * bench.scale.payload_bytes)
            yield Sample(f"step, p50, {kind}", "ms", step_ms)
            yield Sample(f"enqueue, p50, {kind}", "ms", enqueue_ms)
            yield Sample(f"step relative to enqueue, {kind}", "x", step_ms / enqueue_ms)


def steps_per_task(bench: BenchCluster) -> int:
    return _count(bench, _STEPS_PER_SECOND_OF_RUN)


def concurrent_steps(bench: BenchCluster) -> Iterator[Sample]:
    """Time 100 tasks with sequential steps, from their enqueue until all are done."""
    steps, text = steps_per_task(bench), "x" * bench.scale.payload_bytes
    total = CONCURRENT_TASKS * steps
    kinds = {"async": steps_app.many_steps, "sync": steps_app.many_steps_in_a_thread}
    with bench.client() as client, _worker(bench) as worker:
        for kind, task in kinds.items():
            _run_all(client, [task.draft(1, text) for _ in range(CONCURRENT_TASKS)])  # A warm-up.
            drafts = [task.draft(steps, text) for _ in range(CONCURRENT_TASKS)]
            nodes, own = sum(bench.cpu_of_nodes().values()), machine.cpu_seconds(worker)
            seconds = _run_all(client, drafts)
            own = machine.cpu_seconds(worker) - own
            nodes = sum(bench.cpu_of_nodes().values()) - nodes
            yield Sample(f"steps, {kind}", PER_SECOND, total / seconds)
            yield Sample(f"CPU of the worker, {kind}", "µs/step", own / total * 1e6)
            yield Sample(f"CPU of all nodes, {kind}", "µs/step", nodes / total * 1e6)


def sleeping_tasks(bench: BenchCluster) -> Iterator[Sample]:
    """Let many tasks fall asleep, watch the idle nodes, and measure how late the tasks wake."""
    tasks, idle_seconds = min(bench.scale.tasks, _SLEEPERS_MAX), bench.scale.seconds
    sleeper = steps_app.sleeper
    with bench.client() as client, _worker(bench):
        # This trial runs each task twice, so its time per task is a generous estimate.
        trial = [sleeper.draft(time.time()) for _ in range(min(tasks, 2 * _FILL_BATCH))]
        fill_seconds = tasks * _run_all(client, trial) / len(trial)
        _call(client, steps_app.take_lateness)
        before, idle_before = bench.memory_of_nodes(), max(bench.idle_cpu_percent().values())
        first_at = time.time() + 1.5 * fill_seconds + 3 * idle_seconds + 2
        _enqueue(client, [sleeper.draft(first_at + n / _WAKES_PER_SECOND) for n in range(tasks)])
        _wait(client, lambda counts: counts["scheduled"] >= tasks or time.time() > first_at)
        time.sleep(idle_seconds)  # The nodes may be writing a snapshot.
        idle = max(bench.idle_cpu_percent().values())
        added = max(after - before[node] for node, after in bench.memory_of_nodes().items())
        if time.time() > first_at:
            raise RuntimeError("the run is invalid: tasks woke before all had fallen asleep")
        time.sleep(first_at + tasks / _WAKES_PER_SECOND - time.time())
        _wait(client, _is_drained)
        median_ms, worst_ms = _call(client, steps_app.take_lateness)
    yield Sample("added memory of a node", "MB", added / machine.MB)
    yield Sample("CPU of the busiest idle node, before", "%", idle_before)
    yield Sample("CPU of the busiest idle node, with the sleepers", "%", idle)
    yield Sample("lateness, p50", "ms", median_ms)
    yield Sample("lateness, worst", "ms", worst_ms, Pick.WORST)


def _count(bench: BenchCluster, per_second: int) -> int:
    return min(max(int(bench.scale.seconds * per_second), 1), _STEPS_MAX)


def _worker(bench: BenchCluster) -> AbstractContextManager[int]:
    return bench.worker(steps_app.__name__, QUEUE, concurrency=CONCURRENT_TASKS)


def _call(client: Client, task: Task[..., Any], *args: object) -> Any:
    draft = task.draft(*args)
    _run_all(client, [draft])
    return task._decode_result(client.task(draft.id).result)


def _enqueue(client: Client, drafts: Sequence[Draft[Any]]) -> None:
    for at in range(0, len(drafts), _FILL_BATCH):
        client.enqueue_many(QUEUE, [draft._new_task for draft in drafts[at : at + _FILL_BATCH]])


def _run_all(client: Client, drafts: Sequence[Draft[Any]]) -> float:
    """Enqueue tasks, and return the seconds until all are done."""
    began_at = time.monotonic()
    _enqueue(client, drafts)
    client.result(drafts[-1].id, wait=CALL_SECONDS / 2)  # Polling would disturb the measurement.
    _wait(client, _is_drained)
    return time.monotonic() - began_at


def _is_drained(counts: dict[str, int]) -> bool:
    return not (counts["ready"] or counts["leased"] or counts["scheduled"])


def _wait(client: Client, is_reached: Callable[[dict[str, int]], bool]) -> None:
    for _ in polls("the worker", _TIMEOUT_SECONDS):
        status = client.queue(QUEUE)
        if status.counts["dead"] or status.retrying:
            raise RuntimeError("a task whose steps do nothing failed")
        if is_reached(status.counts):
            return
