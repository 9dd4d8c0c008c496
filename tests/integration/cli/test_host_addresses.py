"""`raftq host move`, shrinking and restored credentials, with real nodes."""

import json
import os
import shutil

import pytest
from tests.support.real_nodes.host_directories import Hosts, access, contents, edit

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="`raftq host` needs root"),
    pytest.mark.timeout(600),
]


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path) as hosts:
        yield hosts


def peers(hosts, node):
    nodes = json.loads(hosts.admin(node, "cluster", "status").stdout)["nodes"]
    return [node["peer_address"].removesuffix(":7621") for node in nodes]


def test_a_single_host_moves_before_and_after_its_first_start(hosts):
    assert hosts.host("n1", "move", "10.0.0.5", timeout="1s").returncode == 4
    hosts.start("n1")
    task = hosts.enqueue("n1")
    hosts.change("n1", "move", "10.0.1.1")
    assert hosts.processes["n1"].poll() is None, "the node needed a supervisor"
    assert hosts.wait_until_well("n1") <= {"founded"}
    assert peers(hosts, "n1") == ["10.0.1.1"] and hosts.has_task("n1", task)


def test_one_of_three_hosts_moves_with_one_command(hosts):
    hosts.start_three()
    task, before = hosts.enqueue("n1"), contents(hosts.path("n1"))
    for arguments, reason in [
        (["10.9.9.9"], "--force"),
        (["10.0.0.2"], "same address"),
        (["10.0.1.1", "--other=n9=10.0.1.9"], "n9 is not a member"),
        (["10.0.1.1", "--other=10.0.1.2"], "n2=10.0.1.2"),
    ]:
        assert reason in hosts.host("n1", "move", *arguments).stderr
    assert contents(hosts.path("n1")) == before

    for node in ("n1", "n3"):  # n3 still has the old address of n1 in its files.
        hosts.change(node, "move", f"10.0.1.{node[1]}")
        assert "outdated_address" in hosts.wait_until_well("n2")
    restart = hosts.path("n3", "node/node.toml.restart").stat().st_mtime_ns
    hosts.change("n3", "move", "10.0.1.3")
    assert hosts.path("n3", "node/node.toml.restart").stat().st_mtime_ns == restart
    assert peers(hosts, "n2") == ["10.0.1.1", "10.0.0.2", "10.0.1.3"]

    hosts.kill("n2")
    assert hosts.has_task("n3", task)
    hosts.start("n2")  # Its settings list only old addresses of the others.
    hosts.wait_until_well("n2")
    hosts.change("n2", "add")
    assert "outdated_address" not in hosts.wait_until_well("n2")


def test_all_hosts_move_while_they_are_down(hosts):
    hosts.start_three()
    task = hosts.enqueue("n1")
    new = {f"n{number}": f"10.0.1.{number}" for number in (1, 2, 3)}
    for node in new:
        hosts.kill(node)
    for node, address in new.items():
        others = [f"--other={other}={host}" for other, host in new.items() if other != node]
        assert hosts.host(node, "move", address, *others, timeout="1s").returncode == 4
        hosts.start(node)
        remaining = hosts.change(node, "move", address, *others)["remaining"]
    assert remaining == []
    assert hosts.wait_until_well("n1") <= {"founded"}
    assert hosts.has_task("n2", task)


def test_a_cluster_shrinks_and_doctor_does_not_advise_starting_a_removed_node(hosts):
    hosts.start_three()
    task = hosts.enqueue("n1")
    hosts.kill("n3")
    down = hosts.admin("n1", "doctor")
    assert down.returncode == 1 and "start that node" in down.stdout

    for node in ("n3", "n2"):
        assert hosts.admin("n1", "cluster", "remove", node).returncode == 0
    assert hosts.processes["n2"].wait(60) == 6
    removed = hosts.admin("n1", "doctor")
    assert removed.returncode == 0 and "start" not in removed.stdout
    assert "10.0.0.2:7601" in removed.stdout and "10.0.0.3:7601" in removed.stdout

    hosts.change("n1", "add")
    hosts.kill("n1")
    hosts.start("n1")
    assert hosts.wait_until_well("n1") <= {"founded"}
    assert hosts.has_task("n1", task)


def test_saved_credentials_of_any_host_start_a_new_cluster_once_all_are_lost(hosts, tmp_path):
    hosts.start_three()
    shutil.copytree(hosts.path("n1", "app"), tmp_path / "client")
    edit(hosts.path("n3"), "\nhttp", "\nhistory_days = 30\nhttp")
    modes = access(hosts.path("n3"))
    os.rename(hosts.path("n1").parent, tmp_path / "lost")
    shutil.copytree(hosts.path("n3"), hosts.path("n1"), symlinks=True)  # This loses the owners.
    edit(hosts.path("n1"), str(hosts.path("n3")), str(hosts.path("n1")))

    def restore(*options):
        command = ["host", "init", "10.0.0.2", "--compose", f"--directory={hosts.path('n1')}"]
        return hosts.raftq(*command, *options, timeout=None)

    assert "--keep-credentials" in restore().stderr
    hosts.kill("n1")
    hosts.kill("n2")
    before = contents(hosts.path("n1"))
    assert "second cluster" in restore("--keep-credentials").stderr
    assert contents(hosts.path("n1")) == before

    hosts.kill("n3")
    for _ in range(2):
        assert restore("--keep-credentials").returncode == 0
    assert [path.name for path in hosts.path("n1").glob("*.toml")] == ["n1.toml"]
    assert access(hosts.path("n1")) == modes
    assert "history_days = 30" in hosts.path("n1", "n1.toml").read_text()
    hosts.start("n1")
    hosts.wait_until_well("n1")
    as_client = f"--address={tmp_path}/client/cluster.url"
    assert hosts.raftq("enqueue", "orders", "1", as_client).returncode == 0
