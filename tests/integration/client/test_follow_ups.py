"""The follow-ups of the bridges with tokens, with several groups, and during an upgrade."""

from contextlib import suppress

import pytest
from tests.support.compatibility import released
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.installations import installation
from tests.support.real_nodes.nodes import make_leader
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq.client import Client
from raftq.client.consuming.follow_ups import (
    enqueue_follow_up,
    is_rejected_as_new_task,
    publish_follow_up,
)
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import Forbidden, QueueFull

pytestmark = pytest.mark.slow


def follow_up(client, send=enqueue_follow_up, target="q", timeout=None):
    return client.run(lambda each: send(each, target, b"", timeout=timeout))


def fill(client):
    client.bind("q", "q")
    client.enqueue("q", b"")
    client.set_queue("q", max_tasks=1)


def passes_the_quota(client):
    with suppress(QueueFull):
        return follow_up(client, timeout=0.9).created


def expect_rejection_as_new_task(client):
    for send in (enqueue_follow_up, publish_follow_up):
        with pytest.raises(QueueFull, match="counts as a new task") as caught:
            follow_up(client, send, timeout=0.9)
        assert is_rejected_as_new_task(caught.value)


def test_only_a_token_that_may_work_on_the_queue_passes_its_quota(tmp_path):
    cluster = SecuredCluster(tmp_path, size=1)
    worker, worker_line = make_token("worker", "--role", "work", "--queue", "q")
    producer, producer_line = make_token("producer", "--role", "produce")
    cluster.tokens.write_text(f"{cluster.tokens.read_text()}{worker_line}\n{producer_line}\n")

    def client_with(token):
        return Client(cluster.addresses, token=token, tls_ca=str(cluster.ca))

    with cluster, client_with(cluster.token) as admin:
        fill(admin)
        with client_with(worker) as client:
            assert follow_up(client).created
            with pytest.raises(Forbidden):
                follow_up(client, target="other")
        with client_with(producer) as client:
            assert follow_up(client, target="other").created
            expect_rejection_as_new_task(client)


def test_a_follow_up_passes_the_quota_of_a_spread_queue(tmp_path):
    with installation(tmp_path, 2, "q") as (home, _), Client(home.addresses) as client:
        client.enqueue("q", b"")
        client.set_quota(max_tasks=1)
        assert client.task(follow_up(client).id).state == "ready"


def test_follow_ups_are_new_tasks_until_every_node_is_upgraded(tmp_path):
    cluster, old = LocalCluster(tmp_path, 2), released.unpack(released.FIFTH_COMMIT)
    cluster.nodes[:] = [released.UpgradableNode(cluster, number, old) for number in (1, 2)]
    with cluster, Client(cluster.addresses) as admin:
        fill(admin)
        admin.bind("other", "other")
        cluster.nodes[0].upgrade()
        for leader in cluster.nodes:
            make_leader(admin, leader)
            for node in cluster.nodes:
                with Client(node.native) as client:
                    assert follow_up(client, target="other").created
                    assert follow_up(client, publish_follow_up, "other")
                    expect_rejection_as_new_task(client)
        cluster.nodes[1].upgrade()
        with Client(cluster.nodes[0].native) as client:
            wait_until(lambda: passes_the_quota(client))
            assert follow_up(client, publish_follow_up)
