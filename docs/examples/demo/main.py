"""Process the standard library's files on a three-node cluster, and kill a node along the way.

The demo starts three nodes and three workers, and enqueues one task per file. By default it sends
SIGKILL to the leader when a third of the tasks are done, and restarts it at two thirds. It then
verifies every result, and exits with status 1 if a task was lost or recorded twice.
"""

import argparse
import asyncio
import signal
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random

from survey import library_files
from workload import TIMEOUT_SECONDS, Workload, workers

from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster, NodeProcess


@dataclass(slots=True)
class Kill:
    """When the signal was sent, and when the killed processes had exited."""

    sent_at: float = 0.0
    gone_at: float = 0.0

    def failover_ms(self, workload: Workload) -> float | None:
        """Return the time from the kill to the next successful enqueue."""
        after = [at for at in workload.accepted_at if at > self.gone_at]
        return (after[0] - self.sent_at) * 1_000 if self.gone_at and after else None


async def kill_and_restart(
    cluster: LocalCluster, which: str, total: int, at: float, workload: Workload, kill: Kill
) -> None:
    """Kill nodes when the fraction `at` of the tasks is done, and restart them later."""
    await workload.wait_until_done(min(total * at, total - 1))
    leader = await asyncio.to_thread(cluster.wait_leader)
    victims = choose(cluster, leader, which)
    kill.sent_at = time.monotonic()
    for victim in victims:
        victim.send(signal.SIGKILL)
    await asyncio.to_thread(reap, victims)
    kill.gone_at = time.monotonic()
    workload.files_max = None
    names = ", ".join(victim.id + " (leader)" * (victim is leader) for victim in victims)
    print(f"SIGKILL to {names} after {workload.done} of {total} tasks")
    if which != "all":
        await workload.wait_until_done(total * (at + 1) / 2)
    for victim in victims:
        victim.start()
    print(f"started {names} again after {workload.done} of {total} tasks")


def choose(cluster: LocalCluster, leader: NodeProcess, which: str) -> list[NodeProcess]:
    """Return the nodes to kill."""
    followers = [node for node in cluster.nodes if node is not leader]
    return {"leader": [leader], "follower": [Random().choice(followers)], "all": cluster.nodes}[
        which
    ]


def reap(victims: list[NodeProcess]) -> None:
    """Wait until the killed processes have exited."""
    for victim in victims:
        victim.kill()


async def run(cluster: LocalCluster, arguments: argparse.Namespace, directory: Path) -> bool:
    """Run the workload, and return whether every check passed."""
    files, kill = library_files()[: arguments.files], Kill()
    print(f"{len(files)} files to survey; nodes: {cluster.addresses}")
    async with AsyncClient(cluster.addresses, name="demo", timeout=TIMEOUT_SECONDS) as client:
        workload = Workload(client)
        workload.files_max = len(files) - 1  # An enqueue after the kill measures the failover.
        # Each worker is given the address of only one node.
        with workers([node.native for node in cluster.nodes], directory) as ack_logs:
            await workload.run(
                files,
                lambda: kill_and_restart(
                    cluster, arguments.kill, len(files), arguments.at, workload, kill
                ),
            )
        report = await workload.verify(ack_logs)
    failover = kill.failover_ms(workload)
    print(
        f"tasks {report.accepted}, results {report.finished}, lost {report.lost}, "
        f"recorded twice {report.recorded_twice}, "
        f"failover {'-' if failover is None else f'{failover:.0f}'} ms"
    )
    return failover is not None and report.accepted == len(files) and report.has_passed


def main() -> None:
    """Parse the options and run the demo."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=None, help="process only this many files")
    parser.add_argument("--kill", choices=("leader", "follower", "all"), default="leader")
    parser.add_argument(
        "--at", type=float, default=1 / 3, help="the fraction of tasks to finish before the kill"
    )
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="raftq-demo-") as directory,
        LocalCluster(Path(directory)) as cluster,
    ):
        passed = asyncio.run(run(cluster, arguments, Path(directory)))
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
