"""A restore neither runs tasks with outdated settings nor lets two groups share a number."""

import asyncio
import json
import shutil
from contextlib import ExitStack

import pytest
from tests.support.real_nodes.installations import clusters, installation
from tests.support.real_nodes.shells import Shell

from raftq import AsyncClient, Client, Conflict, InvalidRequest
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import CommitTimeout
from raftq.protocol.placement import in_group, spread_group
from raftq.worker import Worker


def put(client, queue, group=1):
    return client.enqueue(queue, b"p", id=in_group(client.new_id(), group)).id


def restore(cluster, backup):
    """Replace the data of a cluster, which keeps its addresses."""
    (node,) = cluster.nodes
    cluster.kill_all()
    shutil.rmtree(node.directory, ignore_errors=True)
    target = ("--cluster", f"n1={node.peer}", "--node", f"n1={node.directory}")
    Shell(cluster).words("restore", str(backup), *target)
    cluster.start()


def findings(home):
    found = json.loads(Shell(home)("doctor", "--json").out)["findings"]
    return {each["code"] for each in found if each["code"].startswith("group_")}


def work_until_done(home, queues, task_id):
    """Run a worker with one slot until a task is done. It prefers the earlier queues."""

    async def handle(_run):
        return b""

    async def work():
        async with AsyncClient(home.addresses) as client:
            worker = Worker(client, queues, handle, concurrency=1, spread=queues)
            working = asyncio.create_task(worker.run())
            try:
                assert (await client.result(task_id, wait=60)).state == "done"
            finally:
                worker.stop()
                await working

    asyncio.run(work())


def test_workers_give_a_restored_group_the_current_settings_before_it_grants_tasks(tmp_path):
    queues = ["paused", "resumed"]
    with installation(tmp_path, 2, *queues) as (home, extra), Client(home.addresses) as client:
        held, runs = (put(client, each) for each in queues)
        client.pause("resumed")
        Shell(home).words("backup", str(tmp_path / "b"))
        client.pause("paused")
        client.set_queue("resumed", paused=False, max_attempts=7)
        restore(extra, tmp_path / "b.group1")
        assert not client.group(1).lease(queues, worker="w")
        with pytest.raises(Conflict, match="takes no new tasks"):
            put(client, "paused")
        work_until_done(home, queues, runs)
        assert client.task(held).state == "ready"
        assert client.group(1).groups().queues == client.groups().queues


def test_a_recovered_group_keeps_draining_and_runs_no_task_of_a_deleted_queue(tmp_path):
    with (
        installation(tmp_path, 2, "q", "empty", "purged") as (home, extra),
        Client(home.addresses) as client,
    ):
        put(client, "q")
        put(client, "purged")
        extra.stop()
        shutil.copytree(extra.nodes[0].directory, survivor := tmp_path / "survivor")
        extra.start()
        client.purge("purged")
        for queue in ("empty", "purged"):
            client.delete_queue(queue)
        client.drain_group(1)
        Shell(home).words("recover", str(survivor), str(tmp_path / "b"), "--yes-lose-data")
        restore(extra, tmp_path / "b")
        assert "group_restored" in findings(home)

        assert client.add_group(extra.addresses, force=True).state == "draining"
        group = client.group(1)
        assert [each.queue for each in group.queues()] == ["purged", "q"]
        assert [x.queue for x in group.lease(["purged", "q"], worker="w", count=9)] == ["q"]
        assert findings(home) == {"group_draining", "group_queue"}
        Shell(extra).words("queue", "purge", "purged", "--yes")
        assert findings(home) == {"group_draining"}


def test_workers_respect_a_pause_that_did_not_reach_a_group(tmp_path):
    queues = ["paused", "other"]
    with installation(tmp_path, 2, *queues) as (home, extra), Client(home.addresses) as client:
        held, runs = (put(client, each) for each in queues)
        extra.kill_all()
        with pytest.raises(CommitTimeout):
            client.pause("paused", timeout=3)
        extra.start()
        work_until_done(home, queues, runs)
        assert client.task(held).state == "ready"
        assert findings(home) == {"group_settings"}


@pytest.mark.parametrize("listed", [0, 1], ids=["no group is listed", "one is listed"])
def test_a_restored_home_group_does_not_choose_a_number_that_is_in_use(tmp_path, listed):
    with (
        clusters(tmp_path, listed + 3) as (home, *earlier, later, new),
        Client(home.addresses) as running,
    ):
        running.spread_queue("q")
        for each in earlier:
            running.add_group(each.addresses)
        Shell(home).words("backup", str(tmp_path / "b"), "--group", "0")
        taken = running.add_group(later.addresses).number
        made = put(running, "q", taken)
        restore(home, tmp_path / "b")

        with pytest.raises(Conflict, match="--number"):
            running.add_group(new.addresses, force=True)
        # New workers cannot find the group, so it gets no new tasks. Its old ones stay readable.
        assert taken not in [each.number for each in running._client.directory.candidates(["q"])]
        assert running.task(made).state == "ready"

        assert running.add_group(later.addresses, force=True).number == taken
        for number, error in ((taken, Conflict), (0, InvalidRequest), (64, InvalidRequest)):
            with pytest.raises(error):
                running.add_group(new.addresses, number=number)
        add = ("group", "add", new.addresses, "--number", "9")
        assert Shell(home).json(*add)["group"] == 9
        repeated = Shell(home)(*add)
        assert repeated.code == 0 and "group 9 was already" in repeated.err
        with pytest.raises(Conflict, match="already group 9"):
            running.add_group(new.addresses, number=10)
        assert spread_group(put(running, "q", 9)) == 9


def test_clients_follow_a_replaced_group_and_its_predecessor_must_be_stopped(tmp_path):
    with (
        installation(tmp_path, 2, "q") as (home, extra),
        Client(home.addresses) as client,
        ExitStack() as stack,
    ):
        put(client, "q")
        Shell(home).words("backup", str(tmp_path / "b"))
        stack.callback((twin := LocalCluster(tmp_path / "twin", 1)).kill_all)
        restore(twin, tmp_path / "b.group1")
        with pytest.raises(Conflict, match="another cluster is running as group 1"):
            client.add_group(twin.addresses, force=True)
        extra.kill_all()
        entry = client.add_group(twin.addresses, force=True)
        extra.start()
        assert client._client.directory.known(1).endpoints.known == [
            ("127.0.0.1", int(twin.addresses.rpartition(":")[2]))
        ]
        assert client.group(1).cluster().cluster_id == entry.cluster_id


def test_events_come_from_a_restored_group_that_is_not_listed_yet(tmp_path):
    with installation(tmp_path, 2, "q") as (home, extra), Client(home.addresses) as client:
        task_id = put(client, "q")
        Shell(home).words("backup", str(tmp_path / "b"))
        restore(extra, tmp_path / "b.group1")
        with client.group(1).events(queue="q", timeout=60) as events:
            client.cancel(task_id)
            assert next(events).state == "cancelled"
