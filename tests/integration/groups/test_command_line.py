"""The command line adds, shows, checks, backs up and removes groups."""

import json
import signal
from contextlib import ExitStack

import pytest
from tests.support.ports import free_base_port
from tests.support.real_nodes.clusters import start_raftq, wait_until
from tests.support.real_nodes.installations import clusters, installation, one_per_group
from tests.support.real_nodes.shells import Shell

from raftq import Client
from raftq.local_cluster import LocalCluster

SOON = ("--timeout", "2s")
TOP = ("top", "--once", "--interval", "200ms")


def fill(home):
    """Enqueue tasks until both groups have some. Return each group's count and one of its ids."""
    with Client(home.addresses) as client:
        made = one_per_group(lambda: client.enqueue_spread("q", [b"x"])[0], {0, 1})
        counts = [client.group(number).queue("q").counts["ready"] for number in (0, 1)]
    return counts, [made[number].id for number in (0, 1)]


def codes(shell):
    """Return the problems that `doctor` finds, except that the tasks here have no worker."""
    ended = shell("doctor", "--json")
    found = {each["code"] for each in json.loads(ended.out)["findings"] if not each["is_note"]}
    assert (ended.code, ended.err) == (1 if found else 0, "")
    return found - {"no_worker"}


@pytest.fixture
def groups(tmp_path):
    with installation(tmp_path, 2, "q") as started:
        yield started


def test_a_group_is_added_drained_and_retired(tmp_path):
    with clusters(tmp_path, 2) as (home, extra):
        shell = Shell(home)
        with Client(home.addresses) as client:
            client.spread_queue("q")
        added = shell.json("group", "add", extra.addresses)
        assert (added["group"], added["state"]) == (1, "open")
        assert json.loads(shell.words("group", "add", extra.addresses, "--json")) == added
        counts, _ = fill(home)
        shell.refused("group", "prefer", "1", "n9", code=3)
        shell.refused("group", "prefer", "1", code=2)
        assert shell.json("group", "prefer", "1", "n1")["is_changed"]
        listed = shell.json("group", "list")["groups"]
        assert [(x["leader"], x["preferred_leader"], x["unfinished"]) for x in listed] == [
            ("n1", None, counts[0]),
            ("n1", "n1", counts[1]),
        ]
        assert shell.json("group", "prefer", "1", "--none")["is_changed"]
        assert "raftq group drain 1" in shell.refused("group", "retire", "1", code=6)
        assert "raftq group retire 1" in shell.words("group", "drain", "1")
        shell.refused("group", "retire", "1", code=6)
        shell.words("queue", "purge", "q", "--yes")
        assert shell.json("group", "retire", "1")["state"] == "retired"
        extra.kill_all()
        assert "retired" in shell.words("group", "list")
        assert codes(shell) == set()
        assert "groups" not in shell.json("backup", str(tmp_path / "b"))


def test_the_group_option_addresses_one_group(groups):
    shell, direct = Shell(groups[0]), Shell(groups[1])
    cluster_id = direct.json("cluster", "status")["cluster_id"]
    assert shell.json("cluster", "status", "--group", "1")["cluster_id"] == cluster_id
    assert shell.json("cluster", "status", "--group", "0")["cluster_id"] != cluster_id
    shell.words("quota", "set", "--max-tasks", "7", "--group", "1")
    assert direct.json("quota", "show", "--group", "1")["tasks_max"] == 7
    assert shell.json("quota", "show")["tasks_max"] is None
    shell.refused("cluster", "status", "--group", "2", code=2)
    assert shell.json("cluster", "--group", "1", "status")["cluster_id"] == cluster_id
    direct.refused("quota", "show", "--group", "0", code=2)


def test_top_and_doctor_cover_every_group(groups):
    shell = Shell(groups[0])
    assert "2 nodes in 2 groups" in shell.words("doctor")
    counts, _ = fill(groups[0])
    top = shell.json(*TOP)
    assert top["is_complete"] and top["queues"][0]["counts"]["ready"] == sum(counts)
    assert [each["depth"] for each in top["groups"]] == counts

    with Client(groups[0].addresses) as client:
        client.set_queue("q", max_attempts=1)
        (lease,) = client.group(1).lease("q", worker="w")
        client.group(1).fail(lease.token, "no luck")
    found = shell.json("doctor", code=1)["findings"]
    assert [x["text"][:8] for x in found if x["code"] == "dead_tasks"] == ["group 1:"]


def test_a_silent_group_is_reported_and_never_counted_as_zero(groups):
    shell = Shell(groups[0])
    groups[1].kill_all()
    home, silent = shell.json("group", "list", *SOON, code=4)["groups"]
    assert home["unfinished"] == 0 and silent["unfinished"] is None and silent["error"]
    assert "no answer from group 1" in shell.words(*TOP)
    found = shell.json("doctor", *SOON, code=4)["findings"]
    assert "group_unavailable" in [each["code"] for each in found]
    assert "--group N" in shell.refused("queue", "list", *SOON, code=4)

    shell.words("group", "drain", "1")
    assert "--yes" in shell.refused("group", "retire", "1", "--force", code=2)
    assert shell.json("group", "retire", "1", "--force", "--yes")["state"] == "retired"


def test_each_group_is_backed_up_and_can_be_restored_alone(groups, tmp_path):
    home, extra = groups
    shell, file = Shell(home), tmp_path / "b"
    counts, ids = fill(home)
    (saved,) = shell.json("backup", str(file), "--history")["groups"]
    assert (saved["file"], saved["history_file"]) == (f"{file}.group1", f"{file}.group1.history")
    one_node = ("backup", str(tmp_path / "c"), "--overwrite", "--http", home.nodes[0].http)
    assert shell(*one_node).code == 1
    assert shell(*one_node, "--group", "0").code == 0
    (tmp_path / "d.group1").touch()
    ended = shell("backup", str(tmp_path / "d"))
    assert ended.code == 2 and "group 1 was NOT saved" in ended.err
    shell.words("queue", "pause", "q")  # The backups lack this change.

    def restored(old, backup):
        old.kill_all()
        new = LocalCluster(tmp_path / f"new-{backup}", 1)
        (node,) = new.nodes
        target = ("--cluster", f"n1={node.peer}", "--node", f"n1={node.directory}")
        assert shell("restore", str(tmp_path / backup), *target).code == 0
        stack.callback(new.kill_all)
        new.start()
        return new

    with ExitStack() as stack:
        extra = restored(extra, "b.group1")
        assert "--force" in shell.refused("group", "add", extra.addresses, code=6)
        assert shell.json("group", "add", extra.addresses, "--force")["group"] == 1
        assert Shell(extra).json("queue", "show", "q")["settings"]["paused"]

        home = restored(home, "b")
        shell = Shell(home)
        shell.words("group", "add", extra.addresses, "--force")
        assert codes(shell) == set()
        assert [x["unfinished"] for x in shell.json("group", "list")["groups"]] == counts
        with Client(home.addresses) as client:
            assert [client.task(each).state for each in ids] == ["ready", "ready"]
            (lease,) = client.group(1).lease("q", worker="w")  # It is no longer paused.
            client.ack(lease.token)
        fill(home)  # Both groups take new tasks.


def test_a_restore_drill_does_not_reach_the_real_extra_groups(groups, tmp_path, capfd):
    home, _ = groups
    counts, _ = fill(home)
    shell, file = Shell(home), str(tmp_path / "b")
    saved = shell.json("backup", file, "--group", "0")
    drill = LocalCluster(tmp_path / "drill", 1)
    (node,) = drill.nodes
    target = ("--cluster", f"n1={node.peer}", "--node", f"n1={node.directory}")
    assert shell("restore", file, *target, "--no-groups", "--json").code == 0
    restored = json.loads(capfd.readouterr().out)
    # A member that was restored without the option has other data, and so must have another hash.
    assert restored["state_hash"] != saved["state_hash"]
    assert (
        restored["state_hash"] in shell("inspect", str(node.directory)).out + capfd.readouterr().out
    )
    with ExitStack() as stack:
        stack.callback(drill.kill_all)
        drill.start()
        assert stack.enter_context(Client(drill.addresses)).purge("q") == counts[0]
    assert [x["unfinished"] for x in shell.json("group", "list")["groups"]] == counts


def test_doctor_finds_settings_that_differ_and_group_add_repairs_them(groups):
    home, extra = groups
    shell = Shell(home)
    extra.kill_all()
    assert shell("queue", "pause", "q", *SOON).code == 124
    assert shell.json("queue", "show", "q", "--group", "0")["settings"]["paused"]
    extra.start()
    assert codes(shell) == {"group_settings"}
    shell.words("group", "add", extra.addresses)
    assert codes(shell) == set()


def test_dev_starts_groups_and_finds_them_again_in_its_directory(tmp_path):
    base = free_base_port(groups=2)
    words = ("dev", "--json", "--nodes=1", f"--base-port={base}", f"--data-dir={tmp_path}")
    for more in (["--groups=2"], []):
        process = start_raftq(*words, *more)
        try:
            printed = json.loads(process.stdout.readline())
            assert printed["groups"][1]["addresses"] == f"127.0.0.1:{base + 101}"
            with Client(printed["addresses"]) as client:
                assert [each.state for each in client.groups().groups] == ["open"]
                assert client.group(1).queues() == []
        finally:
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=60)
        assert process.returncode == 0


def test_a_real_leader_hands_over_to_the_preferred_member(tmp_path):
    program = (
        "from raftq.server import preferred_leader; preferred_leader.HEALTHY_SECONDS = 1; "
        "import runpy; runpy.run_module('raftq.node.main', run_name='__main__')"
    )
    with LocalCluster(tmp_path, program=("-c", program)) as cluster:
        leader = cluster.wait_leader()
        wanted = next(each for each in cluster.nodes if each is not leader)
        wait_until(lambda: Shell(cluster)("group", "prefer", "0", wanted.id).code == 0)
        wait_until(lambda: cluster.leader() is wanted)
