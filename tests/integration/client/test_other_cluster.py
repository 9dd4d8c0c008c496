"""No connection follows an advertised address into another cluster."""

import json
import shutil
from contextlib import ExitStack

import pytest
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.installations import clusters, installation

from raftq import Client
from raftq.client import NoLeader
from raftq.client.transport.direct_connection import DirectConnection
from raftq.client.transport.endpoints import parse_addresses
from raftq.local_cluster import LocalCluster
from raftq.protocol.placement import in_group


@pytest.fixture(scope="module")
def local(tmp_path_factory):
    """The home group and the extra group of a development installation."""
    with installation(tmp_path_factory.mktemp("local"), 2, "spread") as groups:
        yield groups


@pytest.fixture(scope="module")
def remote(tmp_path_factory, local):
    """The same behind a tunnel: each node advertises the addresses of its local counterpart."""
    with ExitStack() as stack:
        groups = []
        for (node,) in (group.nodes for group in local):
            settings = {"advertise-native": node.native, "advertise-http": node.http}
            groups.append(LocalCluster(tmp_path_factory.mktemp("remote"), 1, settings=settings))
            stack.callback(groups[-1].kill_all)
            groups[-1].start()
        with Client(groups[0].addresses, timeout=60) as client:
            client.spread_queue("spread")
            client.add_group(groups[1].addresses)
        yield groups


def count(cluster, queue):
    with Client(cluster.addresses, timeout=60) as client:
        return len(list(client.tasks(queue=queue)))


def test_tasks_and_events_of_every_group_stay_in_the_given_installation(local, remote):
    with Client(remote[0].addresses, timeout=60) as client:
        for number in [0, 1] * 8:  # Each subscription chooses a node at random.
            with client.events(queue="spread") as events:
                task = client.enqueue("spread", b"", id=in_group(client.new_id(), number))
                assert count(local[0], "spread") == 0
                assert next(events).uuid == task.uuid


def test_direct_connection_rejects_the_other_cluster(local, remote):
    with Client(remote[0].addresses, timeout=60) as client:
        client.queues()
        route, (address,) = client._client._cluster_route, parse_addresses(local[0].addresses)
        with pytest.raises(NoLeader, match=r"another cluster.*address_map"):
            DirectConnection(address, "test", route.credentials, route.endpoints, bool)


def test_direct_connection_uses_the_address_map(local, remote):
    advertised = local[0].addresses
    url = f"raftq://{advertised}?address_map={advertised}={remote[0].addresses}"
    with Client(url, timeout=60) as client:
        wait_until(lambda: client.enqueue("mapped", b"") and client._thread.direct.is_connected)
        client.enqueue("mapped", b"")
    assert count(local[0], "mapped") == 0


@pytest.mark.parametrize("part", ["state", "history"])
def test_backup_saves_nothing_of_the_other_cluster(remote, tmp_path, part):
    flags = ["--history", "--http", remote[0].nodes[0].http] if part == "history" else []
    ended = raftq_inside("backup", str(tmp_path / "saved"), "-a", remote[0].addresses, *flags)
    assert ended.code == 1 and "another cluster" in ended.err, ended
    assert [path.name for path in tmp_path.iterdir()] == (["saved.incomplete"] if flags else [])


def test_top_shows_nothing_of_the_other_cluster(remote):
    ended = raftq_inside("top", "--once", "--json", "-a", remote[0].addresses)
    assert [node["applied_index"] for node in json.loads(ended.out)["nodes"]] == [None]


def test_doctor_reports_the_address_that_leads_to_the_other_cluster(local, remote):
    findings = json.loads(raftq_inside("doctor", "--json", "-a", remote[0].addresses).out)
    (split,) = [finding for finding in findings["findings"] if finding["code"] == "split"]
    assert local[1].addresses in split["text"] and "address_map" in split["advice"]


def test_cluster_that_was_recreated_at_the_given_address_is_reached(tmp_path):
    with clusters(tmp_path, 1) as (cluster,), Client(cluster.addresses, timeout=60) as client:
        wait_until(lambda: client.enqueue("q", b"") and client._thread.direct.is_connected)
        cluster.kill_all()
        shutil.rmtree(cluster.nodes[0].directory)
        cluster.start()
        with client.events(queue="q") as events:
            assert client.enqueue("q", b"").uuid == next(events).uuid
        assert count(cluster, "q") == 1
