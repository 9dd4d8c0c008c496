"""A backup can include the history, which a restored cluster then has without a gap."""

import json
import shutil

import pytest
from tests.support.real_nodes.clusters import raftq, raftq_inside
from tests.support.real_nodes.history import finish, found, node_search, payload, traced
from tests.support.real_nodes.nodes import call, wait_until
from tests.support.real_nodes.old_and_new import back_up, content, members_option, parsed

from raftq.client import Client
from raftq.local_cluster import LocalCluster

SMALL_MEMORY = """
from raftq.protocol import limits
limits.RESULT_BYTES_KEPT_MAX = 1_000
limits.RESULT_VALUE_BYTES_IN_MEMORY = limits.RESULT_VALUE_MS_IN_MEMORY = 0
from raftq.node.main import main
main()
"""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("old")) as cluster:
        with Client(cluster.addresses) as client:
            client.enqueue("mail", payload("flaky"))
            client.fail(client.lease("mail", worker="w")[0].token, traced("OSError", "no"), delay=0)
            client.ack(client.lease("mail", worker="w", wait=10)[0].token)
            finish(client, "mail", [payload("mail", n) for n in range(300)], b"r" * 3_000)
        yield cluster


@pytest.fixture(scope="module")
def file(old, tmp_path_factory):
    file = tmp_path_factory.mktemp("backup") / "a.backup"
    assert back_up(file, old, "--history")["history_tasks"] == 301
    return file


def restore(file, cluster, *options):
    node = f"--node=n1={cluster.nodes[0].directory}"
    return raftq("restore", str(file), *members_option(cluster), node, "--json", *options)


def test_a_restored_history_is_complete_and_continues(file, tmp_path):
    new = LocalCluster(tmp_path, size=1)
    assert parsed(restore(file, new))["history_gaps"] == 0
    with new, Client(new.addresses) as client:
        finish(client, "mail", [payload("mail", "later")])
        ids, coverage = node_search(new.nodes[0])
        assert (len(ids), coverage["notice"]) == (302, "")
        assert [each.call for each in found(client, "299")] == ["mail(299)"]
        (flaky,) = found(client, name="flaky")
        assert [each.end for each in client.record(flaky.id).attempts] == ["failed", "done"]
        assert client.errors().groups[0].count == 1


def test_results_that_have_left_memory_are_readable_after_a_restore(tmp_path):
    file = tmp_path / "b"
    old = LocalCluster(tmp_path / "old", size=1, program=("-c", SMALL_MEMORY))
    with old, Client(old.addresses) as client:
        client.set_result("celery", b"kept", ttl="1d")
        first, *_ = finish(client, "mail", [b"x"] * 3, bytes(1_001))

        def is_only_in_history():
            client.enqueue("other", b"x")  # The next entry evicts.
            back_up(file, old, "--history", "--overwrite")
            machine = content(file)[1]
            return machine.values.released_index and machine.record_of(first) is None

        wait_until(is_only_in_history, "the results to leave memory", 60, pause_seconds=0.5)
    new = LocalCluster(tmp_path / "new", size=1)
    parsed(restore(file, new))
    with new, Client(new.addresses) as client:
        assert client.result(first).result == bytes(1_001)
        assert client.values(["celery"]) == {"celery": b"kept"}


def test_missing_records_are_reported_even_after_another_backup_and_restore(file, tmp_path):
    second, third = (LocalCluster(tmp_path / name, size=1) for name in ("second", "third"))
    parsed(restore(file, second, "--no-history"))
    with second:
        gaps = node_search(second.nodes[0])[1]["gaps"]
        assert [each["from_ms"] for each in gaps] == [0]
        assert back_up(tmp_path / "b", second, "--history")["history_gaps"] == 1
    parsed(restore(tmp_path / "b", third))
    with third:
        assert node_search(third.nodes[0])[1]["gaps"] == gaps


def test_a_copy_of_the_history_is_one_entry_of_the_audit_log(old, file):
    for node in old.nodes:
        changes = call(node, "GET", f"/v1/cluster/members/{node.id}/changes").json["changes"]
        assert [each["operation"] for each in changes].count("history") == 1


def test_a_damaged_history_fails_verification_and_nothing_is_restored(file, tmp_path):
    assert parsed(raftq("backup", "verify", str(file), "--json"))["history_tasks"] == 301
    copy = shutil.copy(file, tmp_path / "b")
    (tmp_path / "b.history").write_bytes(file.with_name("a.backup.history").read_bytes()[:-1])
    assert raftq("backup", "verify", str(copy)).code == 1
    new = LocalCluster(tmp_path / "new", size=1)
    ended = restore(copy, new)
    assert ended.code == 1 and "--no-history" in ended.err
    assert not new.nodes[0].directory.exists()


def test_a_backup_that_replaces_another_removes_its_history(old, tmp_path):
    back_up(tmp_path / "b", old, "--history")
    assert (tmp_path / "b.history").stat().st_mode & 0o777 == 0o600
    back_up(tmp_path / "b", old, "--overwrite")
    assert [each.name for each in tmp_path.iterdir()] == ["b"]


@pytest.fixture(scope="module")
def without_history(tmp_path_factory):
    settings = {"history-days": "0"}
    with LocalCluster(tmp_path_factory.mktemp("off"), size=1, settings=settings) as cluster:
        yield cluster


def take(file, cluster, *options):
    return raftq_inside("backup", str(file), "--history", "-a", cluster.addresses, *options)


def names(directory):
    return sorted(path.name for path in directory.iterdir())


def test_a_backup_without_its_history_is_kept_as_incomplete_and_restored(without_history, tmp_path):
    with Client(without_history.addresses) as client:
        task = client.enqueue("orders", b"important")
    for _ in range(2):
        ended = take(tmp_path / "b", without_history, "--json")
        assert ended.code == 1 and "switched off" in ended.err
    assert json.loads(ended.out)["is_incomplete"] and names(tmp_path) == ["b.incomplete"]
    assert "not included" in raftq("backup", "verify", str(tmp_path / "b.incomplete")).out
    new = LocalCluster(tmp_path / "new", size=1)
    parsed(restore(tmp_path / "b.incomplete", new))
    with new, Client(new.addresses) as client:
        assert client.task(task.id).state == "ready"


def test_an_incomplete_backup_replaces_no_complete_one_and_none_of_another_cluster(
    file, without_history, tmp_path
):
    shutil.copy(f"{file}.history", tmp_path / "b.history")
    for name in ("b", "b.incomplete"):
        shutil.copy(file, tmp_path / name)
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    for _ in range(2):
        assert take(tmp_path / "b", without_history, "--overwrite").code == 1
    assert {path: path.read_bytes() for path in before} == before
    assert len(names(tmp_path)) == len(before) + 1


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        (("0", "7"), ["b.incomplete", "b.incomplete.group1", "b.incomplete.group1.history"]),
        (("7", "0"), ["b", "b.group1.incomplete", "b.history"]),
    ],
)
def test_every_group_is_kept_if_one_has_no_history(tmp_path, days, expected):
    home, extra = (LocalCluster(tmp_path / x, 1, settings={"history-days": x}) for x in days)
    (files := tmp_path / "files").mkdir()
    with home, extra, Client(home.addresses) as client:
        client.add_group(extra.addresses)
        assert take(files / "b", home).code == 1
        assert take(tmp_path / "rotated", home, "--keep=1").code == 1
    assert names(files) == expected
    assert {"raftq.backup", "raftq.backup.group1"} < set(names(tmp_path / "rotated/incomplete"))
