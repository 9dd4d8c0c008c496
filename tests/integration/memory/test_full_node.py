"""A node that starts with more state than it would have accepted still serves its users."""

import asyncio
import sys

import pytest
from tests.support.apps import mixed_backlog
from tests.support.real_nodes.capped_cluster import (
    BRIDGES,
    DEADLINE_SECONDS,
    CappedCluster,
    app_worker,
    bridge_worker,
    draining_worker,
    enqueue_in_bridge,
    restart_full,
    run_python,
    until_done,
    write_snapshot,
)
from tests.support.real_nodes.full_workflows import check_workflow

from raftq.client import AsyncClient
from raftq.protocol.commands import FailItem

pytestmark = [
    pytest.mark.fresh_processes,
    pytest.mark.only_if(sys.platform == "linux", reason="nodes measure memory in /proc"),
    pytest.mark.timeout(DEADLINE_SECONDS + 100),
]


def raftq(cluster, *arguments):
    return run_python(cluster, "-m", "raftq", *arguments, "--timeout=1m")


def test_a_node_whose_copy_cannot_fit_drains_and_writes_snapshots_and_backups(tmp_path):
    async def main(cluster):
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            calls = "[task.draft() for task in [split] * 20 + [remind, report] * 200]"
            program = f"from {mixed_backlog.__name__} import *; app.enqueue_many({calls})"
            run_python(cluster, "-c", program).check_returncode()
            await restart_full(cluster, client)
            with app_worker(cluster, mixed_backlog):
                await until_done(client, "default", 20 + 20 * 100 + 400)
            await write_snapshot(client, cluster.nodes[0])
            backup = str(tmp_path / "backup")
            await asyncio.to_thread(raftq, cluster, "backup", "take", backup)
            assert run_python(cluster, "-m", "raftq", "backup", "verify", backup).returncode == 0
            log = cluster.nodes[0].log.read_text()
            assert "snapshot_blocks" in log and "backup_blocks" in log

    with CappedCluster(tmp_path / "cluster", "cgroup", 4_096, snapshot_entries=200) as cluster:
        asyncio.run(main(cluster))


@pytest.mark.parametrize("bridge", ["celery", "dramatiq"])
def test_a_new_worker_of_a_bridge_starts_and_its_results_leave_memory(tmp_path, bridge):
    async def main(cluster):
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            await asyncio.to_thread(enqueue_in_bridge, cluster, bridge, 500)
            await restart_full(cluster, client, spare_mib=55)
            with bridge_worker(cluster, bridge):
                await until_done(client, "q", 500)
                if bridge == "celery":
                    ping = ["-m", "celery", "-A", BRIDGES, "inspect", "ping", "--timeout", "10"]
                    assert "pong" in (await asyncio.to_thread(run_python, cluster, *ping)).stdout
            await client.set_result("probe", bytes(5_000), ttl=600)
            async with asyncio.timeout(60):
                while any((cluster.nodes[0].directory / "spill").iterdir()):
                    await asyncio.sleep(0.2)
            assert not await client.set_result("probe", b"", ttl=600, if_absent=True)
            assert await client.values("probe") == {"probe": bytes(5_000)}

    with CappedCluster(tmp_path, "cgroup", 4_096, snapshot_entries=5_000) as cluster:
        asyncio.run(main(cluster))


def test_a_join_whose_results_exceed_the_memory_finishes_across_a_restart(tmp_path):
    asyncio.run(check_workflow("join", tmp_path))


def test_doctor_and_why_name_the_dead_tasks_that_stop_another_queue(tmp_path):
    async def main(cluster):
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            await client.enqueue_many("broken", [b"x"] * 10_000)
            mail = await client.enqueue("mail", b"hello")
            await restart_full(cluster, client)
            while "no further" not in str((await client.cluster()).findings):
                leases = await client.lease("broken", worker="w", count=200, wait=1)
                await client.fail_many(
                    [FailItem(x.token, "e" * 4_000, is_final=True) for x in leases]
                )
            dead = (await client.queue("broken")).counts["dead"]
            assert dead > 3_000 and not await client.lease("mail", worker="w")
            for command in (["doctor"], ["task", "why", str(mail.uuid)]):
                text = " ".join(raftq(cluster, *command).stdout.split())
                assert f"{dead:,} dead tasks" in text
                assert "raftq task cancel --state dead --queue NAME" in text
            discard = ["task", "cancel", "--state", "dead", "--queue", "broken", "--yes"]
            raftq(cluster, *discard).check_returncode()
            with draining_worker(cluster, ["mail"]):
                await until_done(client, "mail", 1)

    with CappedCluster(tmp_path, "cgroup", 4_096, snapshot_entries=5_000) as cluster:
        asyncio.run(main(cluster))
