"""Runs workflows that need several times the working room on nodes that are full from the start.

After half of the tasks, the nodes write a snapshot and are restarted, or with `--nodes 3` the
leader is killed. `make test-memory-workflows` runs this.
"""

import argparse
import asyncio
import tempfile
import time
from pathlib import Path

from tests.support.apps import growing_workflows
from tests.support.real_nodes.capped_cluster import (
    BRIDGES,
    CappedCluster,
    app_worker,
    bridge_worker,
    restart_full,
    run_python,
    until_done,
    write_snapshot,
)

from raftq.client import AsyncClient
from raftq.protocol.limits import MIB

KINDS = [*growing_workflows.KINDS, "chord"]


def enqueue(cluster, kind):
    """Return the queue, the number of tasks that will run, and a worker that has not started."""
    if kind == "chord":
        run_python(cluster, "-c", f"from {BRIDGES} import *; send_chords()").check_returncode()
        return "q", 3_006, bridge_worker(cluster, "celery")
    run_python(cluster, "-m", growing_workflows.__name__, kind).check_returncode()
    return "default", growing_workflows.KINDS[kind][1], app_worker(cluster, growing_workflows)


async def check_workflow(kind, directory, nodes=1):
    with CappedCluster(directory, "cgroup", 4_096, nodes) as cluster:
        async with cluster.watched(), AsyncClient(cluster.addresses, timeout=60) as client:
            queue, tasks, worker = enqueue(cluster, kind)
            # This leaves the shares of the history process and of the requests in flight.
            await restart_full(cluster, client, spare_mib=100, idle_tasks=90_000)
            began_at = time.monotonic()
            with worker:
                await until_done(client, queue, tasks // 2)
                await client.set_queue(queue, paused=True)
                await write_snapshot(client, cluster.nodes[0])
                if nodes > 1:
                    await cluster.kill_and_start_leader(client)
                else:
                    await asyncio.to_thread(cluster.restart)
                await client.set_queue(queue, paused=False)
                await until_done(client, queue, tasks)
                seconds = time.monotonic() - began_at
    memory = f"{cluster.peak_bytes // MIB} of {cluster.limit_mib} MiB"
    return f"{kind}: {tasks:,} tasks done in {seconds:.0f} s; peak of {memory}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=KINDS, help=", ".join(KINDS))
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    for kind in options.kinds:
        with tempfile.TemporaryDirectory() as directory:
            print(asyncio.run(check_workflow(kind, Path(directory), options.nodes)), flush=True)


if __name__ == "__main__":
    main()
