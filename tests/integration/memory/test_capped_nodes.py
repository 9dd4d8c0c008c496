"""A node with a memory limit rejects clearly, stays up, writes its snapshots and drains."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.apps import growing_tasks
from tests.support.real_nodes.capped_cluster import DEADLINE_SECONDS, CappedCluster
from tests.support.real_nodes.memory_fills import KINDS, STORES_NOTHING, check_kind, gather

from raftq.client import AsyncClient
from raftq.protocol.operations import OPERATIONS, Logged

pytestmark = [
    pytest.mark.fresh_processes,
    pytest.mark.only_if(sys.platform == "linux", reason="nodes measure memory in /proc"),
    pytest.mark.timeout(DEADLINE_SECONDS + 100),
]
TASKS = 1_200


def test_every_command_has_a_kind_or_stores_nothing():
    filled = {name for _, operations, _ in KINDS.values() for name in operations}
    commands = {row.name for row in OPERATIONS if isinstance(row.execution, Logged)}
    assert filled ^ set(STORES_NOTHING.split()) == commands


@pytest.mark.parametrize(("kind", "limit"), [("large_steps", "cgroup"), ("signals", "ulimit")])
def test_a_node_survives_being_filled_and_accepts_work_when_emptied(tmp_path, kind, limit):
    asyncio.run(check_kind(kind, tmp_path, limit, 224))


def test_a_backlog_that_cannot_all_start_finishes_at_the_first_attempt(tmp_path):
    with CappedCluster(tmp_path, "ulimit", 192) as cluster:
        options = {
            "cwd": Path(__file__).parents[3],
            "env": os.environ | {"RAFTQ_ADDRESSES": cluster.addresses},
        }
        drafts = f"[onboard.draft() for _ in range({TASKS})]"
        program = f"from {growing_tasks.__name__} import *; app.enqueue_many({drafts})"
        subprocess.run([sys.executable, "-c", program], check=True, **options)
        command = [sys.executable, "-m", "raftq", "worker", f"{growing_tasks.__name__}:app"]
        with subprocess.Popen(command, **options) as worker:
            try:
                asyncio.run(approve_once_memory_is_short(cluster))
            finally:
                worker.terminate()


async def approve_once_memory_is_short(cluster):
    async with (
        asyncio.timeout(DEADLINE_SECONDS),
        AsyncClient(cluster.addresses, timeout=60) as client,
    ):
        before = None
        while True:
            counts = (await client.queue("default")).counts
            if counts == before and "memory_short" in str(await client.cluster()):
                break
            before = counts
            await asyncio.sleep(1)
        assert counts["ready"], "the node has started all tasks"
        approved = set()
        while (counts := (await client.queue("default")).counts)["done"] < 2 * TASKS:
            assert not counts["dead"]
            waiting = {task.id async for task in client.tasks(queue="default", states=["waiting"])}
            new = list(waiting - approved)
            for at in range(0, len(new), 100):
                await gather(client.signal(x, "approved", b"\xc0") for x in new[at : at + 100])
            approved |= waiting
            await asyncio.sleep(0.5)
