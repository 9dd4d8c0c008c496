import asyncio
from functools import partial

from raftq.server.waiting.wait_timers import WaitTimers


def test_timeouts_end_in_the_order_of_their_times_unless_cancelled() -> None:
    async def scenario() -> None:
        timers, now = WaitTimers(), asyncio.get_running_loop().time()
        ended: asyncio.Queue[str] = asyncio.Queue()
        ids = {
            name: timers.start(now + seconds, partial(ended.put_nowait, name))
            for name, seconds in {
                "never": 60,
                "second": 0.03,
                "cancelled": 0.01,
                "first": 0.02,
            }.items()
        }
        timers.cancel(ids["cancelled"])
        async with asyncio.timeout(10):
            assert [await ended.get(), await ended.get()] == ["first", "second"]
        assert asyncio.get_running_loop().time() >= now + 0.029
        timers.cancel(ids["first"])
        assert ended.empty()

    asyncio.run(scenario())


def test_cancelled_timeouts_are_evicted_and_pending_ones_are_kept() -> None:
    async def scenario() -> None:
        timers, now = WaitTimers(), asyncio.get_running_loop().time()
        ended = asyncio.Event()
        timers.start(now + 0.01, ended.set)
        for _ in range(1_000):
            timers.cancel(timers.start(now + 60, ended.clear))
        assert len(timers._heap) < 100
        async with asyncio.timeout(10):
            await ended.wait()

    asyncio.run(scenario())
