"""Process files on three nodes in Docker, and kill their containers along the way.

The demo starts its own copy of deploy/compose.yaml, with its own volumes, secrets and ports, and
removes it at the end. While it enqueues tasks, it kills and restarts the leader, then a follower,
and then all three nodes. It exits with status 1 if a task was lost or recorded twice, and with
status 2 if it could not run.
"""

import argparse
import asyncio
import signal
import sys
import time
from itertools import cycle, takewhile
from typing import Final

from compose_cluster import NODES, ComposeCluster, DemoError, temporary_cluster
from survey import library_files
from workload import POLL_SECONDS, TIMEOUT_SECONDS, Report, Workload, workers

from raftq.client import AsyncClient, RaftqError

TASKS_BETWEEN_FAULTS: Final = 200


async def leader_of_complete_cluster(client: AsyncClient) -> str:
    """Wait until there is a leader and all nodes are reachable, and return the leader."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        status = await client.cluster()
        if status.leader is not None and all(node.reachable for node in status.nodes):
            return status.leader
        await asyncio.sleep(POLL_SECONDS)
    raise DemoError(f"the three nodes were not ready within {TIMEOUT_SECONDS:.0f} seconds")


async def kill_and_restart(cluster: ComposeCluster, workload: Workload, role: str) -> None:
    """Kill the containers with a role, restart them, and let some tasks finish after each step."""
    leader = await leader_of_complete_cluster(workload.client)
    follower = next(node for node in NODES if node != leader)
    victims = {"the leader": [leader], "a follower": [follower], "all nodes": NODES}[role]
    await asyncio.to_thread(cluster.compose, "kill", *victims)
    print(f"killed {' '.join(victims)} ({role}) after {len(workload.files)} tasks")
    if len(victims) == 1:  # The two other nodes are a majority, so the work continues.
        await workload.wait_until_done(workload.done + TASKS_BETWEEN_FAULTS)
    await asyncio.to_thread(cluster.compose, "start", *victims)
    await leader_of_complete_cluster(workload.client)
    print(f"restarted {' '.join(victims)} after {len(workload.files)} tasks")
    await workload.wait_until_done(workload.done + TASKS_BETWEEN_FAULTS)


async def run(cluster: ComposeCluster) -> Report:
    """Enqueue tasks until the last container has been restarted, and verify them."""
    faults_ended = asyncio.Event()

    async def inject_faults() -> None:
        await workload.wait_until_done(TASKS_BETWEEN_FAULTS)
        for role in ("the leader", "a follower", "all nodes"):
            await kill_and_restart(cluster, workload, role)
        faults_ended.set()

    async with AsyncClient(cluster.url_file, name="demo", timeout=TIMEOUT_SECONDS) as client:
        await leader_of_complete_cluster(client)
        workload = Workload(client)
        files = takewhile(lambda _: not faults_ended.is_set(), cycle(library_files()))
        with workers([cluster.url_file] * 3, cluster.directory) as ack_logs:
            await workload.run(files, inject_faults)
        return await workload.verify(ack_logs)


def interrupt(*_: object) -> None:
    """Handle a signal like Ctrl-C, so that the containers are removed."""
    signal.raise_signal(signal.SIGINT)


def main() -> None:
    """Run the demo and print its report."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, interrupt)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    status = 2
    try:
        with temporary_cluster() as cluster:
            report = asyncio.run(run(cluster))
        print(
            f"accepted {report.accepted}, finished {report.finished}, lost {report.lost}, "
            f"recorded twice {report.recorded_twice}"
        )
        status = 0 if report.has_passed else 1
    except* (DemoError, RaftqError) as errors:
        print(f"demo-compose: {errors.exceptions[0]}", file=sys.stderr)
    except* KeyboardInterrupt:
        status = 130
    sys.exit(status)


if __name__ == "__main__":
    main()
