"""Clients that were given the only node of a cluster outlive it after the cluster has grown."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from tests.support.real_nodes.clusters import raftq_inside, wait_until

from raftq import Client
from raftq.client.transport.direct_connection import DirectConnection
from raftq.client.transport.urls import parse_url
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import NoLeader


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    """Create clients of n1, add n2 and n3, and kill n1."""
    directory = tmp_path_factory.mktemp("grown")
    made = json.loads(raftq_inside("token", "new", "--json").out)
    token = made["token"]
    (directory / "tokens").write_text(made["line"])
    cluster = LocalCluster(directory, settings={"tokens-file": str(directory / "tokens")})
    first, *others = cluster.nodes
    cluster.settings["cluster"] = f"n1={first.peer}"

    def url_file(name, nodes):
        path = directory / f"{name}.url"
        path.write_text(f"raftq://:{token}@{','.join(node.native for node in nodes)}")
        return str(path)

    with ExitStack() as stack:
        stack.callback(cluster.kill_all)
        first.start()
        wait_until(first.is_ready)

        def connect(addresses=f"raftq://:{token}@{first.native}", **options):
            return stack.enter_context(Client(addresses, timeout=30, **options))

        operator, connected = connect(), connect()
        connected.enqueue("orders", b"before")
        events = stack.enter_context(connect().events(queue="followed"))
        unused, repointed = (connect(url_file(name, [first])) for name in ("unused", "repointed"))
        unused_follower = connect(url_file("unused", [first]))

        del cluster.settings["cluster"]
        cluster.settings["join"] = "true"
        for node in others:
            operator.add_member(node.id, node.peer)
            node.start()
        url_file("unused", cluster.nodes)
        url_file("repointed", others)
        wait_until(lambda: all(node.is_voter for node in operator.cluster().nodes))
        connect().enqueue("orders", b"This commits the last promotion.")
        first.kill()
        yield SimpleNamespace(
            connected=connected,
            events=events,
            unused=unused,
            unused_follower=unused_follower,
            repointed=repointed,
            of_first=connect(first.native, token=parse_url(url_file("all", cluster.nodes)).token),
            of_second=connect(others[0].native, token=token),
            fresh=connect(url_file("fresh", others)),
        )


def test_a_connected_client_is_notified_of_new_members(clients):
    assert clients.connected.enqueue("orders", b"after").created


def test_an_event_stream_continues_on_a_new_member(clients):
    task = clients.fresh.enqueue("followed", b"")
    assert next(clients.events).task_id == task.id


def test_a_client_without_a_connection_finds_new_members_in_its_url_file(clients):
    assert clients.unused.enqueue("orders", b"after").created


def test_an_event_stream_finds_new_members_in_its_url_file(clients):
    with clients.unused_follower.events(queue="later") as events:
        task = clients.fresh.enqueue("later", b"")
        assert next(events).task_id == task.id


def test_a_url_file_without_any_of_its_former_addresses_is_not_followed(clients):
    clients.fresh.enqueue("orders", b"The other nodes have a leader.")
    with pytest.raises(NoLeader):
        clients.repointed.enqueue("orders", b"", timeout=0.5)


def test_a_client_of_one_node_does_not_use_the_others_in_its_tokens_file(clients):
    with pytest.raises(NoLeader):
        clients.of_first.cluster(timeout=0.5)


def test_a_direct_connection_learns_the_members_in_its_handshake(clients):
    clients.fresh.enqueue("orders", b"The other nodes are connected.")
    route = clients.of_second._client._cluster_route
    (address,) = route.endpoints.known
    DirectConnection(address, "test", route.credentials, route.endpoints, bool).close()
    assert len(route.endpoints.known) == 3
