"""One simulation run: a cluster, its clients, a fault scenario and the resulting violations."""

import asyncio
import gc
from collections.abc import Awaitable, Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, TypeAlias

from raftq.client.transport.credentials import ClientCredentials
from raftq.consensus.guards.elector import Elector
from raftq.consensus.leader import proposer
from raftq.consensus.state_machine.offline import replay_directory
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.errors import StorageError
from raftq.protocol.versions import Since
from raftq.selftest.checks import Bounds, Violation, check_all
from raftq.selftest.checks.events import ReceivedEvents, check_events
from raftq.selftest.checks.task_limits import LimitedCall, check_limits
from raftq.selftest.checks.task_model import check_moves
from raftq.selftest.history import History
from raftq.selftest.observations import AppliedEntry
from raftq.selftest.patching import Patch, patched, wrapping
from raftq.selftest.simulation.environment.disk import ProcessFiles
from raftq.selftest.simulation.environment.event_loop import SimClock, World, new_process
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.environment.network import HostNetwork, SimNetwork
from raftq.selftest.simulation.environment.production_patches import replaced
from raftq.selftest.simulation.harness.bookkeepers import Bookkeeper
from raftq.selftest.simulation.harness.client_machine import ClientMachine
from raftq.selftest.simulation.harness.node import (
    NATIVE_PORT,
    NodeSettings,
    ObservedReplica,
    SimNode,
)
from raftq.selftest.simulation.harness.observer import RIGHT_CLOCKS_MS, Observer
from raftq.selftest.simulation.harness.task_option_clients import OPTION_QUEUES, TaskOptionClients
from raftq.selftest.workload import ClientContext, Load, Program, drainer, patient, programs_for

Act: TypeAlias = Callable[["SimCluster"], Awaitable[None]]

RECOVERY_SECONDS: Final = 5.0
"""After the last fault, a command must be committed within this virtual time."""

DRAIN_SECONDS: Final = 40.0
"""After the last fault, all tasks must be processed within this virtual time."""

CONVERGE_SECONDS: Final = 10.0
"""After the load stops, all nodes must reach the same state within this virtual time."""

_SYNC_SECONDS: Final = 1.0
"""Applied entries must be on disk within this virtual time."""

_LEASE_DRIFT: Final = 0.021

RELEASED_HOST: Final = "released"
_FREQUENT_ACK_DELAYS: Final[list[Patch]] = [
    (proposer, "ACK_DELAY_SECONDS", 0.05),
    (limits, "DELAYED_ACK_LEASE_MS_MIN", 500),
    (Elector, "has_readers", property(lambda elector: elector.has_waiters())),
]
"""With the production thresholds, simulated entries are too rare, leases too short and reads too
frequent for a leader to delay an ack."""


@dataclass(frozen=True, slots=True)
class SimPlan:
    nodes: int = 3
    seconds: float = 6.0
    settings: NodeSettings = field(default_factory=NodeSettings)
    load: Load = field(default_factory=Load)
    wall_error_ms: float = RIGHT_CLOCKS_MS
    """The maximum error of the cluster's wall time. See `checks.Bounds`."""
    limits: Mapping[str, int] = field(default_factory=dict[str, int])
    """Overrides of `protocol.limits` for this run, in addition to the simulator's defaults."""
    goals: tuple[Goal, ...] = (Goal.FAULT,)
    """What must happen before the scenario ends, for the run to count as passed."""


@dataclass(slots=True)
class Result:
    virtual_seconds: float
    violations: list[Violation]
    trace: list[str]
    operations: int
    entries: int
    missed: str | None
    """Why the run did not reach its fault, or None if it did."""


class ScenarioAbandoned(Exception):
    """Ends a scenario whose precondition does not hold. The run is checked, but cannot pass."""


class SimCluster:
    """One Raft group. It shares the world of `neighbour`, if given. `prefix` names its hosts."""

    def __init__(
        self, seed: str, plan: SimPlan, neighbour: SimCluster | None = None, prefix: str = ""
    ) -> None:
        self.plan = plan
        self.world: World = neighbour.world if neighbour else World(seed)
        self.random = self.world.rng(f"{prefix}nemesis")
        self.network: SimNetwork = neighbour.network if neighbour else SimNetwork(self.world)
        self.history = History(lambda: self.world.now_ms)
        self.observer = Observer(self.world, plan.wall_error_ms)
        self.model = TaskOptionClients()
        self.limited_calls: dict[bytes, LimitedCall] = {}
        self.other_queues: set[str] = set()
        """The queues of the clients whose calls are not in the history."""
        self.received_events: list[ReceivedEvents] = []
        self.violations: list[Violation] = []
        self.missed: str | None = "the scenario did not finish"
        """Why the run has not reached its fault. Only `play` clears this."""
        self.files_of: dict[str, ProcessFiles] = neighbour.files_of if neighbour else {}
        names = tuple(f"{prefix}n{number + 1}" for number in range(plan.nodes))
        self.nodes = [self._node(name, names) for name in names]
        """The members that the operator intends to have. Only these are restarted by `heal`."""
        self.clients = self._clients()
        self.drainer = self.new_client("drainer", partial(drainer, plan.load), is_recorded=True)
        clock, host = SimClock(self.world, "nemesis", 0.0), HostNetwork(self.network, "nemesis")
        self.nemesis = new_process(self.world, "nemesis", clock, host)

    @property
    def replicas(self) -> list[ObservedReplica]:
        """The replicas of the members that are running."""
        return [node.replica for node in self.nodes if node.replica is not None]

    @property
    def entry_version(self) -> int:
        """The entry version that all running members have applied."""
        return min((replica.machine.entry_version for replica in self.replicas), default=0)

    @property
    def missing_goals(self) -> list[Goal]:
        return [goal for goal in self.plan.goals if goal not in self.world.reached]

    def _node(self, name: str, members: tuple[str, ...], node_id: str = "") -> SimNode:
        settings = self.plan.settings
        node = SimNode(self.world, self.network, name, members, settings, self.files_of, node_id)
        node.on_started = self.observer.on_started
        node.on_bug = self._on_bug
        return node

    def start_nodes(self) -> None:
        """Start every member that is down."""
        for node in self.nodes:
            node.start_if_down()

    def new_node(self, name: str) -> SimNode:
        """Create a host with a node that waits to be added to the cluster."""
        node = self._node(name, (*(each.node_id for each in self.nodes), name))
        node.is_joining = True
        self._add_client_address(name)
        return node

    def twin_of(self, node: SimNode) -> SimNode:
        """Create a host with the same node id as `node` and an empty disk."""
        name = f"{node.name}x"
        self._add_client_address(name)
        return self._node(name, node.members, node.node_id)

    def _add_client_address(self, name: str) -> None:
        for client in [*self.clients, self.drainer]:
            client.addresses.append(f"{name}:{NATIVE_PORT}")

    def _clients(self) -> list[ClientMachine]:
        load = self.plan.load
        programs = programs_for(load)
        programs["patient"] = partial(patient, load, partial(self.expect, False, "robbed-worker"))
        programs["keeper"] = self._run_bookkeeper
        counts = {
            "producer": load.producers,
            "worker": load.workers,
            "runner": load.runners,
            "patient": load.patient,
            "reader": load.readers,
            "keeper": load.keepers,
        }
        return [
            self.new_client(f"{kind}{number + 1}", programs[kind], is_recorded=kind != "keeper")
            for kind, count in counts.items()
            for number in range(count)
        ]

    async def _run_bookkeeper(self, context: ClientContext) -> None:
        report = partial(self.expect, False, "other-answer")
        await Bookkeeper(context, self.other_queues, self._stores_responses, report).run()

    def new_client(
        self, name: str, program: Program, *, is_recorded: bool = False
    ) -> ClientMachine:
        """Create a client's host. Only the calls of a recorded one are in the checked history."""
        history = self.history if is_recorded else History()
        addresses = [f"{node.name}:{NATIVE_PORT}" for node in self.nodes]
        timeout = self.plan.load.call_timeout
        return ClientMachine(
            self.network, history, name, addresses, timeout, program=program, on_bug=self._on_bug
        )

    def start_client(self, name: str, program: Program, *, is_recorded: bool = False) -> None:
        """Add a client to the load of a running scenario."""
        client = self.new_client(name, program, is_recorded=is_recorded)
        self.clients.append(client)
        client.start()

    def _on_bug(self, name: str, text: str) -> None:
        self.violations.append(Violation("bug", f"{name}: {text}"))

    def _stores_responses(self) -> bool:
        """Return whether any node has applied an entry version that has idempotency keys."""
        return any(replica.machine.entry_version >= Since.IDEMPOTENCY for replica in self.replicas)

    def expect(self, holds: bool, rule: str, text: str) -> None:
        """Record a violation of a scenario-specific rule unless `holds` is true."""
        if not holds:
            self.world.note(f"violated: {rule}")
            self.violations.append(Violation(rule, text))

    def run(self, act: Act, *, first_only: bool = False) -> Result:
        """Run a scenario, heal, drain and check. `first_only` stops at the first violation."""
        with simulating(self, self.observer.patches):
            self.start_nodes()
            for client in self.clients:
                client.start()
            if self.play(lambda: act(self), lambda: first_only and has_violation(self)):
                self.heal()
                healed_at = self.world.now
                self._finish_load(healed_at)
                self.converge()
                self.check(healed_at)
            else:
                self.violations += self.observer.violations
            return result_of(self)

    def check(self, healed_at: float) -> None:
        """Apply all checks to a run that has converged. This kills a node."""
        self.violations += _check_recovered(self.random.choice(self.nodes))
        bounds = Bounds(
            wall_error_ms=self.plan.wall_error_ms,
            lease_drift=_LEASE_DRIFT,
            healed_at_ms=healed_at * 1_000,
            recovery_ms=RECOVERY_SECONDS * 1_000,
            quick_ms=4.5,
            other_queues=frozenset(OPTION_QUEUES) | self.other_queues,
        )
        self.violations += self.observer.violations
        self.violations += self.observer.denials.check(self.observer.observations.events)
        moves, entries = list(self.observer.moves_in_order()), self.observer.entries
        self.violations += islice(check_limits(moves, entries, self.limited_calls), 3)
        self.violations += islice(check_moves(moves, self.model.tasks), 3)
        self.violations += islice(check_events(self.received_events, self.observer.moves), 3)
        try:
            self.violations += check_all(self.history, self.observer.observations, bounds)
        except StorageError as error:
            text = f"the final state of a node cannot be read: {error}"
            self.violations.append(Violation("unreadable-state", text))

    def play(self, act: Callable[[], Awaitable[None]], must_stop: Callable[[], bool]) -> bool:
        """Run a coroutine in the nemesis process. Return False as soon as `must_stop` holds."""
        played: list[asyncio.Task[None]] = []

        def launch() -> None:
            played.append(self.nemesis.create_task(act(), name="scenario"))

        self.nemesis.call_soon(launch)
        self.world.run(
            10 * self.plan.seconds + 60,
            lambda: bool(played) and (played[0].done() or must_stop()),
        )
        if must_stop():
            return False
        assert played and played[0].done(), "the scenario does not end"
        try:
            played[0].result()
        except ScenarioAbandoned as reason:
            self.missed = f"the scenario ended early: {reason}"
        else:
            missing = " or ".join(self.missing_goals)
            self.missed = f"the scenario did not reach {missing}" if missing else None
        return True

    def heal(self) -> None:
        self.world.note("healed")
        self.network.heal()
        for node in self.nodes:
            disk = node.disk
            disk.slowness, disk.syncs_to_fail, disk.is_full = 1.0, 0, False
            disk.hangs_until = 0.0
            disk.files.capacity_bytes = None
            disk.uncut()
            if node.process is not None:
                node.process.resume()
            node.start_if_down()
        for client in self.clients:
            client.resume()

    def _finish_load(self, healed_at: float) -> None:
        self.world.run(healed_at + 1.0)
        for client in self.clients:
            client.is_stopping = True
        self.drainer.start()
        # A clock that was ahead delays scheduled tasks until the other clocks catch up.
        seconds = DRAIN_SECONDS + self.plan.wall_error_ms / 1_000
        self.world.run(healed_at + seconds, lambda: self.drainer.is_finished)
        self.observer.observations.is_drained = self.drainer.is_finished
        if not self.drainer.is_finished:
            text = f"tasks are left {seconds:g} s after the last fault"
            self.violations.append(Violation("not-drained", text))

    def converge(self) -> None:
        """Wait until all nodes have applied the same entries, and record their states."""
        self.world.run(self.world.now + CONVERGE_SECONDS, self._has_converged)
        if not self._has_converged():
            views = [replica.view() for replica in self.replicas]
            text = f"nodes still differ {CONVERGE_SECONDS:g} s after the load ended: {views}"
            self.violations.append(Violation("not-level", text))
        self.world.run(self.world.now + RECOVERY_SECONDS, self._are_subscribers_current)
        if not self._are_subscribers_current():
            text = f"a subscriber still lacks an event after {RECOVERY_SECONDS:g} s"
            self.violations.append(Violation("event-late", text))
        for node in self.nodes:
            if node.replica is not None:
                index = node.replica.engine.applied_index
                try:
                    self.observer.observations.keep_machine(node.name, index, node.replica.machine)
                    self.observer.watches[node.name].keep_log()
                except StorageError as error:
                    text = f"the state of {node.name} cannot be read: {error}"
                    self.violations.append(Violation("unreadable-state", text))

    def _are_subscribers_current(self) -> bool:
        """Return whether every live subscriber has received the newest event."""
        processes = [client.process for client in self.clients]
        alive = {process.name for process in processes if process is not None and process.is_alive}
        latest = {run.subscriber: run for run in self.received_events if run.subscriber in alive}
        newest = max((index for index, moves in self.observer.moves.items() if moves), default=0)
        return all(run.received[-1].index == newest for run in latest.values() if run.received)

    def _has_converged(self) -> bool:
        engines = [replica.engine for replica in self.replicas]
        if len(engines) < len(self.nodes):
            return False
        indexes = {engine.applied_index for engine in engines}
        return len(indexes) == 1 and indexes == {engine.log.last_index for engine in engines}


def _check_recovered(node: SimNode) -> Iterator[Violation]:
    """Kill a node, and check that replaying its files restores its state."""
    replica = node.replica
    if replica is None or node.disk.has_rotted:  # It is down, or a fault has damaged its files.
        return
    node.world.run(node.world.now + _SYNC_SECONDS, lambda: _is_on_disk(replica))
    applied, machine = replica.engine.applied_index, replica.machine
    node.kill()
    try:
        state = replay_directory(node.disk.files, node.path, applied)
    except StorageError as error:
        text = f"the data directory of {node.name} cannot be replayed: {error}"
        yield Violation("unrecovered", text)
        return
    replayed, had = (state.index, *_hashes(state.machine)), (applied, *_hashes(machine))
    if replayed != had:
        text = f"the data directory of {node.name} replays to {replayed}, not {had}"
        yield Violation("unrecovered", text)


def _is_on_disk(replica: ObservedReplica) -> bool:
    log = replica.log
    # A log that starts at a snapshot includes that snapshot's last two entries.
    return max(log.journal.durable_index, log.first_index + 1) >= replica.engine.applied_index


def _hashes(machine: Machine) -> tuple[str, str]:
    return machine.state_hash, machine.content_hash()


def _hello(hello_params: Callable[..., list[object]], credentials: object, name: str) -> object:
    """Let the client on `RELEASED_HOST` introduce itself as those up to raftq 0.3.0 do."""
    version, current_name, *token = hello_params(credentials, name)
    return [version, name if name.startswith(f"{RELEASED_HOST}.") else current_name, *token]


@contextmanager
def simulating(cluster: SimCluster, observing: Callable[[], list[Patch]]) -> Generator[None]:
    """Redirect production code to a cluster's world, and tear that down after the block."""
    delays = _FREQUENT_ACK_DELAYS if cluster.plan.load.acks_in_background else []
    gc_was_enabled = gc.isenabled()
    gc.disable()  # Coroutines of dead processes must be closed at a deterministic time.
    try:
        with (
            replaced(cluster.world, cluster.files_of, cluster.plan.limits),
            patched([*delays, wrapping(ClientCredentials, "hello_params", _hello), *observing()]),
        ):
            try:
                yield
            finally:
                cluster.world.end()
    finally:
        if gc_was_enabled:
            gc.enable()


def has_violation(*clusters: SimCluster) -> bool:
    return any(cluster.violations or cluster.observer.violations for cluster in clusters)


def result_of(*clusters: SimCluster) -> Result:
    """Sum up the clusters of one world."""
    world = clusters[0].world
    events = (event for cluster in clusters for event in cluster.observer.observations.events)
    return Result(
        world.now,
        [violation for cluster in clusters for violation in cluster.violations],
        world.trace,
        sum(len(cluster.history) for cluster in clusters),
        sum(isinstance(event, AppliedEntry) for event in events),
        clusters[0].missed,
    )
