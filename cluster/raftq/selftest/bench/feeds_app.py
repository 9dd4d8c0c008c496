"""The App of the cases in `feeds`, and its load generators: `python -m …feeds_app ADDRESSES JSON`.

Timestamps come from the monotonic clock, which all processes of a machine share.
"""

import asyncio
import math
import sys
import time
from typing import Final

from raftq.app import App, Job, current
from raftq.selftest.bench import load
from raftq.selftest.bench.load import CALL_SECONDS, LoadRun

QUEUE: Final = "feeds"
TOKEN: Final = " token"
_START_SECONDS: Final = 3.0
"""The time for the tasks to start and for their readers to connect, which is not measured."""
_PROBE_SECONDS: Final = 0.02
_TICK_SECONDS: Final = 0.005
_ticks: Final[dict[int, asyncio.Future[None]]] = {}
app: Final = App(timeout=CALL_SECONDS)


@app.task(queue=QUEUE, name="stream", max_attempts=1)
async def stream(start_at: float, seconds: float, rate: int) -> int:
    """Emit at least one numbered item, at a fixed rate, and return how many were emitted."""
    run, count = current(), 0
    end_at, planned_count = start_at + seconds, seconds * rate
    while count == 0 or (count < planned_count and time.monotonic() < end_at):
        if (due_at := start_at + count / rate) > time.monotonic():
            await _shared_timer(due_at)
        await run.aemit("token", {"number": count, "at": time.monotonic(), "text": TOKEN})
        count += 1
    return count


def _shared_timer(at: float) -> asyncio.Future[None]:
    """Return a future that all streams share for one tick.

    An asyncio timer for each item would cost the worker more than emitting the item does.
    """
    number = math.ceil(at / _TICK_SECONDS)
    if (tick := _ticks.get(number)) is None:
        loop = asyncio.get_running_loop()
        tick = _ticks[number] = loop.create_future()
        delay = number * _TICK_SECONDS - time.monotonic()
        loop.call_later(delay, lambda: _ticks.pop(number).set_result(None))
    return tick


@app.durable(queue=QUEUE, name="repeat", max_attempts=1)
async def repeat(number: int, pause_every: int) -> object:
    """Run rounds of one step, and wait for a signal after every `pause_every` of them."""
    run = current()
    await run.astep("bill", _same, number)
    if number % pause_every or (await run.await_signal("continue")).value:
        return run.again(number + 1, pause_every)
    return number


async def _same(number: int) -> int:
    return number


async def _read_feeds(run: LoadRun) -> None:
    """Start the streams, read each one to its end, and record the age of every item."""
    spec = run.load
    run.began_at += _START_SECONDS

    async def read(job: Job[int]) -> None:
        count = 0
        async for item in job.afeed():
            if item.kind != "item" or item.value["number"] != count:
                sys.exit(f"a reader expected item {count}, but got {item}")
            run.record(tasks=1, since=item.value["at"])
            count += 1
        if count != (emitted := await job.aresult()):
            sys.exit(f"a reader got {count} of {emitted} items")

    # Spread the starts evenly over the interval between two items.
    starts = [run.began_at + number / spec.tasks / spec.rate for number in range(spec.tasks)]
    jobs = await app.aenqueue_many([stream.draft(at, spec.seconds, spec.rate) for at in starts])
    await asyncio.gather(*map(read, jobs))


async def _probe(run: LoadRun) -> None:
    """Time single enqueues during the period in which the streams run."""
    run.began_at += _START_SECONDS
    await asyncio.sleep(run.began_at - time.monotonic())
    while not (run.tasks and run.has_timed_out()):
        since = time.monotonic()
        await run.client.enqueue(run.load.queue, run.payloads(1)[0])
        run.record(1, since)
        await asyncio.sleep(_PROBE_SECONDS)


if __name__ == "__main__":
    load.main({"read-feeds": _read_feeds, "probe": _probe})
