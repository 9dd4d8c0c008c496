"""Consumers, temporary queues and cluster URLs, tested on the in-memory cluster."""

import asyncio
import threading
from contextlib import closing

import pytest
from tests.support.real_nodes.clusters import wait_until

from raftq import App
from raftq.client import Binding, InvalidRequest
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.consumer import Consumer
from raftq.client.consuming.leases import LeaseRequest
from raftq.client.consuming.temporary_queue import TemporaryQueue, drop_queue


@pytest.fixture
def client():
    with App().testing() as testing, testing.client() as made:
        yield made


def taken(consumer, count):
    tasks = []
    wait_until(lambda: tasks.extend(iter(consumer.take, None)) or len(tasks) >= count, 10)
    return tasks


def test_consumer_respects_its_limit_and_requeues_unsettled_tasks_on_close(client):
    client.enqueue_many("q", [b""] * 9)
    with closing(Consumer(client, int)) as consumer:
        consumer.follow(["q"], 3)
        first, second, _ = taken(consumer, 3)
        consumer.ack(first.token)
        consumer.reject(second.token, "no")
        assert len(taken(consumer, 2)) == 2
    counts = client.queue("q").counts
    assert (counts["done"], counts["dead"], counts["ready"]) == (1, 1, 7)


def test_consumer_follows_more_queues_and_tasks_than_fit_in_one_request(client):
    queues = [f"q{number}" for number in range(40)]
    client.enqueue_parts({each: [b""] * 20 for each in queues})
    with closing(Consumer(client, int)) as consumer:
        consumer.follow(queues, None)
        assert len({each.task_id for each in taken(consumer, 800)}) == 800


def test_unfollowed_queue_gets_its_tasks_back_and_a_rejection_is_raised(client):
    client.enqueue("q", b"")
    woken = threading.Event()
    with closing(Consumer(client, woken.set)) as consumer:
        consumer.follow(["q"], 5)
        assert woken.wait(10)
        consumer.follow(["no name"], 5)
        wait_until(lambda: client.queue("q").counts["ready"])
        with pytest.raises(InvalidRequest):
            taken(consumer, 1)


def test_a_new_poll_waits_until_a_cancelled_one_has_requeued_its_tasks(client, monkeypatch):
    events = []

    async def send(*_):
        events.append("poll")
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.2)
            events.append("requeued")

    monkeypatch.setattr(LeaseRequest, "send", send)
    with closing(Consumer(client, int)) as consumer:
        consumer.follow(["q"], 5)
        wait_until(lambda: events)
        consumer.follow([], 5)
        consumer.follow(["q"], 5)
        wait_until(lambda: len(events) == 3)
        assert events == ["poll", "requeued", "poll"]


def test_deleted_temporary_queue_is_recreated_with_its_bindings(client):
    kept = TemporaryQueue(client, "q", 1, {"t": Binding("q", "t")})
    (copy,) = client.publish("t", b"")
    drop_queue(client, "q")
    assert client.task(copy.id).state == "cancelled"
    wait_until(client.bindings)
    assert client.queue("q").expires_unused_ms == 1_000
    kept.release()


def test_urls_are_parsed_and_names_are_sanitized():
    url = ClusterUrl.parse("raftq://me:s%2Fx@a:1,[::1]:2/shop/?lease=5s; raftq://b:3")
    assert url == ClusterUrl("a:1,[::1]:2,b:3", "s/x", "shop", lease="5s")
    assert repr(url) == "raftq://:**@a:1,[::1]:2,b:3/shop"
    assert url.name("a-b") == "shop.a-b"
    assert len({url.name(each) for each in ("a-b", "a@b", "a b", "x" * 200, "x" * 201)}) == 5
    with pytest.raises(InvalidRequest, match="lease"):
        ClusterUrl.parse("raftq://a:1?leese=1")


@pytest.mark.parametrize("sign", "/?@;")
def test_unescaped_token_is_rejected_and_not_shown(sign):
    with pytest.raises(InvalidRequest, match="%2F") as rejected:
        ClusterUrl.parse(f"raftq://:secret{sign}secret@a:1")
    assert "secret" not in str(rejected.value)
