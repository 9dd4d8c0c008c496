"""The two sides that `groups-throughput` compares: joined groups, and as many separate clusters."""

import os
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import DEVNULL, Popen, TimeoutExpired
from typing import Final

from raftq.client import Client
from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster, interrupts_held
from raftq.selftest.bench import groups_app, machine
from raftq.selftest.bench.load import CALL_SECONDS, polls

_WORKER_OPTIONS: Final = ("--concurrency", "256", "--log-level", "warning")
_POLL_SECONDS: Final = 0.1
_STOP_SECONDS: Final = 10.0


@dataclass(slots=True)
class Side:
    """Groups of one node, with one `raftq worker` for each group.

    Attributes:
        installations: The groups of each installation, starting with its home group.
        workers: The supervisors that `raftq worker` runs.
    """

    name: str
    installations: list[list[LocalCluster]]
    workers: list[Popen[bytes]] = field(default_factory=list[Popen[bytes]])

    @property
    def node_pids(self) -> list[int]:
        nodes = (group.nodes[0] for groups in self.installations for group in groups)
        return [node.pid for node in nodes if node.pid]

    @property
    def worker_pids(self) -> list[int]:
        """The processes that run the tasks, which are the children of the supervisors."""
        return [pid for worker in self.workers for pid in machine.all_children(worker.pid)]


@contextmanager
def running_sides(
    directory: Path, group_count: int, settings: dict[str, str]
) -> Generator[tuple[Side, Side]]:
    """Yield the joined side and the separate side, once all their workers are running."""
    clusters = [
        LocalCluster(directory / f"cluster-{number}", 1, None, settings)
        for number in range(2 * group_count)
    ]
    joined = Side("joined", [clusters[:group_count]])
    separate = Side("separate", [[cluster] for cluster in clusters[group_count:]])
    with ExitStack() as stack:
        for cluster in clusters:  # `LocalCluster.start` would wait for each node in turn.
            stack.callback(cluster.kill_all)
            cluster.nodes[0].start()
        for cluster in clusters:
            cluster.wait_ready(CALL_SECONDS)
        stack.callback(lambda: _stop_workers([*joined.workers, *separate.workers]))
        for side in (joined, separate):
            _start_workers(side)
        for side in (joined, separate):
            _wait_for_workers(side)
        yield joined, separate


def _start_workers(side: Side) -> None:
    """Join the groups first, so that each worker knows all of them from its start."""
    target = f"{groups_app.__name__}:app"
    command = [*module_command("raftq.cli.main"), "worker", target, *_WORKER_OPTIONS]
    for groups in side.installations:
        home, *extra_groups = groups
        with Client(home.addresses, timeout=CALL_SECONDS) as client:
            client.spread_queue(groups_app.QUEUE)
            for group in extra_groups:
                client.add_group(group.addresses)
        environment = {**os.environ, "RAFTQ_ADDRESSES": home.addresses}
        for _ in groups:
            with interrupts_held():
                # In its own session, a worker does not receive Ctrl-C in addition to SIGTERM.
                side.workers.append(
                    Popen(command, stdin=DEVNULL, env=environment, start_new_session=True)
                )


def _wait_for_workers(side: Side) -> None:
    for groups in side.installations:
        with Client(groups[0].addresses, timeout=CALL_SECONDS) as client:
            for _ in polls("the workers to start", CALL_SECONDS, _POLL_SECONDS):
                check_running(side.workers, "worker")
                if len(client.workers()) >= len(groups):
                    break


def _stop_workers(workers: Sequence[Popen[bytes]]) -> None:
    try:
        for worker in workers:
            worker.terminate()
        with suppress(TimeoutExpired):
            for worker in workers:
                worker.wait(_STOP_SECONDS)
    finally:
        for worker in workers:
            worker.kill()  # A worker process exits when its supervisor is gone.
            worker.wait()


def check_running(processes: Sequence[Popen[bytes] | Popen[str]], role: str) -> None:
    """Raise RuntimeError if one of the processes has exited."""
    for process in processes:
        if (status := process.poll()) is not None:
            raise RuntimeError(f"a {role} exited with status {status}; its message is above")
