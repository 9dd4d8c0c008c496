"""The command line works against nodes of releases that lack the history, or some reads of it."""

import pytest
from tests.support.compatibility.released import (
    FOURTH_COMMIT,
    SECOND_COMMIT,
    UpgradableNode,
    unpack,
)
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.shells import Shell

from raftq.client import Client, Conflict
from raftq.local_cluster import LocalCluster


def test_old_commands_work_and_new_ones_ask_for_an_upgrade(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", size=1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, unpack(SECOND_COMMIT))]
    with cluster, Client(cluster.addresses) as client:
        shell = Shell(cluster)
        task = client.enqueue("mail", payload("send", 1))
        assert "not_checked" in [each["code"] for each in shell.json("doctor")["findings"]]
        client.fail(client.lease("mail", worker="w1")[0].token, "OSError: no", delay="1h")
        text = shell.words("status", str(task.uuid))
        assert "send(1)" in text and "w1" in text and "OSError: no" in text
        assert shell.json("task", "list", "-s", "retrying", "--count") == {"matched": 1}
        assert " send " in shell.words("task", "list")
        for command in ("search", "stats", "errors"):
            error = shell.refused(command, code=1)
            assert "upgrade" in error and len(error) < 200
        backup = shell("backup", str(tmp_path / "b"), "--history")
        assert backup.code == 1
        assert [path.name for path in tmp_path.glob("b*")] == ["b.incomplete"], backup
        assert "upgrade" in shell.refused("task", "signal", str(task.uuid), "go", code=1)
        assert shell.words("task", "retry", str(task.uuid)) == "ready\n"
        client.fail(client.lease("mail", worker="w1")[0].token, "OSError: no", is_final=True)
        assert shell.json("task", "retry", str(task.uuid), "--dry-run")["tasks"] == 1
        assert shell.json("queue", "discard", "mail", "--yes")["tasks"] == 1


def test_a_release_without_searches_by_ids_answers_other_searches_and_lists(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", size=1)
    cluster.nodes[:] = [UpgradableNode(cluster, 1, unpack(FOURTH_COMMIT))]
    with cluster, Client(cluster.addresses) as client:
        task = client.enqueue("mail", payload("send", 1), unique_key="k")
        assert [match.call for match in client.search(unique_key="k").tasks] == ["send(1)"]
        assert " send " in Shell(cluster).words("task", "list")
        with pytest.raises(Conflict, match="upgrade"):
            client.search(ids=[task.id])
