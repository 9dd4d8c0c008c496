"""A node that starts with more state than it would have accepted still serves its users."""

import asyncio
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.apps import mixed_backlog
from tests.support.real_nodes.capped_cluster import (
    BRIDGES,
    DEADLINE_SECONDS,
    CappedCluster,
    bridge_worker,
    draining_worker,
    enqueue_in_bridge,
    status_mib,
    write_snapshot,
)

from raftq.client import AsyncClient
from raftq.protocol.commands import FailItem
from raftq.protocol.values import EARLY_RELEASE_KEY

pytestmark = [
    pytest.mark.fresh_processes,
    pytest.mark.only_if(sys.platform == "linux", reason="nodes measure memory in /proc"),
    pytest.mark.timeout(DEADLINE_SECONDS + 100),
]
ROOT = Path(__file__).parents[3]


def run(cluster, *arguments):
    environment = os.environ | {"RAFTQ_ADDRESSES": cluster.addresses, "COLUMNS": "1000"}
    command = [sys.executable, *arguments]
    return subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
    )


def raftq(cluster, *arguments):
    return run(cluster, "-m", "raftq", *arguments, "--timeout=1m")


@contextmanager
def app_worker(cluster):
    command = [sys.executable, "-m", "raftq", "worker", f"{mixed_backlog.__name__}:app"]
    environment = os.environ | {"RAFTQ_ADDRESSES": cluster.addresses}
    with subprocess.Popen(command, cwd=ROOT, env=environment) as worker:
        try:
            yield
        finally:
            worker.terminate()


async def until_done(client, queue, tasks):
    async with asyncio.timeout(DEADLINE_SECONDS):
        while (counts := (await client.queue(queue)).counts)["done"] < tasks:
            assert not counts["dead"]
            await asyncio.sleep(0.2)


async def restart_full(cluster, client, spare_mib=70):
    """Add tasks that no worker takes, and restart with little more memory than is resident."""
    for batch in range(40):
        keys = [f"{batch}-{number}".rjust(200, "k") for number in range(1_000)]
        await client.enqueue_many("idle", [client.new_task(b"x", unique_key=x) for x in keys])
    cluster.restart(status_mib(cluster.nodes[0], "VmRSS") + spare_mib)
    assert "memory_short" in str((await client.cluster()).findings)


def test_a_node_whose_copy_cannot_fit_drains_and_writes_snapshots_and_backups(tmp_path):
    async def main(cluster):
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            calls = "[task.draft() for task in [split] * 20 + [remind, report] * 200]"
            program = f"from {mixed_backlog.__name__} import *; app.enqueue_many({calls})"
            run(cluster, "-c", program).check_returncode()
            await restart_full(cluster, client)
            with app_worker(cluster):
                await until_done(client, "default", 20 + 20 * 100 + 400)
            await write_snapshot(client, cluster.nodes[0])
            backup = str(tmp_path / "backup")
            await asyncio.to_thread(raftq, cluster, "backup", "take", backup)
            assert run(cluster, "-m", "raftq", "backup", "verify", backup).returncode == 0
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
                    assert "pong" in (await asyncio.to_thread(run, cluster, *ping)).stdout
            assert await client.values(EARLY_RELEASE_KEY, wait=30)

    with CappedCluster(tmp_path, "cgroup", 4_096, snapshot_entries=5_000) as cluster:
        asyncio.run(main(cluster))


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
