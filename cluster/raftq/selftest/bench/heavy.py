"""Measures how expensive requests affect other clients."""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias

from raftq.client import AsyncClient, RaftqError
from raftq.selftest.bench import machine
from raftq.selftest.bench.bench_cluster import BenchCluster
from raftq.selftest.bench.machine import MB
from raftq.selftest.bench.results import Pick, Sample
from raftq.selftest.bench.stalls import probing

_EVERY_SECONDS: Final = 0.1
_CALL_SECONDS: Final = 20.0
_CHILDREN: Final = 100
_PARENTS: Final = 1_000
_KEYS: Final = 10_000
_TASKS: Final = 100_000
_AT_ONCE: Final = 1_000
_LISTS: Final = 300
_LEASE_SECONDS: Final = 5.0
_Act: TypeAlias = Callable[[AsyncClient, int], Coroutine[Any, Any, object]]


def heavy_calls(bench: BenchCluster) -> Iterator[Sample]:
    """Send each expensive request while another client enqueues ten times per second."""
    tasks = min(bench.scale.tasks, _TASKS)
    for what, act in ACTS.items():
        with probing(bench.cluster) as probe, _calling(bench) as waits:
            term = _term(bench)
            asyncio.run(_do(bench, act, tasks))
        stall, wait = max(probe.longest_ms.values()), max(waits, default=0.0)
        yield Sample(f"{what}: stall", "ms", stall, Pick.WORST)
        yield Sample(f"{what}: wait of another caller", "ms", wait, Pick.WORST)
        yield Sample(f"{what}: elections", "", float(_term(bench) - term), Pick.WORST)
    memory = max(machine.memory_bytes(process)[1] for _, process in bench.running())
    yield Sample("memory of a node, at most", "MB", memory / MB, Pick.WORST)


async def _do(bench: BenchCluster, act: _Act, tasks: int) -> None:
    async with AsyncClient(bench.cluster.addresses, timeout=_CALL_SECONDS) as client:
        # A request that is rejected or times out affects other clients too.
        with suppress(RaftqError):
            await act(client, tasks)


async def _join(client: AsyncClient, count: int) -> None:
    parents = await client.enqueue_many("heavy-parents", [b""] * min(count, _PARENTS))
    ids = [parent.id for parent in parents]
    tasks = [client.new_task(b"", depends_on=ids) for _ in range(_CHILDREN)]
    await client.enqueue_many("heavy-children", tasks)


async def _keys(client: AsyncClient, count: int) -> None:
    tasks = [client.new_task(b"", unique_key=f"key-{n}") for n in range(min(count, _KEYS))]
    await client.enqueue_many("heavy-keys", tasks)


async def _expire_leases(client: AsyncClient, count: int) -> None:
    """Lease many tasks, and wait until the leases have expired."""
    for at in range(0, count, _AT_ONCE):
        await client.enqueue_many("heavy-leased", [b""] * min(_AT_ONCE, count - at))
    ends_at = time.monotonic() + _LEASE_SECONDS
    while (left := ends_at - time.monotonic()) > 0:
        if not await client.lease("heavy-leased", worker="dead", count=_AT_ONCE, lease=left):
            break
    while (await client.queue("heavy-leased")).counts["leased"]:
        await asyncio.sleep(_EVERY_SECONDS)


async def _list(client: AsyncClient, _count: int) -> None:
    await asyncio.gather(*(client.tasks_page(count_max=10) for _ in range(_LISTS)))


ACTS: Final[dict[str, _Act]] = {
    "100 tasks, 1,000 parents": _join,
    "10,000 keys": _keys,
    "100,000 leases run out": _expire_leases,
    "300 lists at once": _list,
    "100,000 tasks purged": lambda client, _: client.purge("heavy-leased", timeout=_CALL_SECONDS),
}
"""The labels give the full size. A smaller `--tasks` scales the work down."""


@contextmanager
def _calling(bench: BenchCluster) -> Generator[list[float]]:
    """Enqueue periodically during the block, and yield the latencies in ms."""
    waits: list[float] = []
    stopping = threading.Event()

    async def call() -> None:
        async with AsyncClient(bench.cluster.addresses, timeout=_CALL_SECONDS) as client:
            while not stopping.is_set():
                began_at = time.monotonic()
                with suppress(RaftqError):  # The latency of a failed call counts too.
                    await client.enqueue("heavy-others", b"")
                waits.append((time.monotonic() - began_at) * 1_000)
                await asyncio.sleep(_EVERY_SECONDS)

    caller = threading.Thread(target=lambda: asyncio.run(call()), name="another caller")
    caller.start()
    try:
        yield waits
    finally:
        stopping.set()
        caller.join()


def _term(bench: BenchCluster) -> int:
    view = bench.cluster.wait_leader().view()
    term = None if view is None else view["term"]
    return term if isinstance(term, int) else 0
