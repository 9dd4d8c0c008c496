"""A worker whose App may use any queue serves only the queues that contain its own tasks."""

import asyncio
import logging
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.asyncs import asynchronous, in_virtual_time, now
from tests.unit.worker.observing import logged, manual_clock

from raftq import App
from raftq.client.consuming.queue_registry import register_queue
from raftq.protocol import limits
from raftq.protocol.errors import Forbidden, NoLeader
from raftq.worker.loop import queue_discovery
from raftq.worker.loop.queue_discovery import QueueDiscovery


class DiscoveryFixture:
    def __init__(self, app, testing):
        self.own = app.task(name="own")(lambda: None)
        self.foreign = app.task(name="foreign")(lambda: None)
        self.client = testing.async_client()
        self._follow = Mock()
        self.discovery = QueueDiscovery(self, self.client, ["declared"], self._follow)

    def claims(self, _queue, task_name):
        return task_name == "own"

    async def served(self):
        await self.discovery.search()
        return self._follow.call_args.args[0]


async def enqueue(task, *queues):
    for queue in queues:
        await task.options(queue=queue).aenqueue()


@pytest.fixture
def site():
    app = App()
    with app.testing() as testing:
        yield DiscoveryFixture(app, testing)


@asynchronous
async def test_queue_with_an_own_task_is_served_until_it_is_deleted(site, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "raftq.worker")
    await enqueue(site.foreign, "theirs", "mixed")
    await enqueue(site.own, "mixed")
    assert await site.served() == await site.served() == ["mixed", "declared"]
    assert logged(caplog, "queue_discovered", "queue") == ["mixed"]
    monkeypatch.setattr(type(site.client), "queues", AsyncMock(return_value=[]))
    assert await site.served() == ["declared"]


@asynchronous
async def test_foreign_queue_is_checked_again_after_thirty_seconds(site, monkeypatch):
    clock = manual_clock(monkeypatch, queue_discovery)
    await enqueue(site.foreign, "shared")
    await site.served()
    await enqueue(site.own, "shared")
    clock.seconds += 29
    assert await site.served() == ["declared"]
    clock.seconds += 1
    assert await site.served() == ["shared", "declared"]


@asynchronous
async def test_busy_queues_rotate_if_one_request_cannot_name_them_all(site, monkeypatch):
    monkeypatch.setattr(limits, "QUEUES_PER_LEASE_MAX", 2)
    await enqueue(site.own, "a", "b", "c")
    assert ["".join(await site.served()) for _ in range(4)] == ["bc", "ca", "ab", "bc"]


@asynchronous
async def test_search_continues_after_an_empty_page(site, monkeypatch):
    async def tasks_page(_client, after=0, **_filters):
        return SimpleNamespace(tasks=[[], [site.own]][after], next_after=after + 1)

    await enqueue(site.own, "long")
    monkeypatch.setattr(type(site.client), "tasks_page", tasks_page)
    assert await site.served() == ["long", "declared"]


@asynchronous
async def test_token_that_may_not_list_uses_the_registered_queues(site, monkeypatch):
    forbidden = AsyncMock(side_effect=Forbidden("the role is work"))
    for method in ("queues", "tasks_page"):
        monkeypatch.setattr(type(site.client), method, forbidden)
    await enqueue(site.own, "ours", "unregistered")
    await enqueue(site.foreign, "theirs")
    for queue, task_name in [("ours", "own"), ("empty", "own"), ("theirs", "foreign")]:
        await register_queue(site.client, queue, task_name)
    assert await site.served() == await site.served() == ["ours", "declared"]
    assert forbidden.call_count == 1


@in_virtual_time
async def test_searches_survive_errors_and_are_rarer_with_many_queues(site, caplog):
    outcomes = Mock(side_effect=[NoLeader("down"), ValueError(), 1, 1_000, Forbidden("revoked")])
    times = []

    async def search():
        times.append(now())
        await asyncio.sleep(0)
        return outcomes()

    site.discovery.search = search
    await site.discovery.run()
    assert [round(end - start) for start, end in pairwise(times)] == [2, 2, 2, 5]
    assert caplog.messages == ["queues_not_listed", "queue_discovery_failed", "queues_not_listed"]
