"""The command line works against a node of a release that keeps no history."""

from tests.support.compatibility.released import SECOND_COMMIT, UpgradableNode, unpack
from tests.support.real_nodes.history import payload
from tests.support.real_nodes.shells import Shell

from raftq.client import Client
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
        for command in ("search", "stats", "errors"):
            error = shell.refused(command, code=1)
            assert "upgrade" in error and len(error) < 200
        shell.refused("backup", str(tmp_path / "b"), "--history", code=1)
        assert "upgrade" in shell.refused("task", "signal", str(task.uuid), "go", code=1)
        assert shell.words("task", "retry", str(task.uuid)) == "ready\n"
        client.fail(client.lease("mail", worker="w1")[0].token, "OSError: no", is_final=True)
        assert shell.json("task", "retry", str(task.uuid), "--dry-run")["tasks"] == 1
        assert shell.json("queue", "discard", "mail", "--yes")["tasks"] == 1
