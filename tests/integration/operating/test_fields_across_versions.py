"""Released clients work with nodes of a later release, whose maps have the extra field `extra`."""

import shutil
import socket
from pathlib import Path
from typing import get_args
from uuid import uuid4

import msgpack
import pytest
from tests.support.compatibility import released

from raftq.client import Client
from raftq.client.transport import credentials
from raftq.local_cluster import LocalCluster
from raftq.protocol.added_fields import Extensible
from raftq.protocol.versions import ENTRY_VERSION

ROOT = Path(__file__).parents[3]
PROGRAM = Path(released.__file__).with_name("released_programs") / "option_reader.py"
ALL_FIELDS = " fields/999"
OPTIONS = {"fair_key": "known", "extra": 1}
SCHEDULE = {"payload": b"", "every_ms": 3_600_000, "options": OPTIONS, "extra": 1}


@pytest.fixture(scope="module")
def later_release(tmp_path_factory):
    directory = tmp_path_factory.mktemp("later")
    for root in ("cluster", "storage", "client"):
        shutil.copytree(ROOT / root / "raftq", directory / root / "raftq")
    protocol = directory / "cluster/raftq/protocol"
    options, rows = [(protocol / name).read_text() for name in ("options.py", "added_fields.py")]
    for name in [kind.__name__ for kind in get_args(Extensible)]:
        end = options.index("\n\n\n", options.index(f"class {name}("))
        options = f"{options[:end]}\n    extra: int = 0{options[end:]}"
        rows += f"ADDED_FIELDS += (AddedField({name}, 'extra', {ENTRY_VERSION}, 'an extra'),)\n"
    (protocol / "options.py").write_text(options)
    (protocol / "added_fields.py").write_text(rows)
    return released.Release(directory)


def cluster_of(directory, releases):
    cluster = LocalCluster(directory, len(releases))
    cluster.nodes[:] = [released.UpgradableNode(cluster, *node) for node in enumerate(releases, 1)]
    return cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, later_release):
    with cluster_of(tmp_path_factory.mktemp("nodes"), [later_release] * 3) as cluster:
        yield cluster


def exchange(node, method, *params, suffix=ALL_FIELDS):
    """Return the error and the result of a call to exactly this node."""
    host, port = node.native.split(":")
    with socket.create_connection((host, port), 30) as connection:
        connection.sendall(msgpack.packb([0, 0, "hello", [1, f"test{suffix}"]]))
        connection.sendall(msgpack.packb([0, 1, method, [20_000, *params]]))
        with connection.makefile("rb", buffering=0) as stream:
            return next(x[2:] for x in msgpack.Unpacker(stream) if x[:2] == [1, 1])


def call(node, *request, **hello):
    error, result = exchange(node, *request, **hello)
    assert error is None
    return result


def enqueue_request(queue):
    return "enqueue", queue, [[uuid4().bytes, b"", 5, 0, 0, 0, OPTIONS]]


def store_extras(node, name):
    call(node, *enqueue_request(name))
    call(node, "set_schedule", name, {"queue": name, **SCHEDULE})
    call(node, "bind", name, "orders", 5, 0, 0, OPTIONS)
    call(node, "set_limit", name, {"concurrency": 1, "extra": 1})
    call(node, "set_quota", {"tasks_max": 1_000, "extra": 1})


def stored_schedule(node, name, **hello):
    return call(node, "schedules", name, **hello)[1][0][1]


@pytest.mark.parametrize("commit", [*released.RELEASES, "current"])
def test_an_older_client_neither_receives_nor_erases_a_new_field(cluster, commit):
    node = cluster.nodes[0]
    store_extras(node, commit)
    release = released.Release(ROOT) if commit == "current" else released.unpack(commit)
    with release.start(PROGRAM, node.native, commit) as program:
        assert program.wait(60) == 0
    assert stored_schedule(node, commit) == {"queue": commit, "paused": True, **SCHEDULE}
    limits = [row[:4] for row in call(node, "settings")[2]]
    assert [commit, {"concurrency": 2, "extra": 1}, 0, 0] in limits


def test_this_client_ignores_a_field_that_it_receives(cluster, monkeypatch):
    monkeypatch.setattr(credentials, "CLIENT_NAME_SUFFIX", ALL_FIELDS)
    store_extras(cluster.nodes[0], "ignored")
    with Client(cluster.addresses) as client:
        (task,) = client.tasks(queue="ignored")
        assert task.options.fair_key == client.result(task.id).options.fair_key == "known"


def test_followers_hide_and_keep_a_new_field_as_the_leader_does(cluster):
    for number, node in enumerate(cluster.nodes):
        name = f"through-{number}"
        store_extras(cluster.nodes[number - 1], name)
        visible = stored_schedule(node, name, suffix="")
        assert "extra" not in {*visible, *visible["options"]}
        call(node, "set_schedule", name, {**visible, "paused": True}, suffix="")
        assert stored_schedule(node, name) == {"queue": name, "paused": True, **SCHEDULE}


def test_no_new_field_is_stored_while_a_released_node_could_forward_it(tmp_path, later_release):
    releases = [later_release, later_release, released.unpack(released.FIFTH_COMMIT)]
    with cluster_of(tmp_path, releases) as cluster, Client(cluster.addresses) as client:
        if client.cluster().leader == "n3":
            client.transfer_leadership()
        errors = [exchange(node, *enqueue_request("mail"))[0] for node in cluster.nodes]
        assert [error[0] for error in errors] == ["conflict", "conflict", "invalid_request"]
        assert call(cluster.nodes[2], "tasks", {})[1] == []
