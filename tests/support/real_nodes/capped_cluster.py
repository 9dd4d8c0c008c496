"""A cluster whose nodes have a memory limit, and a worker process that drains it."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from tests.support.apps import draining_worker as worker_module
from tests.support.faults.capped_node import enforced_cgroup

from raftq.local_cluster import LocalCluster
from raftq.protocol.limits import KIB, MIB

PROGRAM = str(Path(__file__).parents[1] / "faults/capped_node.py")
BRIDGES = "tests.support.apps.draining_bridges"
DEADLINE_SECONDS = 500
STALL_SECONDS = 120
LIMITS = ("ulimit", "cgroup", "enforced")
"""See `capped_node.py`."""


class CappedCluster(LocalCluster):
    def __init__(self, directory, limit, limit_mib, size=1, snapshot_entries=500):
        settings = {"snapshot-entries": str(snapshot_entries)}
        program = [PROGRAM, limit, str(limit_mib)]
        super().__init__(directory, size, settings=settings, program=program)
        self.limit, self.limit_mib = limit, limit_mib
        self.peak_bytes = 0

    def restart(self, limit_mib=None):
        """Kill all nodes and start them again, with another limit if one is given."""
        for node in self.nodes:
            node.kill()
        if limit_mib is not None:
            self.limit_mib, self.peak_bytes = limit_mib, 0
            self.program = [PROGRAM, self.limit, str(limit_mib)]
        for node in self.nodes:
            node.start()
        self.wait_ready(DEADLINE_SECONDS)

    async def kill_and_start_leader(self, client):
        leader_id = (await client.cluster()).leader
        (leader,) = [node for node in self.nodes if node.id == leader_id]
        leader.kill()
        await client.delete_values(["absent"], timeout=60)  # Another node leads now.
        leader.start()

    @asynccontextmanager
    async def watched(self):
        """Check that no node dies, fails a snapshot or exceeds its limit during a block."""
        measuring = asyncio.create_task(self._measure())
        try:
            yield
        finally:
            measuring.cancel()
            dead = [node.last_words() for node in self.nodes if not node.is_running]
            if self.limit == "enforced":
                self._remove_cgroups()
            assert not dead, dead
        for node in self.nodes:
            log = node.log.read_text()
            assert not re.search("snapshot_failed|Traceback", log), node.last_words()
        is_within = self.limit == "ulimit" or self.peak_bytes < self.limit_mib * MIB
        assert is_within, f"{self.peak_bytes // MIB} of {self.limit_mib} MiB"

    def _remove_cgroups(self):
        for node in self.nodes:
            node.kill()
            cgroup = enforced_cgroup(str(node.directory))
            while (cgroup / "cgroup.procs").read_text():
                time.sleep(0.05)
            cgroup.rmdir()

    async def _measure(self):
        """Record the most anonymous memory that a node and its children have used together."""
        while True:
            for node in self.nodes:
                with suppress(OSError, TypeError):  # A process has exited.
                    children = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text()
                    kib = sum(_kib(x, "smaps_rollup", "Private_Dirty") for x in children.split())
                    kib += _kib(node.pid, "status", "RssAnon")
                    self.peak_bytes = max(self.peak_bytes, kib * KIB)
            await asyncio.sleep(0.1)


def _kib(pid, file, field):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text())[1])


def status_mib(node, field):
    """Return a figure of a node's process, such as `VmRSS` or `VmData`."""
    return _kib(node.pid, "status", field) // KIB


async def write_snapshot(client, node):
    """Write log entries until the node has started and finished another snapshot."""
    started_at = time.time()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not any(
            x.stat().st_mtime > started_at for x in node.directory.glob("*/current.snapshot")
        ):
            await client.delete_values(["absent"], timeout=60)


async def restart_full(cluster, client, spare_mib=70, idle_tasks=40_000):
    """Add tasks that no worker takes, and restart with little more memory than is resident."""
    for batch in range(idle_tasks // 1_000):
        keys = [f"{batch}-{number}".rjust(200, "k") for number in range(1_000)]
        await client.enqueue_many("idle", [client.new_task(b"x", unique_key=x) for x in keys])
    cluster.restart(status_mib(cluster.nodes[0], "VmRSS") + spare_mib)
    assert "memory_short" in str((await client.cluster()).findings)


async def until_done(client, queue, tasks):
    done, progressed_at = 0, time.monotonic()
    while (counts := (await client.queue(queue)).counts)["done"] < tasks:
        if counts["done"] > done:
            done, progressed_at = counts["done"], time.monotonic()
        assert not counts["dead"]
        assert time.monotonic() - progressed_at < STALL_SECONDS, f"stalled with {counts}"
        await asyncio.sleep(0.2)


def run_python(cluster, *arguments):
    command, options = [sys.executable, *arguments], _process_options(cluster)
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


@contextmanager
def app_worker(cluster, module):
    command = [sys.executable, "-m", "raftq", "worker", f"{module.__name__}:app"]
    with subprocess.Popen(command, **_process_options(cluster)) as worker:
        try:
            yield
        finally:
            worker.terminate()


@contextmanager
def draining_worker(cluster, queues):
    command = [sys.executable, "-m", worker_module.__name__, cluster.addresses, *queues]
    with subprocess.Popen(command, cwd=Path(__file__).parents[3]) as worker:
        try:
            yield
            assert worker.poll() is None, "the worker has exited"
        finally:
            worker.kill()


def enqueue_in_bridge(cluster, bridge, tasks):
    """Send tasks of `draining_bridges.py` to the queue q."""
    send = {"celery": "celery_task.delay", "dramatiq": "dramatiq_actor.send"}[bridge]
    program = (
        f"from {BRIDGES} import *; from concurrent.futures import ThreadPoolExecutor; "
        f"[*ThreadPoolExecutor(8).map(lambda _: {send}() and None, range({tasks}))]"
    )
    subprocess.run([sys.executable, "-c", program], check=True, **_process_options(cluster))


@contextmanager
def bridge_worker(cluster, bridge):
    arguments = {
        "celery": f"-A {BRIDGES} --quiet worker -P threads -c 8 -Q q,never-used",
        "dramatiq": f"{BRIDGES}:broker --processes 1 --threads 8",
    }[bridge]
    command = [sys.executable, "-m", bridge, *arguments.split()]
    with subprocess.Popen(command, start_new_session=True, **_process_options(cluster)) as worker:
        try:
            yield
            assert worker.poll() is None, "the worker has exited"
        finally:
            os.killpg(worker.pid, signal.SIGKILL)


def _process_options(cluster):
    environment = {
        "RAFTQ_ADDRESSES": cluster.addresses,
        "PYTHONWARNINGS": "ignore",
        "COLUMNS": "1000",
    }
    return {"cwd": Path(__file__).parents[3], "env": os.environ | environment}
