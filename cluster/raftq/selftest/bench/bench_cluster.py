"""The cluster on which a case runs, its load and worker processes, and their CPU usage."""

import json
import os
import socket
import subprocess
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from multiprocessing.connection import wait
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any, Final

import msgspec

from raftq.client import Client
from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster, NodeProcess, interrupts_held
from raftq.selftest.bench import machine
from raftq.selftest.bench.load import CALL_SECONDS, READY, LoadResult, LoadSpec
from raftq.selftest.bench.results import Sample
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link

_WORKER_MODULE: Final = "raftq.worker.supervision.process"
_START_SECONDS: Final = 30.0
_STOP_SECONDS: Final = 30.0
_READ_BYTES: Final = 4_096


@contextmanager
def running_worker(settings: WorkerSettings, addresses: str) -> Generator[int]:
    """Start a worker process, yield its pid once it is ready, and drain it afterwards.

    It runs without the supervisor of `raftq worker`.
    """
    ours, its = socket.socketpair()
    words = [msgspec.json.encode(settings).decode(), str(its.fileno()), "bench"]
    with ours:
        with its, interrupts_held():
            process = subprocess.Popen(
                [*module_command(_WORKER_MODULE), *words],
                stdin=subprocess.DEVNULL,
                pass_fds=[its.fileno()],
                env={**os.environ, "RAFTQ_ADDRESSES": addresses},
                start_new_session=True,  # As in `raftq worker`. It exits when `ours` is closed.
            )
        try:
            _wait_ready(ours)
            yield process.pid
            ours.sendall(link.DRAIN)
            if code := process.wait(_STOP_SECONDS):
                raise RuntimeError(f"the worker process exited with status {code}")
        except subprocess.TimeoutExpired, BrokenPipeError:
            raise RuntimeError(
                "the worker process did not exit after it was asked to drain"
            ) from None
        finally:
            process.kill()
            process.wait()


def _wait_ready(process: socket.socket) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while True:
        readable = wait([process], max(deadline - time.monotonic(), 0.0))
        words = process.recv(_READ_BYTES) if readable else b""
        if not words:
            raise RuntimeError("the worker process did not become ready; its message is above")
        if link.READY in words:
            return


@dataclass(frozen=True, slots=True)
class Scale:
    """The size of a benchmark.

    Attributes:
        seconds: The duration of a case that does not define its own.
        disturbances: How many leaders are killed, and how many are frozen, in one round.
        tasks: The size of the backlog.
        settings: Extra `raftqd` flags, without leading dashes.
    """

    nodes: int = 3
    seconds: float = 4.0
    disturbances: int = 7
    tasks: int = 1_000_000
    payload_bytes: int = 256
    settings: dict[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class Cpu:
    """CPU seconds by role."""

    leader: float
    followers: tuple[float, ...]
    clients: float

    @property
    def nodes(self) -> float:
        return self.leader + sum(self.followers)

    def samples(self, tasks: int) -> Iterator[Sample]:
        used = {"leader": self.leader, "all nodes": self.nodes, "clients": self.clients}
        if self.followers:
            used["follower"] = sum(self.followers) / len(self.followers)
        for role, seconds in used.items():
            yield Sample.cpu_per_task(f"CPU, {role}", seconds, tasks)


@dataclass(frozen=True, slots=True)
class Performance:
    """The result of each load, in the order given, and the CPU that they cost."""

    outcomes: list[LoadResult]
    cpu: Cpu

    @property
    def tasks(self) -> int:
        return sum(outcome.tasks for outcome in self.outcomes)

    @property
    def seconds(self) -> float:
        began = min(outcome.began_at for outcome in self.outcomes)
        return max(max(outcome.ended_at for outcome in self.outcomes) - began, 1e-9)

    @property
    def rate(self) -> float:
        return self.tasks / self.seconds


class BenchCluster:
    """A running cluster and the operations that cases need. Create it with `opened_cluster`."""

    def __init__(self, cluster: LocalCluster, scale: Scale) -> None:
        self.cluster = cluster
        self.scale = scale
        self._queues = 0
        self.on_process_ready: Callable[[str, int], None] = lambda _role, _pid: None
        """Called with the role and pid of each load or worker process, so a profiler can attach."""

    def new_queue(self) -> str:
        self._queues += 1
        return f"bench-{self._queues}"

    def load(self, role: str, queue: str | None = None, **fields: Any) -> LoadSpec:
        """Describe a load at this scale. `fields` are those of `LoadSpec`."""
        fields.setdefault("seconds", self.scale.seconds)
        fields.setdefault("payload_bytes", self.scale.payload_bytes)
        return LoadSpec(role, queue or self.new_queue(), **fields)

    def perform(self, *loads: LoadSpec) -> Performance:
        """Run the loads concurrently, each in its own process."""
        leader = self.cluster.wait_leader()
        with self.connected_loads([(self.cluster.addresses, load) for load in loads]) as started:
            before = self.cpu_of_nodes()
            begin_loads(started)
            outcomes = [_outcome(process) for process in started]
            after = self.cpu_of_nodes()
        used = {node: after[node] - before[node] for node in after if node in before}
        followers = tuple(used[node] for node in used if node != leader.id)
        clients = sum(outcome.cpu_seconds for outcome in outcomes)
        return Performance(outcomes, Cpu(used.get(leader.id, 0.0), followers, clients))

    @contextmanager
    def worker(
        self, module: str, queue: str, limit: int | None = None, **options: Any
    ) -> Generator[int]:
        """Run a worker process for one queue of a module's App, and yield its pid."""
        settings = WorkerSettings(
            target=f"{module}:app", queues=[(queue, limit)], log_level="warning", **options
        )
        with running_worker(settings, self.cluster.addresses) as process:
            self.on_process_ready("workers", process)
            yield process

    def client(self) -> Client:
        return Client(self.cluster.addresses, timeout=CALL_SECONDS)

    def running(self) -> list[tuple[NodeProcess, int]]:
        return [(node, node.pid) for node in self.cluster.nodes if node.pid and node.is_running]

    def memory_of_nodes(self) -> dict[str, int]:
        return {node.id: machine.family_memory_bytes(process) for node, process in self.running()}

    def cpu_of_nodes(self) -> dict[str, float]:
        return {node.id: machine.family_cpu_seconds(process) for node, process in self.running()}

    def idle_cpu_percent(self) -> dict[str, float]:
        """Wait for `scale.seconds`, and return the percentage of a core that each node used."""
        began_at, before = time.monotonic(), self.cpu_of_nodes()
        time.sleep(self.scale.seconds)
        seconds, after = time.monotonic() - began_at, self.cpu_of_nodes()
        return {node: 100 * (after[node] - before[node]) / seconds for node in after}

    @contextmanager
    def connected_loads(self, loads: Sequence[tuple[str, LoadSpec]]) -> Generator[list[Popen[str]]]:
        """Start a process for each pair of addresses and load, and kill them all afterwards.

        The processes are yielded once they are connected. They then wait for `begin_loads`.
        """
        started: list[Popen[str]] = []
        try:
            for addresses, load in loads:
                words = [addresses, json.dumps(asdict(load))]
                command = [*module_command(load.module), *words]
                with interrupts_held():
                    started.append(Popen(command, stdin=PIPE, stdout=PIPE, text=True))
            for process in started:
                assert process.stdout is not None
                if process.stdout.readline().strip() != READY:
                    raise RuntimeError("a load process failed; its message is above")
                self.on_process_ready("clients", process.pid)
            yield started
        finally:
            for process in started:
                process.kill()
                process.communicate()


def begin_loads(processes: Sequence[Popen[str]]) -> None:
    for process in processes:
        with suppress(BrokenPipeError):  # The caller reports the exit status of a failed process.
            print("go", file=process.stdin, flush=True)


def _outcome(process: Popen[str]) -> LoadResult:
    output, _ = process.communicate()
    if process.returncode:
        raise RuntimeError("a load process failed; its message is above")
    return LoadResult(**json.loads(output))


@contextmanager
def opened_cluster(directory: Path, scale: Scale) -> Generator[BenchCluster]:
    """Run a cluster for one case. The caller removes the directory."""
    with LocalCluster(directory, scale.nodes, None, scale.settings) as cluster:
        yield BenchCluster(cluster, scale)
