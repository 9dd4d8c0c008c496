"""After a quick task, the next lease request waits for the outcome of the current one."""

import asyncio

from tests.unit.worker.fake_queue import scene, until

from raftq.worker.loop import outcome_wait, worker


def test_lease_request_is_sent_as_soon_as_the_outcome_is_ready(monkeypatch):
    for module in (outcome_wait, worker):
        monkeypatch.setattr(module, "QUICK_SECONDS", 3_600)
    may_finish = asyncio.Event()

    async def handler(run):
        if run.payload == b"second":
            await may_finish.wait()

    async def body(now):
        await until(lambda: now.queue.done)
        now.queue.waiting.append(b"second")
        await until(lambda: now.queue.held)
        now.queue.waiting.append(b"third")
        await asyncio.sleep(1)
        assert now.queue.waiting == [b"third"]
        may_finish.set()
        await until(lambda: b"third" in now.queue.done)

    scene(body, handler, [b"first"])
