"""Consumers announce themselves and keep their bindings, on the cluster in memory."""

import asyncio
from contextlib import closing

import pytest
from tests.support.real_nodes.clusters import wait_until

from raftq import App
from raftq.client import Binding
from raftq.client.consuming import presence
from raftq.client.consuming.consumer import Consumer
from raftq.protocol import limits
from raftq.worker.supervision import subscriptions


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(presence, "_ANNOUNCE_SECONDS", 0.05)
    monkeypatch.setattr(presence, "_CHECK_SECONDS_MAX", 0.01)
    monkeypatch.setattr(presence, "_CHECK_SECONDS_MIN", 0.01)
    monkeypatch.setattr(subscriptions, "_RETRY_SECONDS", 0.01)
    with App().testing() as testing, testing.client() as made:
        yield made


def test_a_consumer_without_capacity_is_listed_until_it_closes(client):
    with closing(Consumer(client, int)) as consumer:
        consumer.follow(["a", "b"], 0)
        wait_until(lambda: [each.about.queues for each in client.workers()] == [["a", "b"]])
    assert not client.workers()


def test_missing_bindings_are_restored_and_changed_ones_are_left_alone(client):
    client.bind("q", "changed", priority=1)

    async def start(calls):
        wanted = [Binding("q", "changed"), Binding("q", "missing")]
        return presence.BindingRestorer(calls, lambda: wanted)

    restorer = client.run(start)
    wait_until(lambda: len(client.bindings()) == 2)
    restorer.stop()
    assert client.bindings()[0].priority == 1


def test_a_worker_binds_once_the_limit_allows_it_and_restores_only_its_queues(
    client, monkeypatch, caplog
):
    monkeypatch.setattr(limits, "BINDINGS_MAX", 2)
    app = App()
    for queue in ("served", "unserved"):
        app.task(on="t", queue=queue, name=queue)(lambda: None)
    client.bind("other", "t")

    async def start(calls):
        own = subscriptions.Subscriptions(calls, app.tasks, ["served"])
        await own.try_to_bind()
        return asyncio.create_task(own.maintain())

    def bound():
        return [each.queue for each in client.bindings()]

    maintaining = client.run(start)
    assert "2 bindings already" in caplog.records[0].error
    client.unbind("other", "t")
    wait_until(lambda: bound() == ["served", "unserved"])
    client.delete_queue("unserved")
    client.delete_queue("served")
    wait_until(bound)
    assert bound() == ["served"]
    maintaining.get_loop().call_soon_threadsafe(maintaining.cancel)
