"""Producers and a worker that run on any version and keep going through node failures.

`python upgrade_load.py ADDRESS …` runs until its input closes, checks every response, and prints a
JSON report.
"""

import asyncio
import json
import logging
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import count

from raftq.client import AsyncClient
from raftq.worker import Run, Worker

QUEUE = "worked"
PARKED = "parked"
PRODUCERS = ("a", "b", "c")
_PAUSE_SECONDS = 0.03
_RESULT_SECONDS = 30.0


class Load:
    """Several producers and one worker."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses
        self._is_ending = asyncio.Event()
        self.done = 0
        """Tasks that were acknowledged, and whose results came back right."""
        self.failures: list[str] = []
        """Calls that failed, and answers that were wrong."""

    async def run(self) -> None:
        """Work until the input ends, and until nothing is left to do."""
        async with AsyncClient(self._addresses) as client:
            worker = Worker(client, QUEUE, _handle)
            working = asyncio.create_task(worker.run())
            await client.set_schedule("beat", QUEUE, b"beat", every="1s")
            producing = asyncio.gather(*(self._produce(name) for name in PRODUCERS))
            await asyncio.to_thread(sys.stdin.read)
            self._is_ending.set()
            await producing
            worker.stop()
            await working
        if worker.lost_total:
            self.failures.append(f"{worker.lost_total} leases were lost")

    async def _produce(self, name: str) -> None:
        acts = (_plain, _with_keys, _family, _failing, _parked, _settings)
        async with AsyncClient(self._addresses) as client:
            for number in count():
                if self._is_ending.is_set():
                    return
                await self._try(acts[number % len(acts)], client, f"{name}-{number}")
                await asyncio.sleep(_PAUSE_SECONDS)

    async def _try(
        self, act: Callable[[AsyncClient, str], Awaitable[None]], client: AsyncClient, name: str
    ) -> None:
        try:
            await act(client, name)
        except Exception as error:
            self.failures.append(f"{act.__name__} {name}: {error!r}")
        else:
            self.done += 1


async def _handle(run: Run) -> bytes:
    if run.payload.startswith(b"fails") and run.attempt == 1:
        raise ValueError("as it should")
    return run.payload[::-1]


async def _expect_result(client: AsyncClient, id_: bytes, payload: bytes) -> None:
    ends_at = time.monotonic() + _RESULT_SECONDS
    status = await client.result(id_, wait=_RESULT_SECONDS)
    while status.finished_at_ms is None and time.monotonic() < ends_at:
        # A node that is stopping ends long polls early.
        status = await client.result(id_, wait=ends_at - time.monotonic())
    assert (status.state, status.result) == ("done", payload[::-1]), status


async def _plain(client: AsyncClient, name: str) -> None:
    payload = f"plain {name}".encode()
    await _expect_result(client, (await client.enqueue(QUEUE, payload)).id, payload)


async def _with_keys(client: AsyncClient, name: str) -> None:
    payload = f"keys {name}".encode()
    task = await client.enqueue(
        QUEUE, payload, unique_key=name, order_key="one", limit_key="some", fair_key=name[-1]
    )
    await _expect_result(client, task.id, payload)


async def _family(client: AsyncClient, name: str) -> None:
    payload = f"child {name}".encode()
    parent = client.new_task(b"parent", delay="20ms")
    child = client.new_task(payload, depends_on=[parent.id], expires="1h")
    await client.enqueue_parts({QUEUE: [parent, child]})
    await _expect_result(client, child.id, payload)


async def _failing(client: AsyncClient, name: str) -> None:
    payload = f"fails {name}".encode()
    task = await client.enqueue(QUEUE, payload, attempts_max=2, backoff="10ms")
    await _expect_result(client, task.id, payload)


async def _parked(client: AsyncClient, name: str) -> None:
    task = await client.enqueue(PARKED, name.encode(), delay="10d")
    assert await client.edit(task.id, priority=2) == "scheduled"
    assert await client.cancel(task.id) == "cancelled"


async def _settings(client: AsyncClient, name: str) -> None:
    number = 3 + len(name) + int(name[-1])
    await client.set_limit("some", concurrency=number)
    await client.set_queue(PARKED, attempts_max=number)


async def _main(addresses: Sequence[str]) -> None:
    logging.disable(logging.WARNING)  # Some attempts fail on purpose.
    load = Load(addresses)
    await load.run()
    print(json.dumps({"done": load.done, "failures": load.failures}))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
