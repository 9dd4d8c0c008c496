"""The App of `groups-throughput`, and its producers: `python -m …groups_app ADDRESSES JSON`."""

import asyncio
from typing import Final

from raftq.app import App
from raftq.selftest.bench import load
from raftq.selftest.bench.load import CALL_SECONDS, LoadRun

QUEUE: Final = "spread"
app: Final = App(spread=[QUEUE])


@app.task(queue=QUEUE, name="discard")
async def discard(payload: bytes) -> None:
    """Do nothing, so that only overhead is measured."""


async def _batches(run: LoadRun) -> None:
    async def round_trip(count: int) -> None:
        jobs = await app.aenqueue_many([discard.draft(payload) for payload in run.payloads(count)])
        await jobs[-1].aresult(CALL_SECONDS)

    await run.repeat(round_trip)


async def _single_calls(run: LoadRun) -> None:
    async def round_trip(count: int) -> None:
        jobs = await asyncio.gather(*map(discard.aenqueue, run.payloads(count)))
        await jobs[-1].aresult(CALL_SECONDS)

    await run.repeat(round_trip)


if __name__ == "__main__":
    load.main({"batches": _batches, "single calls": _single_calls})
