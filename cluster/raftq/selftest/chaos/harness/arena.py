"""The state of one round: the nodes, their environment, the clients and the observations."""

import signal
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from raftq.protocol.errors import StorageError
from raftq.selftest.chaos.harness.client import ClientProcess, ClientSpec
from raftq.selftest.chaos.harness.disks import LoopDisk
from raftq.selftest.chaos.harness.network import NamespaceNetwork
from raftq.selftest.chaos.harness.node_history import (
    is_history_complete,
    keep_final_state,
    read_history,
)
from raftq.selftest.chaos.harness.nodes import ChaosCluster, ChaosNode, new_secrets
from raftq.selftest.chaos.harness.poller import NodePoller, poll_status
from raftq.selftest.chaos.harness.shim import Shim
from raftq.selftest.checks import Violation
from raftq.selftest.history import History, now_ms, read_histories
from raftq.selftest.observations import ClusterObservations
from raftq.selftest.workload import Load

_LOAD: Final = Load(pause=0.04, call_timeout=4.0, lease=1.5, delay_max=1.0)
_POLL_SECONDS: Final = 0.02

_READY_SECONDS: Final = 30.0

_WARM_BYTES: Final = 30_000
"""The load counts as running once each client process has written this much history."""

_CLIENTS_END_SECONDS: Final = 30.0

DRAIN_SECONDS: Final = 60.0
"""After the last fault, all tasks must be processed within this time."""

CONVERGE_SECONDS: Final = 20.0
"""After the load stops, all nodes must reach the same state within this time."""

_REPORTED_EVENTS: Final = (
    "node_failed",
    "commands_failed",
    "entry_refused",
    "history_entry_skipped",
)
"""These log events indicate a bug, whatever the fault."""


@dataclass(frozen=True, slots=True)
class RoundPlan:
    nodes: int = 3
    snapshot_entries: int = 400
    """Low, so that every round compacts the log several times."""
    load: Load = _LOAD
    workers_apart: bool = False
    """Whether extra workers run in a separate process that faults can target."""
    is_secured: bool = False
    """Whether TLS, certificates and API tokens are required."""


@dataclass(frozen=True, slots=True)
class Equipment:
    """What the host supports. Faults that need anything else are skipped."""

    is_isolated: bool
    """Whether each node gets its own network namespace and disk."""
    shim_library: Path | None


class Arena:
    """One round's nodes and clients, in an empty directory."""

    def __init__(self, directory: Path, plan: RoundPlan, seed: str) -> None:
        self.directory = directory
        self.plan = plan
        self.seed = seed
        self.random = Random(seed)
        self.observations = ClusterObservations()
        self.violations: list[Violation] = []
        self.notes: list[str] = []
        self.healed_at_ms: float | None = None
        self.may_exit: set[str] = set()
        """Nodes that are allowed to exit because of the fault."""
        self._clients: list[ClientProcess] = []
        self._started_at = time.monotonic()
        self._applied_index = 0

    def build(self, equipment: Equipment, stack: ExitStack) -> None:
        """Create the network, disks and nodes, and leave their removal to `stack`."""
        ids = [f"n{number}" for number in range(1, self.plan.nodes + 1)]
        self.network: NamespaceNetwork | None = None
        if equipment.is_isolated:
            self.network = NamespaceNetwork(ids)
            stack.callback(self.network.close)
        settings = {"snapshot-entries": str(self.plan.snapshot_entries)}
        if self.network is not None and not self.plan.is_secured:
            settings["insecure"] = "true"
        self.cluster = ChaosCluster(self.directory, self.plan.nodes, settings=settings)
        self.nodes: list[ChaosNode] = []
        for number, name in enumerate(ids, 1):
            disk = shim = None
            if equipment.is_isolated:
                disk = LoopDisk(self.directory / f"{name}.disk", self.directory / name)
                stack.callback(disk.unmount)
            if equipment.shim_library is not None:
                shim = Shim(equipment.shim_library, self.directory / f"{name}.shim")
                stack.callback(shim.close)
            self.nodes.append(ChaosNode(self.cluster, number, self.network, disk, shim))
        self.cluster.nodes[:] = self.nodes
        if self.plan.is_secured:
            hosts = {node.id: node.host for node in self.nodes}
            secrets = new_secrets(self.directory / "secrets", hosts)
            for node in self.nodes:
                node.secrets = secrets
        stack.callback(self._end_processes)
        self.poller = NodePoller(self.nodes, self.observations)
        stack.callback(self.poller.stop)

    def _end_processes(self) -> None:
        for client in self._clients:
            client.close()
        for node in self.nodes:
            if node.is_running:
                node.kill_at_once()

    def start(self) -> None:
        """Start the nodes and clients, and wait until there is load."""
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            self.start_client(f"site-{node.id}", "producer,worker,runner,reader", node)
        if self.plan.workers_apart:
            self.start_client("victim", "worker,worker,runner", self.nodes[-1])
        self.cluster.wait_ready(_READY_SECONDS)
        if not self.wait_for(self._is_warm, _READY_SECONDS):
            raise RuntimeError(f"the clients make no progress; see {self.directory}")

    def _is_warm(self) -> bool:
        return all(client.written_bytes > _WARM_BYTES for client in self._clients)

    def start_client(
        self, name: str, programs: str, site: ChaosNode, *, is_remote: bool = False
    ) -> ClientProcess:
        """Start a client process in the namespace of a node, or of the harness if it is remote."""
        # List the local node first. The client tries the others when it is down.
        addresses = ",".join(
            node.native for node in sorted(self.nodes, key=lambda n: n is not site)
        )
        history = str(self.directory / f"{name}.history")
        tls_ca = None if site.secrets is None else str(site.secrets.ca)
        spec = ClientSpec(
            name, programs, addresses, history, f"{self.seed}/{name}", self.plan.load, tls_ca
        )
        client = ClientProcess(spec, [] if is_remote else site.prefix, site.secrets)
        self._clients.append(client)
        return client

    def client(self, name: str) -> ClientProcess:
        return next(client for client in self._clients if client.name == name)

    def note(self, text: str) -> None:
        """Add a line to the timeline that is shown with a violation."""
        self.notes.append(f"{time.monotonic() - self._started_at:7.3f} {now_ms():.0f} {text}")

    def hold(self, seconds: float) -> None:
        time.sleep(seconds)

    def wait_for(
        self, condition: Callable[[], bool], seconds: float, poll: float = _POLL_SECONDS
    ) -> bool:
        """Wait for a condition, and return False on timeout."""
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                return False
            time.sleep(poll)
        return True

    def leader(self) -> ChaosNode:
        leader = self.cluster.wait_leader(_READY_SECONDS)
        assert isinstance(leader, ChaosNode)
        return leader

    def target(self, round_number: int) -> ChaosNode:
        """Return the leader in even rounds, and a follower in odd ones."""
        return self.leader() if round_number % 2 == 0 else self.followers()[0]

    def followers(self) -> list[ChaosNode]:
        leader = self.leader()
        rest = [node for node in self.nodes if node is not leader]
        self.random.shuffle(rest)
        return rest

    def expect(self, holds: bool, rule: str, text: str) -> None:
        """Record a violation of a fault-specific rule unless `holds` is true."""
        if not holds:
            self.note(f"violated: {rule}")
            self.violations.append(Violation(rule, text))

    def heal(self) -> None:
        """Remove all faults and restart stopped nodes."""
        self.note("healed")
        if self.network is not None:
            self.network.heal()
        for node in self.nodes:
            if node.disk is not None and not node.is_without_power:
                node.disk.free()
            if node.shim is not None:
                node.shim.heal()
            node.resume()
        for client in self._clients:
            client.resume()
        for node in self.nodes:
            if node.is_without_power:
                node.power_on()
            elif not node.is_running:
                code = None if node.process is None else node.process.returncode
                self.note(f"{node.id} had exited with {code}")
                expected = node.id in self.may_exit or (code is not None and code < 0)
                text = f"{node.id} exited with {code}:\n{node.last_words()}"
                self.expect(expected, "node-ended", text)
                node.start()

    def settle(self) -> None:
        """Wait for all nodes, stop the load, drain the queues and wait for equal states."""
        try:
            self.cluster.wait_ready(_READY_SECONDS)
        except RuntimeError as error:
            self.expect(False, "not-ready", str(error))
            return
        self.hold(1.0)
        self._end_clients()
        self._drain()
        self._wait_converged()
        # A gap that remains is no violation, because the node reports it. The report counts it.
        self.wait_for(lambda: all(map(is_history_complete, self.nodes)), CONVERGE_SECONDS, 0.2)

    def _end_clients(self) -> None:
        for client in self._clients:
            client.ask_to_stop()
        for client in self._clients:
            if not client.wait(_CLIENTS_END_SECONDS):
                self.expect(False, "client-stuck", f"{client.name} did not exit")
                client.kill()
            exited_cleanly = client.was_killed or client.exit_code == 0
            self.expect(
                exited_cleanly, "client-failed", f"{client.name}: {client.log.read_text()[-2000:]}"
            )

    def _drain(self) -> None:
        drainer = self.start_client("drainer", "drainer", self.nodes[0])
        self.observations.is_drained = drainer.wait(DRAIN_SECONDS)
        text = f"tasks are left {DRAIN_SECONDS:g} s after the last fault"
        self.expect(self.observations.is_drained, "not-drained", text)

    def _wait_converged(self) -> None:
        states: dict[str, tuple[int, str]] = {}

        def has_converged() -> bool:
            states.clear()
            for node in self.nodes:
                view = poll_status(node)
                if view is not None and view.commit_index == view.applied_index:
                    states[node.id] = view.applied_index, view.state_hash
            return len(states) == len(self.nodes) and len(set(states.values())) == 1

        holds = self.wait_for(has_converged, CONVERGE_SECONDS)
        text = f"the nodes differ {CONVERGE_SECONDS:g} s after the load ended: {states}"
        self.expect(holds, "not-level", text)
        self._applied_index = states[self.nodes[0].id][0] if holds else 0

    def stop(self) -> None:
        """Stop the nodes and check their logs and data directories."""
        self.poller.stop()
        self.violations += self.poller.violations
        for client in self._clients:
            client.close()
        leader = self.cluster.leader()
        for node in sorted(self.nodes, key=lambda node: node is leader):  # Followers stop first.
            node.send(signal.SIGTERM)
        codes = {node: node.wait_exit() for node in self.nodes}
        for node, code in codes.items():
            self.expect(code == 0, "unclean-stop", f"{node.id} exited with {code}")
            for event in _bad_events(node):
                self.expect(False, "bug", f"{node.id} logged {event}")
            self._read_directory(node)

    def _read_directory(self, node: ChaosNode) -> None:
        try:
            keep_final_state(self.observations, node.id, node.directory, self._applied_index)
        except StorageError as error:
            self.expect(False, "damaged", f"the data directory of {node.id}: {error}")
        try:
            self.observations.histories[node.id] = read_history(node)
        except sqlite3.Error as error:
            self.expect(False, "damaged", f"the history of {node.id}: {error}")

    def history(self) -> History:
        return read_histories(client.history for client in self._clients if client.written_bytes)


class _LogLine(msgspec.Struct):
    event: str


def _bad_events(node: ChaosNode) -> Iterator[str]:
    for line in node.log.read_bytes().splitlines():
        try:
            event = msgspec.json.decode(line, type=_LogLine).event
        except msgspec.MsgspecError:
            continue  # This is plain text from a node that failed to start, or from Python itself.
        if event in _REPORTED_EVENTS:
            yield line.decode(errors="replace")[:1_000]
