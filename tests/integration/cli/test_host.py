"""`raftq host` with real nodes in one network namespace. `make test-hosts` has whole hosts."""

import json
import os
import pwd
import socket
import subprocess
import tomllib
from functools import partial

import pytest
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.host_directories import Namespace, access, contents, edit, init
from tests.support.real_nodes.nodes import wait_until

from raftq.cli.hosts.directory import HostDirectory
from raftq.client.transport.urls import parse_url

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="`raftq host` needs root")
MEMBERS = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "fd00::3"}


@pytest.fixture(autouse=True)
def without_dns(monkeypatch):
    numeric = partial(socket.getaddrinfo, flags=socket.AI_NUMERICHOST)
    monkeypatch.setattr(socket, "getaddrinfo", numeric)


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "n1/raftq/node").mkdir(parents=True)  # Docker creates what it mounts.
    assert init(tmp_path / "n1/raftq").code == 0
    return tmp_path / "n1/raftq"


def test_the_archives_turn_one_node_into_three(directory, tmp_path):
    edit(directory, "0.0.0.0", "10.0.0.1")
    (directory / "worker-shop.env").write_text("APP=shop:app")
    as_admin, as_app = (f"--address={directory}/{name}/cluster.url" for name in ("admin", "app"))
    with Namespace() as network:
        first = network.start_node(directory, "n1")
        task = json.loads(network.raftq("enqueue", "orders", "1", as_app).stdout)

        def add(*hosts, on=directory):
            return network.raftq("host", "add", *hosts, f"--directory={on}")

        def members():
            return json.loads(network.raftq("cluster", "status", as_admin).stdout)["nodes"]

        before = contents(directory)
        for hosts, reason in [
            (["10.0.0.1", "10.0.0.2", "10.0.0.2"], "three"),
            (["10.0.0.2", "10.0.0.3:7601"], "cannot resolve"),
            ([f"10.0.0.{number}" for number in range(2, 9)], "at most 7"),
        ]:
            assert reason in add(*hosts).stderr
        assert (contents(directory), len(members())) == (before, 1)

        commands = json.loads(add("10.0.0.2", "10.0.0.3").stdout)["commands"]
        assert json.loads(add("10.0.0.3", "10.0.0.1", "10.0.0.2").stdout)["commands"] == commands
        assert {"raftqd@n3", "raftq-worker@shop"} < set(commands["10.0.0.3"][-1].split())

        def extract(host, node):
            command = commands[host][1].replace(str(directory.parent), str(tmp_path / node))
            subprocess.check_call(command, shell=True, env={**os.environ, "HOME": str(directory)})

        before = contents(directory)
        extract("10.0.0.2", "n1")
        assert contents(directory) == before, "an archive replaced a host's configuration"
        for node, host in (("n2", "10.0.0.2"), ("n3", "10.0.0.3")):
            (tmp_path / node).mkdir()
            extract(host, node)
            copy = tmp_path / node / "raftq"
            assert not list(copy.glob("*.tar"))
            assert access(copy) == access(directory)
            edit(copy, str(directory), str(copy))
            network.start_node(copy, node)
        wait_until(lambda: all(node["is_voter"] for node in members()), "three voters", 60, 1)
        assert network.raftq("enqueue", "orders", "2", as_app).returncode == 0
        assert network.raftq("cluster", "remove", "n1", as_app).returncode != 0

        first.kill()
        assert network.raftq("task", "show", task["id"], as_app).returncode == 0
        assert network.raftq("cluster", "remove", "n1", as_admin).returncode == 0
        assert "not a member" in add("10.0.0.4").stderr

        second, third = tmp_path / "n2/raftq", tmp_path / "n3/raftq"
        assert add(on=third).returncode == 0
        assert parse_url(f"{third}/app/cluster.url").hosts == ("10.0.0.2:7601", "10.0.0.3:7601")
        assert "raftqd@n4" in add("10.0.0.4", on=second).stdout
        assert network.raftq("cluster", "remove", "n4", as_admin).returncode == 0
        assert "raftqd@n5" in add("10.0.0.4", on=second).stdout


def test_each_program_can_read_only_its_own_secrets(directory):
    assert access(directory) == {
        ".": (0, 0o750),
        "ca.key": (0, 0o600),
        "dashboard.token": (0, 0o600),
        "node": (10001, 0o700),
        "node/node.key": (10001, 0o600),
        "admin": (10001, 0o700),
        "app": (0, 0o755),
        "app/cluster.url": (0, 0o644),
    }


@pytest.mark.parametrize("name", ["node/node.toml", "n2.toml", "ca.key"])
def test_init_never_replaces_a_configuration(tmp_path, name):
    (tmp_path / "node").mkdir()
    (tmp_path / name).write_text("mine")
    assert init(tmp_path).code == 1
    assert contents(tmp_path) == {tmp_path / name: b"mine"}


@pytest.mark.parametrize(
    "host", ["localhost", "127.0.1.1", "0.0.0.0", "[::1]", "a.tset", "a..b", "a:7601", "", 'a"']
)
def test_init_rejects_a_host_that_others_cannot_reach(tmp_path, host):
    assert init(tmp_path, host).code == 2
    assert not contents(tmp_path)


def test_init_for_systemd_names_the_script_that_creates_the_user(tmp_path, monkeypatch):
    monkeypatch.setattr(pwd, "getpwnam", {}.__getitem__)
    assert "install.sh" in raftq_inside("host", "init", "10.0.0.1", f"--directory={tmp_path}").err


def test_add_refers_other_setups_to_the_manual(tmp_path):
    assert "members.md" in raftq_inside("host", "add", "10.0.0.2", f"--directory={tmp_path}").err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_growing_keeps_the_settings_and_comments_of_the_user(directory, encoding):
    edit(directory, "\nhttp", "\r\nhistory_days = 30  # For audits.\r\nhttp", encoding)
    files = HostDirectory(directory).member_files("n3", MEMBERS)
    settings = tomllib.loads(files["node/node.toml"].decode())
    assert (settings["node_id"], settings["join"], settings["history_days"]) == ("n3", "true", 30)
    assert b"# For audits." in files["node/node.toml"]
    url = parse_url(files["app/compose.url"].decode())
    assert url.addresses() == [(host, 7601) for host in MEMBERS.values()]
    assert url.address_map[("fd00::3", 7601)] == ("raftqd", 7601)


def test_growing_keeps_the_token_and_options_of_each_url_file(directory):
    (directory / "app/compose.url").write_text("raftq://:new%40@q1/shop?tls_ca=ca.crt&timeout=2m")
    files = HostDirectory(directory).member_files("n1", MEMBERS)
    url = parse_url(files["app/compose.url"].decode())
    assert (url.token, url.prefix, url.options["timeout"]) == ("new@", "shop", "2m")
    assert url.tls_ca == "ca.crt"


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ("0.0.0.0:7601", "0.0.0.0:8601", "native is"),
        ("\nhttp", '\nadvertise_http = "proxy:7611"\nhttp', "advertise_http is"),
        ("node_id", "Node-Id", "one line"),
    ],
)
def test_settings_that_cannot_be_adapted_are_rejected(directory, old, new, reason):
    edit(directory, old, new)
    with pytest.raises(ValueError, match=reason):
        HostDirectory(directory).archive("n2", MEMBERS)
