"""Measures how long enqueues fail when the leader dies or hangs, and checks for duplicates."""

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftq.client import AckItem, AsyncClient, OutcomeUnknown, RaftqError
from raftq.local_cluster import NodeProcess
from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.load import wait_until
from raftq.selftest.bench.results import Pick, Sample

_WARM_CALLS: Final = 50
_CALL_SECONDS: Final = 10.0
_TIMEOUT_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.005
_EMPTY_WAIT: Final = 1.0
_LEASES_AT_A_TIME: Final = 16
_LEASE: Final = "600s"
"""Longer than any round, so a second delivery can only come from a retry, not from expiry."""


def failovers(bench: BenchCluster, *, fault: signal.Signals) -> Iterator[Sample]:
    """Kill or pause the leader repeatedly. Each outage is a sample of both median and worst."""

    def heal(leader: NodeProcess) -> None:
        if fault is signal.SIGSTOP:
            leader.send(signal.SIGCONT)
        else:
            leader.kill()  # It is already dead; this cleans up its child processes.
            leader.start()

    for _ in range(bench.scale.disturbances):
        gap_ms = measure_gap(bench, lambda leader: leader.send(fault), heal)
        yield Sample("gap, median", "ms", gap_ms)
        yield Sample("gap, worst", "ms", gap_ms, Pick.WORST)


@dataclass(slots=True)
class Traffic:
    accepted: list[tuple[bytes, float, float]] = field(
        default_factory=list[tuple[bytes, float, float]]
    )
    """(payload, call time, acceptance time), in order."""
    unknown: set[bytes] = field(default_factory=set[bytes])
    runs: Counter[bytes] = field(default_factory=Counter[bytes])
    is_stopping: bool = False

    def first_since(self, timestamp: float) -> float | None:
        """Return when the first call that started after `timestamp` was accepted."""
        if not self.accepted or self.accepted[-1][1] < timestamp:
            return None
        return next(at for _, began_at, at in self.accepted if began_at >= timestamp)

    def violation(self) -> str | None:
        """Describe what was lost or duplicated, or return None if each task ran exactly once."""
        repeated = [payload for payload, count in self.runs.items() if count > 1]
        if repeated:
            return f"{len(repeated)} tasks of {len(self.runs)} were run twice"
        accepted = {payload for payload, _, _ in self.accepted}
        if lost := accepted - self.runs.keys():
            return f"{len(lost)} accepted tasks of {len(accepted)} were never delivered"
        if unexpected := self.runs.keys() - accepted - self.unknown:
            return f"{len(unexpected)} tasks were delivered that the cluster had rejected"
        return None


def measure_gap(
    bench: BenchCluster, inject: Callable[[NodeProcess], None], heal: Callable[[NodeProcess], None]
) -> float:
    """Return the milliseconds from a fault in the leader to the next accepted enqueue.

    A producer and a worker run until the leader is back. Raises RuntimeError if the cluster does
    not recover or a task did not run exactly once.
    """
    try:
        return asyncio.run(_under_traffic(bench, inject, heal))
    except ExceptionGroup as errors:
        raise RuntimeError(str(errors.exceptions[0])) from None


async def _under_traffic(
    bench: BenchCluster, inject: Callable[[NodeProcess], None], heal: Callable[[NodeProcess], None]
) -> float:
    queue = bench.new_queue()
    traffic = Traffic()
    until = partial(wait_until, what="the cluster to accept a task", poll=_POLL_SECONDS)
    async with (
        AsyncClient(bench.cluster.addresses, timeout=_CALL_SECONDS) as client,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(_produce(client, queue, traffic))
        tasks.create_task(_work(client, queue, traffic))
        await until(lambda: len(traffic.accepted) >= _WARM_CALLS)
        leader = await asyncio.to_thread(bench.cluster.wait_leader)
        fault_started_at = time.monotonic()
        inject(leader)
        # The old leader may still answer calls from before this time.
        fault_injected_at = time.monotonic()
        await until(lambda: traffic.first_since(fault_injected_at) is not None)
        await asyncio.to_thread(heal, leader)
        await asyncio.to_thread(bench.cluster.wait_ready, _TIMEOUT_SECONDS)
        traffic.is_stopping = True
    broken = traffic.violation()
    if broken:
        raise RuntimeError(f"a failover violated a guarantee: {broken}")
    first = traffic.first_since(fault_injected_at)
    assert first is not None
    return (first - fault_started_at) * 1_000


async def _produce(client: AsyncClient, queue: str, traffic: Traffic) -> None:
    number = 0
    while not traffic.is_stopping:
        number += 1
        payload = b"%d" % number
        began_at = time.monotonic()
        try:
            await client.enqueue(queue, payload)
        except OutcomeUnknown:
            traffic.unknown.add(payload)
        except RaftqError:
            continue
        else:
            traffic.accepted.append((payload, began_at, time.monotonic()))


async def _work(client: AsyncClient, queue: str, traffic: Traffic) -> None:
    request = 0
    while True:
        try:
            leases = await client.lease(
                queue,
                worker=f"worker-of-{queue}",  # An earlier round has used the same request ids.
                count=_LEASES_AT_A_TIME,
                lease=_LEASE,
                wait=_EMPTY_WAIT,
                request_id=f"request-{request}",
            )
        except RaftqError:
            continue  # A retry with the same request id returns any leases that were granted.
        request += 1
        traffic.runs.update(lease.payload for lease in leases)
        with suppress(RaftqError):  # The lease outlives this round, so the task does not run again.
            await client.ack_many([AckItem(lease.token) for lease in leases])
        if not leases and traffic.is_stopping:
            return
