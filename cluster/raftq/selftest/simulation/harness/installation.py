"""One simulation run with several Raft groups. Each is a `SimCluster` with all of its checks."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

from raftq.client.async_client import AsyncClient
from raftq.client.transport.retries import ClusterTransport
from raftq.core.machine import Machine
from raftq.protocol.calls import Call, LeaseCall, TaskCall, WatchCall
from raftq.protocol.commands import Ack, Enqueue, Extend, Fail, Requeue
from raftq.selftest.checks import Violation, check_nodes
from raftq.selftest.patching import Inside, Patch, original, patched, wrapping
from raftq.selftest.simulation.harness import group_checks
from raftq.selftest.simulation.harness.client_machine import ClientMachine
from raftq.selftest.simulation.harness.cluster import (
    DRAIN_SECONDS,
    Result,
    SimCluster,
    SimPlan,
    has_violation,
    result_of,
    simulating,
)
from raftq.selftest.simulation.harness.group_clients import QUEUE, GroupClients, until_done
from raftq.selftest.simulation.harness.node import NATIVE_PORT, NodeSettings
from raftq.selftest.simulation.harness.observer import RIGHT_CLOCKS_MS
from raftq.selftest.workload import Load, Program

Command: TypeAlias = Callable[[AsyncClient], Awaitable[object]]
Act: TypeAlias = Callable[["SimInstallation"], Awaitable[None]]

_SETTINGS: Final = NodeSettings(snapshot_entries=150, segment_bytes=16_000)
_NO_LOAD: Final = Load(producers=0, workers=0, runners=0, readers=0)
_CHECKED_CALLS: Final = (Enqueue, LeaseCall, Ack, Fail, Requeue, Extend, TaskCall)
_STEP_SECONDS: Final = 0.1
_DISCOVERY_SECONDS: Final = 0.55
"""After this time, every client has read the table that lists the last group."""


@dataclass(frozen=True, slots=True)
class GroupPlan:
    groups: int = 3
    """The number of groups, including the home group, when the scenario starts."""
    producers: int = 2
    pause: float = 0.1
    """The mean time between two enqueues of one producer, in seconds."""
    batch: int = 1
    """Each enqueue has this many tasks, or sometimes three times as many."""
    wall_error_ms: float = RIGHT_CLOCKS_MS


class SimInstallation:
    def __init__(self, seed: str, plan: GroupPlan, nodes: int) -> None:
        self.plan = plan
        each = SimPlan(nodes, settings=_SETTINGS, load=_NO_LOAD, wall_error_ms=plan.wall_error_ms)
        home = SimCluster(seed, each, prefix="g0")
        self.world, self.network, self.random = home.world, home.network, home.random
        self.expect = home.expect
        self.groups = [home]
        """The current cluster of each group, by its number."""
        self.clusters = [home]
        """Every cluster of the run, including those that a restore has replaced."""
        self.backups: dict[int, tuple[SimCluster, int]] = {}
        """The lost cluster of each restored group, and the log index of its backup."""
        self.programs = GroupClients(self.world, self.expect)
        self.machines: list[ClientMachine] = []
        self.unrecorded: list[ClientMachine] = []
        self.other_queues: set[str] = set()
        """The queues of the unrecorded clients."""
        self.has_paused = False
        self._observers = GroupObservers(home)
        self._observers.add(home)

        produce = partial(self.programs.produce, plan.pause, plan.batch)
        self.producers = [self.machine(f"producer{n + 1}", produce) for n in range(plan.producers)]
        self.narrow_worker = self.machine("narrow", partial(self.programs.work, 1))
        self.wide_worker = self.machine("wide", partial(self.programs.work, 16))
        self.stray = self.machine("stray", self.programs.misdirect)

    def new_cluster(self, prefix: str) -> SimCluster:
        """Create a cluster whose nodes have not started."""
        first = self.clusters[0]
        cluster = SimCluster(self.world.seed, first.plan, first, prefix)
        self.clusters.append(cluster)
        self._observers.add(cluster)
        return cluster

    def new_group(self) -> SimCluster:
        """Start the cluster that will be added as the next group."""
        self.groups.append(cluster := self.new_cluster(f"g{len(self.groups)}"))
        cluster.start_nodes()
        return cluster

    def machine(self, name: str, program: Program) -> ClientMachine:
        """Create a host for a client that knows only the home group's addresses."""
        machine = self.clusters[0].new_client(name, program)
        self.machines.append(machine)
        return machine

    def start_unrecorded(self, name: str, program: Program) -> ClientMachine:
        """Start a client that uses only `other_queues`, and checks its own responses."""
        self._observers.unrecorded_hosts.add(name)
        self.unrecorded.append(machine := self.machine(name, program))
        machine.start()
        return machine

    def operator(self, name: str, command: Command) -> ClientMachine:
        """Create a host whose program repeats a command until it succeeds."""
        return self.machine(name, lambda context: until_done(partial(command, context.client)))

    async def operate(self, command: Command, name: str = "") -> None:
        """Run a command in a new process, as the command line does, until it succeeds."""
        machine = self.operator(name or f"operator{len(self.machines)}", command)
        machine.start()
        while not machine.is_finished:
            await asyncio.sleep(0.005)

    def run(self, act: Act, *, first_only: bool = False) -> Result:
        """Add the groups, run a scenario, heal, drain and check."""
        clusters, scenario = self.clusters, partial(self._play, act)
        with simulating(clusters[0], self._observers.patches):
            if clusters[0].play(scenario, lambda: first_only and has_violation(*clusters)):
                self._finish()
            else:
                for cluster in clusters:
                    cluster.violations += cluster.observer.violations
            return result_of(*clusters)

    async def _play(self, act: Act) -> None:
        self.groups[0].start_nodes()
        extra = [self.new_group() for _ in range(1, self.plan.groups)]
        for machine in self.machines:  # They start with one group, and must discover the others.
            machine.start()
        await self.operate(lambda client: client.spread_queue(QUEUE))
        for cluster in extra:
            await self.operate(adding(cluster))
        await asyncio.sleep(_DISCOVERY_SECONDS)
        await act(self)

    def _finish(self) -> None:
        for cluster in self.groups:
            cluster.heal()
        healed_at = self.world.now
        self._drain(healed_at)
        for cluster in self.groups:
            cluster.converge()
        violations = self.clusters[0].violations
        violations += group_checks.check_groups(self.groups, self.backups, self.programs)
        for number, cluster in enumerate(self.groups):
            self._check_group(number, cluster, healed_at)

    def _drain(self, healed_at: float) -> None:
        """Leave the last tasks of all groups to the worker that has a single slot."""
        self.wide_worker.is_stopping = True
        self.world.run(healed_at + 1.0)
        senders = [*self.producers, self.stray]
        for machine in senders:
            machine.is_stopping = True
        is_drained = False
        while not is_drained and self.world.now < healed_at + DRAIN_SECONDS:
            self.world.run(self.world.now + _STEP_SECONDS)
            is_drained = all(each.is_finished for each in senders) and not self._busy_groups()
        text = f"groups {self._busy_groups()} have tasks {DRAIN_SECONDS:g} s after the last fault"
        self.expect(is_drained, "not-drained", text)
        for cluster in self.groups:
            cluster.observer.observations.is_drained = is_drained
        self.narrow_worker.is_stopping = True
        workers = (self.narrow_worker, self.wide_worker)
        self.world.run(self.world.now + 15.0, lambda: all(each.is_finished for each in workers))
        self.expect(all(each.is_finished for each in workers), "bug", "a worker does not stop")

    def _busy_groups(self) -> list[int]:
        states = enumerate(map(group_checks.newest_state, self.groups))
        return [number for number, state in states if state is None or _has_work(state)]

    def _check_group(self, number: int, cluster: SimCluster, healed_at: float) -> None:
        if number in self.backups:  # The history's checks would report what a restore loses.
            lost, _ = self.backups[number]
            lost.violations += [*lost.observer.violations, *check_nodes(lost.observer.observations)]
            cluster.history.operations.clear()
            cluster.other_queues.add(QUEUE)
        cluster.other_queues |= self.other_queues
        # These two checks assume that no queue is paused, and that a group takes every new id.
        excused = {"false-empty"} if self.has_paused else set[str]()
        if (state := group_checks.newest_state(cluster)) is not None and state.groups.is_retired:
            excused.add("unjust-conflict")
        before = len(cluster.violations)
        cluster.check(healed_at)
        cluster.violations[before:] = [
            Violation(each.rule, f"group {number}: {each.message}", each.operations)
            for each in cluster.violations[before:]
            if each.rule not in excused
        ]


def _has_work(state: Machine) -> bool:
    return not state.groups.is_retired and group_checks.unfinished_tasks(state) > 0


def adding(cluster: SimCluster, *, force: bool = False) -> Command:
    addresses = [f"{node.name}:{NATIVE_PORT}" for node in cluster.nodes]
    return lambda client: client.add_group(addresses, force=force)


class GroupObservers:
    """Gives each cluster the observer patches and the history that it would have alone."""

    def __init__(self, first: SimCluster) -> None:
        self._first = first
        self.unrecorded_hosts: set[str] = set()
        """The clients whose calls stay out of the histories, which cover only plain tasks."""
        self._cluster_on: dict[str, SimCluster] = {}
        self._hooks: dict[SimCluster, list[Any]] = {}
        self._originals: list[Patch] = [
            (target, name, original(target, name)) for target, name, _ in first.observer.patches()
        ]

    def add(self, cluster: SimCluster) -> None:
        """Observe a cluster. It replaces any earlier one on the same hosts."""
        self._cluster_on.update({node.name: cluster for node in cluster.nodes})
        with patched(self._originals):  # The hooks must wrap production code, not `_dispatcher`.
            self._hooks[cluster] = [hook for _, _, hook in cluster.observer.patches()]

    def patches(self) -> list[Patch]:
        dispatchers: list[Patch] = [
            (target, name, self._dispatcher(position))
            for position, (target, name, _) in enumerate(self._originals)
        ]
        return [*dispatchers, wrapping(ClusterTransport, "call", self._record)]

    def _dispatcher(self, position: int) -> Callable[..., object]:
        """Return a patch that calls the hook of the cluster whose host is running."""
        world = self._first.world

        def dispatch(*arguments: object, **named: object) -> object:
            if isinstance(path := arguments[-1], Path):  # A snapshot writer is not a process.
                host = path.parts[1]
            else:
                host = world.current.name.partition(".")[0] if world.current else ""
            hook = self._hooks[self._cluster_on.get(host, self._first)][position]
            return hook(*arguments, **named)

        return dispatch

    async def _record(self, send: Inside, transport: Inside, call: Call, *rest: object) -> object:
        """Record calls after the client has routed them, so that a history has only one group."""
        host = transport._name.partition(".")[0]
        is_checked = isinstance(call, _CHECKED_CALLS) and not isinstance(call, WatchCall)
        if not is_checked or host in self.unrecorded_hosts:
            return await send(transport, call, *rest)
        node_host, _ = transport._endpoints.seeds[0]
        history = self._cluster_on[node_host].history
        return await history.record(transport._name, call, send(transport, call, *rest))
