"""One URL file connects every kind of client to nodes with unreachable addresses."""

import json
import shutil
from contextlib import ExitStack

import pytest
from tests.support.real_nodes.clusters import raftq, raftq_inside
from tests.support.real_nodes.installations import one_per_group
from tests.support.real_nodes.secured import SecuredCluster

from raftq import App, Client
from raftq.client import NoLeader
from raftq.client.consuming.cluster_url import ClusterUrl


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    """Two groups that advertise the closed loopback ports 1 and 2, and 3 and 4."""
    home, extra = (
        SecuredCluster(
            tmp_path_factory.mktemp("group"),
            {"advertise-native": f"localhost:{port}", "advertise-http": f"localhost:{port + 1}"},
            size=1,
        )
        for port in (1, 3)
    )
    shutil.copytree(home.certs, extra.certs, dirs_exist_ok=True)
    shutil.copy(home.tokens, extra.tokens)
    extra.token = home.token
    with ExitStack() as stack:
        for cluster in (home, extra):
            stack.callback(cluster.kill_all)
            cluster.start()
        yield home, extra


@pytest.fixture(scope="module")
def url_file(clusters):
    home, _ = clusters
    real = [address for each in clusters for address in (each.nodes[0].native, each.nodes[0].http)]
    pairs = ",".join(f"localhost:{port}={address}" for port, address in enumerate(real, 1))
    path = home.certs / "host.url"
    path.write_text(f"raftq://:{home.token}@localhost:1?tls_ca=ca.crt&address_map={pairs}\n")
    with Client(str(path), timeout=60) as client:
        client.spread_queue("spread")
        client.add_group("localhost:3")
    return str(path)


@pytest.fixture(autouse=True)
def one_setting(url_file, monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTQ_ADDRESSES", url_file)
    monkeypatch.chdir(tmp_path)


def reaches_both_groups(client):
    tasks = one_per_group(lambda: client.enqueue_spread("spread", [b"x"])[0], {0, 1})
    return all(client.task(task.id).state.value == "ready" for task in tasks.values())


def test_a_client_and_its_lease_keeper_reach_both_groups():
    with Client() as client:
        assert reaches_both_groups(client)
        arguments = client._client.connection_arguments
    with Client(**json.loads(json.dumps(arguments))) as keeper:
        assert reaches_both_groups(keeper)


def test_an_app_reaches_both_groups():
    with App().new_client() as client:
        assert reaches_both_groups(client)


@pytest.mark.parametrize("is_default", [True, False])
def test_a_bridge_reaches_both_groups(url_file, is_default):
    with ClusterUrl.parse("raftq://" if is_default else url_file).client as client:
        assert reaches_both_groups(client)


def test_events_arrive():
    with Client() as client, client.events(queue="watched") as events:
        task = client.enqueue("watched", b"x")
        assert next(events).uuid == task.uuid


def test_doctor_gets_an_answer_from_every_node(url_file):
    ended = raftq_inside("doctor", "--json", RAFTQ_ADDRESSES=url_file)
    assert "no_answer" not in {each["code"] for each in json.loads(ended.out)["findings"]}


@pytest.mark.parametrize("command", ["cluster status --group 1", "group list", "top --once"])
def test_a_command_reaches_both_groups(url_file, command):
    ended = raftq_inside(*command.split(), RAFTQ_ADDRESSES=url_file)
    assert ended.code == 0, ended
    assert "cannot reach" not in ended.out + ended.err


def test_a_backup_saves_both_groups_with_their_histories(url_file, tmp_path):
    ended = raftq_inside("backup", "saved", "--history", "--timeout=1m", RAFTQ_ADDRESSES=url_file)
    assert ended.code == 0, ended
    assert (tmp_path / "saved.history").exists() and (tmp_path / "saved.group1.history").exists()


def test_the_readiness_check_uses_the_ca_of_the_url(url_file, clusters):
    ended = raftq("node", "ready", "--http", clusters[0].nodes[0].http, RAFTQ_ADDRESSES=url_file)
    assert ended.code == 0, ended


def test_tls_verifies_the_advertised_name_and_the_error_names_both_addresses(clusters):
    home, _ = clusters
    url = f"raftq://other:7601?address_map=other:7601={home.addresses}"
    with (
        Client(url, token=home.token, tls_ca=home.ca, timeout=60, connect_timeout=1) as client,
        pytest.raises(NoLeader, match=f"other:7601.*mapped to {home.addresses}"),
    ):
        client.queues()
