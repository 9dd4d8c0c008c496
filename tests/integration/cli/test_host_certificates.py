"""`raftq host renew` and `replace-ca` with real nodes. `make test-hosts` runs them under load."""

import os
import shutil
import stat
from datetime import UTC, datetime, timedelta

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.host_directories import Hosts, access, contents

from raftq.cli.hosts.certificates import CA_DAYS, certificates_in, new_ca, new_node
from raftq.cli.hosts.directory import CA_FILES, write_files

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="`raftq host` needs root"),
    pytest.mark.timeout(600),
]
NOW = datetime.now(UTC)


@pytest.fixture
def hosts(tmp_path):
    with Hosts(tmp_path) as hosts:
        yield hosts


def cas(hosts, node, name="app/ca.crt"):
    return set(certificates_in(hosts.path(node, name).read_bytes()))


def install(hosts, ca, days):
    """Give n1 this CA, and a certificate that was issued 20 days ago."""
    node = new_node(ca, "n1", ["10.0.0.1"], days, NOW - timedelta(days=20))
    files = {"ca.key": ca.key, "node/node.crt": node.certificate, "node/node.key": node.key}
    write_files(hosts.path("n1"), dict.fromkeys(CA_FILES, ca.certificate) | files)


def test_each_phase_waits_for_the_previous_one_on_every_node(hosts, tmp_path):
    def assert_rejected(node, *arguments, naming):
        before = contents(hosts.path(node))
        done = hosts.host(node, "replace-ca", *arguments)
        assert done.returncode != 0 and naming in done.stderr, done.stderr
        assert contents(hosts.path(node)) == before

    hosts.start_three()
    task, modes = hosts.enqueue("n1"), access(hosts.path("n1"))
    shutil.copytree(hosts.path("n1", "admin"), tmp_path / "forgotten")
    proxy_ca = new_ca(NOW).certificate
    with hosts.path("n3", "app/ca.crt").open("ab") as file:
        file.write(proxy_ca)
    assert_rejected("n1", "switch", "--yes", naming="replace-ca trust")

    assert hosts.change("n1", "replace-ca", "trust")["remaining"] == ["n2", "n3"]
    assert_rejected("n2", "trust", naming="n1")  # It would create a second new CA.
    hosts.copy("new-ca.pem", "n1", "n2", "n3")
    hosts.change("n2", "replace-ca", "trust")
    assert stat.S_IMODE(hosts.path("n2", "new-ca.pem").stat().st_mode) == 0o600
    assert_rejected("n1", "switch", "--yes", naming="n3")
    assert_rejected("n1", "switch", "--yes", "--force", naming="n3")
    assert hosts.change("n3", "replace-ca", "trust")["remaining"] == []

    hosts.path("n2", "new-ca.pem").unlink()
    assert_rejected("n2", "retire", naming="copy it from another host")
    hosts.copy("new-ca.pem", "n1", "n2")
    assert_rejected("n1", "switch", naming="--yes")
    hosts.change("n1", "replace-ca", "switch", "--yes")
    hosts.change("n1", "replace-ca", "trust")  # A repeated phase undoes nothing.
    hosts.change("n1", "renew")
    assert hosts.change("n2", "replace-ca", "switch", "--yes")["remaining"] == ["n3"]
    assert_rejected("n1", "retire", naming="n3")

    hosts.kill("n3")
    assert_rejected("n1", "retire", naming="n3")
    assert hosts.admin("n1", "cluster", "remove", "n3").returncode == 0
    hosts.add("n2", "n4")  # It is in the phase of the host that added it.
    hosts.wait_until_well("n4")
    hosts.path("n4", "new-ca.pem").unlink()  # After `switch`, the host has the new key anyway.
    for node in ("n1", "n2", "n4"):
        assert ("cas_differ" in hosts.wait_until_well("n4")) == (node != "n1")
        hosts.change(node, "replace-ca", "retire")
        assert not hosts.path(node, "new-ca.pem").exists()
        assert access(hosts.path(node)) == modes

    (new,) = cas(hosts, "n1")
    assert all(cas(hosts, node, name) == {new} for node in ("n2", "n4") for name in CA_FILES)
    assert cas(hosts, "n3") > set(certificates_in(proxy_ca))
    assert "cas_differ" not in hosts.wait_until_well("n4")
    reported = hosts.certificates("n4")
    assert (reported.trusted, reported.formerly_trusted) == ([new], [])
    assert hosts.has_task("n1", task)
    assert hosts.raftq("doctor", f"--address={tmp_path}/forgotten/cluster.url").returncode == 4
    assert hosts.host("n1", "replace-ca", "retire").returncode == 0


def test_two_new_cas_from_simultaneous_starts_never_cut_a_node_off(hosts):
    hosts.start_three()
    proxy_ca = new_ca(NOW).certificate
    with hosts.path("n2", "app/ca.crt").open("ab") as file:
        file.write(proxy_ca)
    hosts.change("n1", "replace-ca", "trust")
    rival = new_ca(NOW)
    hosts.path("n2", "new-ca.pem").write_bytes(rival.certificate + rival.key)
    hosts.change("n2", "replace-ca", "trust")
    hosts.copy("new-ca.pem", "n1", "n3")
    hosts.change("n3", "replace-ca", "trust")
    assert "n2" in hosts.host("n1", "replace-ca", "switch", "--yes").stderr

    hosts.copy("new-ca.pem", "n1", "n2")
    hosts.change("n2", "replace-ca", "trust")
    for phase in ("switch", "retire"):
        for node in ("n1", "n2", "n3"):
            hosts.change(node, "replace-ca", phase, "--yes")
    assert cas(hosts, "n2") == cas(hosts, "n1") | set(certificates_in(proxy_ca))
    hosts.wait_until_well("n2")


def test_an_expired_ca_is_replaced_by_force(hosts):
    install(hosts, new_ca(NOW - timedelta(days=CA_DAYS + 10)), days=30)
    assert "replace-ca" in hosts.host("n1", "renew").stderr
    assert "--force" in hosts.host("n1", "replace-ca", "trust").stderr
    for phase in ("trust", "switch", "retire"):
        hosts.change("n1", "replace-ca", phase, "--yes", "--force")
    hosts.start("n1")
    hosts.wait_until_well("n1")


def test_renewal_needs_no_running_node_and_keeps_the_names(hosts):
    install(hosts, new_ca(NOW - timedelta(days=100)), days=10)
    hosts.start("n1")
    assert hosts.processes["n1"].wait(60) == 2
    hosts.change("n1", "renew", "--name=Queue.example.org")
    hosts.start("n1")
    hosts.wait_until_well("n1")

    names = hosts.change("n1", "renew", "--name=10.0.1.9")["names"]
    assert {"10.0.0.1", "queue.example.org", "10.0.1.9"} < set(names)
    assert {hosts.certificates("n1").own} == cas(hosts, "n1", "node/node.crt")

    before = contents(hosts.path("n1"))
    assert hosts.host("n1", "renew", "--name=a:7601").returncode == 2
    assert contents(hosts.path("n1")) == before


@pytest.mark.parametrize("content", [b"", b"text", new_ca(NOW).certificate], ids=range(3))
def test_an_incomplete_copy_of_the_new_ca_changes_nothing(hosts, content):
    hosts.path("n1", "new-ca.pem").write_bytes(content)
    before = contents(hosts.path("n1"))
    error = hosts.host("n1", "replace-ca", "trust").stderr
    assert "new-ca.pem" in error and "copy that file again" in error
    assert contents(hosts.path("n1")) == before


@pytest.mark.parametrize("command", [["renew"], ["replace-ca", "trust"], ["move", "10.0.0.2"]])
def test_other_setups_are_referred_to_the_manual(tmp_path, command):
    done = raftq_inside("host", *command, "--compose", f"--directory={tmp_path}")
    assert done.code == 2 and "docs/operating/" in done.err
