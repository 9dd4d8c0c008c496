"""Checks invariants after each step of every node, and records events for the later checks."""

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Concatenate, Final, ParamSpec

from google_crc32c import value as crc32c

from raftq.consensus.clocks.leader_clock import CARRIED_PACE, GRACE_MS, LeaderClock
from raftq.consensus.leader.proposer import AckDelay
from raftq.consensus.peers.messages import Memory
from raftq.consensus.raft.member_list import encode_list
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.replica.message_router import MessageRouter
from raftq.consensus.syncobj.engine import Engine
from raftq.core.commands import execute as execute_module
from raftq.core.commands import settle as settle_module
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.core.state.table import Table
from raftq.core.tasks.task import TaskRecord
from raftq.protocol.commands import SetTimeBack
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Done
from raftq.selftest.checks import Violation
from raftq.selftest.checks.task_limits import LimitCommand, LogEntry
from raftq.selftest.checks.task_model import Move
from raftq.selftest.observations import (
    AppliedEntry,
    ClusterObservations,
    LeaderSeen,
    LeaseExpired,
    LogSeen,
    NodeEvent,
    NodeSeen,
    NodeStarted,
    SnapshotInstalled,
)
from raftq.selftest.patching import Inside, Patch, wrapping
from raftq.selftest.reads import read_everything
from raftq.selftest.simulation.environment.event_loop import WALL_AT_MS, World
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.denials import DenialTracker
from raftq.selftest.simulation.harness.node import CLOCK_DRIFT, ObservedReplica, SimNode
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore

P = ParamSpec("P")

RIGHT_CLOCKS_MS: Final = 50.0
"""The largest allowed error of wall time in a scenario that sets no clock wrong."""


_WORK_MAX: Final = 4_000
"""The state machine's work budget in microseconds: one iteration plus the largest single step."""

_GRACE_MS: Final = GRACE_MS * 0.95
"""The shortest real duration of a leader's grace period, whose clock may run 2% fast."""

_SEEN_EVERY_SECONDS: Final = 0.25
"""Every term change is recorded, but indexes only at this interval."""
_SCRAPE_EVERY_SECONDS: Final = 1.0
_SCRAPE_SAMPLE_SIZE: Final = 5


class Observer:
    """Observes one simulation. Wall time may be ahead by at most `wall_error_ms`."""

    def __init__(self, world: World, wall_error_ms: float) -> None:
        self.world = world
        self.wall_error_ms = wall_error_ms
        self.observations = ClusterObservations()
        self.violations: list[Violation] = []
        """Violations that cannot be derived from the recorded events."""
        self.watches: dict[str, NodeWatch] = {}
        self.denials = DenialTracker()
        self.moves: dict[int, list[tuple[TaskState, str, list[bytes]]]] = {}
        """Task state changes by log index, which are the same on every node."""
        self.entries: dict[int, LogEntry] = {}
        self.transfers: Counter[str] = Counter()
        """How many snapshot transfers have been started to each node."""
        self.time_reset_index = 0
        """The last entry with which an operator set wall time back."""
        self._member_lists: dict[int, bytes] = {}
        """The committed member lists by log index, encoded as in a snapshot."""
        self._applied_at_ms = self._idle_ms_max = 0.0

    def moves_in_order(self) -> Iterator[Move]:
        for index, moved in sorted(self.moves.items()):
            for state, queue, ids in moved:
                yield from (Move(index, state, queue, task_id) for task_id in ids)

    def on_applied(self, index: int, applied: Applied, wall_now_ms: int) -> None:
        """Record the effects of an entry, when the first node has applied it."""
        if index in self.moves:
            return
        self.moves[index] = [event[:3] for event in applied.events]
        changes = [
            command
            for command, reply in zip(applied.commands, applied.replies, strict=True)
            if isinstance(command, LimitCommand) and reply == Done(True, index)
        ]
        self.entries[index] = LogEntry(wall_now_ms, changes)

    def on_started(self, node: SimNode) -> None:
        assert node.replica is not None
        self.observations.events.append(NodeStarted(self.world.now_ms, node.name, node.is_wiped))
        watch = self.watches[node.name] = NodeWatch(self, node, node.replica)
        node.replica.watcher = watch

    def on_time_back(self, node: str, before: tuple[int, int], now: tuple[int, int]) -> None:
        """Report that a state machine's lease time or wall time went backwards."""
        text = f"lease time and wall time of {node} went from {before} back to {now}"
        self._violate("time-back", text)

    def on_time(self, node: str, wall_now_ms: int) -> None:
        """Check that wall time is not ahead of real time, which would start tasks early.

        Between entries, a monotonic clock advances wall time. The fastest simulated clocks gain
        more than `CARRIED_PACE` makes up for, which matters after seconds without an entry.
        """
        self._idle_ms_max = max(self._idle_ms_max, self.world.now_ms - self._applied_at_ms)
        self._applied_at_ms = self.world.now_ms
        gained_ms = self._idle_ms_max * (CARRIED_PACE * (1 + CLOCK_DRIFT) - 1)
        ahead_ms = wall_now_ms - WALL_AT_MS - self.world.now_ms
        if ahead_ms > max(self.wall_error_ms, gained_ms):
            text = f"wall time of {node} is {ahead_ms:.0f} ms ahead"
            self._violate("time-ahead", text)

    def on_stamp(self, clock: LeaderClock, wall_at_ms: int) -> None:
        """Check that a stamp is not in the past, which would shorten delays that start from it."""
        if self.wall_error_ms > RIGHT_CLOCKS_MS:
            return  # Of two clocks that disagree, the earlier one initially wins.
        if self._is_superseded(clock):
            return  # It was deposed while frozen, so its entries will never be committed.
        behind_ms = WALL_AT_MS + self.world.now_ms - wall_at_ms
        if behind_ms > RIGHT_CLOCKS_MS:
            text = f"an entry was stamped {behind_ms:.0f} ms behind"
            self._violate("time-behind", text)

    def _is_superseded(self, clock: LeaderClock) -> bool:
        replicas = self._replicas()
        own = next((r.engine for r in replicas if r.clock is clock), None)
        leaders = [r.engine for r in replicas if r.engine.is_leader]
        if own is None:
            return False
        return not own.is_leader or any(leader.term > own.term for leader in leaders)

    def on_clocks(self, node: str, known: int, majority: int) -> None:
        """Check that a node that starts serving as the leader knows the clocks of a quorum."""
        if known < majority:
            text = f"{node} leads, and knows {known} of {majority} clocks"
            self._violate("unheard", text)

    def on_cut(self, log: RaftLog, position: int) -> None:
        """Check that a node truncates no entry that its leader also has."""
        owner = next((r for r in self._replicas() if r.log is log), None)
        if owner is None:
            return
        term = owner.engine.term
        for other in self._replicas():
            engine = other.engine
            if other is owner or not engine.is_leader or engine.term != term:
                continue
            for entry in log.entries_from(log.first_index + position):
                theirs = other.log
                held = theirs.first_index <= entry.index <= theirs.last_index
                if held and theirs.term_at(entry.index) == entry.term:
                    self._violate(
                        "matching-cut",
                        f"{owner.config.node} truncated entry {entry.index} of term {entry.term}, "
                        f"which its leader {other.config.node} has, too",
                    )
                    return

    def on_committed(self, leader: ObservedReplica, index: int) -> None:
        """Check that a quorum has a committed entry on disk.

        The voters are those of the newest list in the leader's log. A node that returned with an
        empty disk is assumed to have had the entry, and a stopped node counts by its last log.
        """
        log = leader.log
        if not log.first_index <= index <= log.last_index:
            return
        list_index, committed_list = log.members.at(index)
        self._member_lists[list_index] = encode_list(list_index, committed_list)
        term = log.term_at(index)
        members = log.members.at(log.last_index)[1]
        voters = members.voters
        lacking = [
            voter
            for voter in voters
            if self._lacks(voter, members.members[voter].directory, index, term)
        ]
        if 2 * (len(voters) - len(lacking)) <= len(voters):
            self._violate(
                "commit-quorum",
                f"{leader.config.node} counts entry {index} of term {term} as committed, which "
                f"{', '.join(lacking)} of {', '.join(voters)} lack",
            )

    def _lacks(self, voter: str, directory: str, index: int, term: int) -> bool:
        of_directory = (w for w in self.watches.values() if w.is_of(voter, directory))
        watch = next(of_directory, None)
        if watch is None:
            return False
        log = watch.replica.log
        if watch.replica.membership.probation.memory is not Memory.KEPT:
            return False
        if index < log.first_index:
            return False  # Its snapshot has it.
        if index > log.last_index or log.term_at(index) != term:
            return True
        return watch.is_alive and index > max(log.journal.durable_index, log.first_index + 1)

    def on_leading(self, leader: ObservedReplica) -> None:
        """Check that a leader serves only after an entry of its own term is committed."""
        engine, log = leader.engine, leader.log
        index = engine.commit_index
        if log.first_index <= index <= log.last_index and log.term_at(index) != engine.term:
            text = f"answers in term {engine.term}, of which nothing is committed"
            self._violate("early-leader", f"{leader.config.node} {text}")

    def on_grace(self, node: str, led_ms: float, aged_ms: int) -> None:
        """Check that leases have not aged (`aged_ms`) early in a leadership (`led_ms`)."""
        if led_ms < _GRACE_MS and aged_ms > 0:
            text = f"{node} let leases age by {aged_ms} ms in the first {led_ms:.0f} ms of its lead"
            self._violate("no-grace", text)

    def on_snapshot_named(self, before: SnapshotMeta | None, now: SnapshotMeta | None) -> None:
        """Check a snapshot file that has replaced the current one.

        A snapshot must not be older than its predecessor. It must contain the member list as of its
        last entry, because a node that starts from it has no earlier log.
        """
        if now is None:
            return
        if before is not None and now.last_index < before.last_index:
            text = f"a snapshot of {before.last_index} was replaced by one of {now.last_index}"
            self._violate("older-snapshot", text)
        known = [index for index in self._member_lists if index <= now.last_index]
        if known and now.configuration != self._member_lists[max(known)]:
            self._violate(
                "snapshot-members",
                f"a snapshot of {now.last_index} has the members {now.configuration!r}, not "
                f"{self._member_lists[max(known)]!r}",
            )

    def on_list_proposed(self, engine: Engine) -> None:
        """Check that a leader appends a list only after an entry of its own term is committed."""
        if engine.is_leader and engine.read_index is None:
            text = f"a list was appended in term {engine.term}, of which nothing was committed"
            self._violate("hasty-list", text)

    def _replicas(self) -> list[ObservedReplica]:
        return [watch.replica for watch in self.watches.values() if watch.is_alive]

    def _violate(self, rule: str, text: str) -> None:
        """Record the first violation of each rule."""
        if not any(violation.rule == rule for violation in self.violations):
            self.world.note(f"violated: {rule}")
            self.violations.append(Violation(rule, f"{text} (at {self.world.now_ms:.1f} ms)"))

    def patches(self) -> list[Patch]:
        """Return patches that report internal events, such as expired leases and truncations."""
        return [
            *self.denials.patches(),
            wrapping(settle_module, "run_out", self._run_out),
            wrapping(execute_module, "set_time_back", self._set_time_back),
            wrapping(Table, "may_pause", self._may_pause),
            wrapping(LeaderClock, "stamp", self._stamp),
            wrapping(RaftLog, "truncate_from", self._truncate),
            wrapping(Engine, "propose_members", self._propose_members),
            wrapping(SnapshotStore, "_make_current", self._make_current),
            wrapping(MessageRouter, "snapshot_chunk", self._send_chunk),
            wrapping(AckDelay, "holds", self._delay_acks),
        ]

    def _run_out(self, run_out: Inside, table: Table, task: TaskRecord) -> None:
        """Record on which node a lease expired, and call `run_out`, the function being patched."""
        process = self.world.current
        if process is not None:
            node = process.name.partition(".")[0]
            event = LeaseExpired(self.world.now_ms, node, task.id, task.token)
            self.observations.events.append(event)
        run_out(table, task)

    def _set_time_back(self, set_time_back: Inside, table: Table, command: SetTimeBack) -> object:
        self.time_reset_index = table.index
        return set_time_back(table, command)

    def _may_pause(self, may_pause: Inside, table: Table) -> None:
        """Check that a state machine yields before it far exceeds one iteration's budget."""
        if table.work > _WORK_MAX:
            text = f"a state machine worked for {table.work} µs in one event-loop iteration"
            self._violate("long-turn", text)
        may_pause(table)

    def _stamp(self, stamp: Inside, clock: LeaderClock) -> tuple[int, int]:
        stamped: tuple[int, int] = stamp(clock)
        self.on_stamp(clock, stamped[1])
        return stamped

    def _truncate(self, truncate: Inside, log: RaftLog, index: int) -> None:
        self.on_cut(log, index - log.first_index)
        truncate(log, index)

    def _make_current(self, make_current: Inside, store: SnapshotStore, path: Path) -> None:
        before = _meta_of(store)
        make_current(store, path)
        self.on_snapshot_named(before, _meta_of(store))

    def _propose_members(self, propose: Inside, engine: Engine, *rest: object) -> None:
        self.on_list_proposed(engine)
        propose(engine, *rest)

    def _send_chunk(
        self, send: Inside, router: Inside, peer: str, term: int, chunk: tuple[bytes, bool, bool]
    ) -> None:
        _, is_first, _ = chunk
        self.transfers[peer] += is_first  # A snapshot transfer counts once.
        self.world.reach(Goal.SNAPSHOT_TRANSFER)
        send(router, peer, term, chunk)

    def _delay_acks(self, holds: Inside, delay: AckDelay) -> bool:
        is_delayed: bool = holds(delay)
        if is_delayed:
            self.world.reach(Goal.DELAYED_ACK)
        return is_delayed


def _meta_of(store: SnapshotStore) -> SnapshotMeta | None:
    try:
        return store.read_meta()
    except CorruptRecord:
        return None


class NodeWatch:
    """The last observed state of one node process. Implements `ReplicaWatcher`."""

    def __init__(self, observer: Observer, node: SimNode, replica: ObservedReplica) -> None:
        self._observer = observer
        self._world = observer.world
        self._host = node
        self._node = node.name
        self._process = node.process
        self.replica = replica
        self._machine: Machine = replica.machine
        self._random = self._world.rng(f"{node.name}.{node.starts} scraper")
        self._scrape_at = self._next_scrape_time()
        self._term = -1
        self._leads: int | None = None
        self._seen_at = -1.0
        self._times = (0, 0)
        self._committed = self._applied = 0
        self._led_since: tuple[float, int] | None = None
        """The real time and the lease time at which it started serving as the leader."""

    def is_of(self, voter: str, directory: str) -> bool:
        """Return whether this process is the member with that id and data directory."""
        return self.replica.config.node == voter and directory in ("", self.replica.directory_id)

    @property
    def is_alive(self) -> bool:
        process = self._process
        return process is not None and process.is_alive and not self.replica.failed.done()

    def after_tick(self) -> None:
        """Record what the last tick changed."""
        if self.replica.failed.done():
            return  # It has halted, and has sent nothing that was not durable.
        engine = self.replica.engine
        term = engine.term
        self.notice_snapshot()
        leads = term if engine.is_leader else None
        if leads != self._leads:
            self._leads = leads
            if leads is not None:
                self._world.note(f"{self._node} leads term {term}")
                self._record(LeaderSeen, term)
                self.keep_log()
        self._notice_lead()
        self._scrape_if_due()
        committed = engine.commit_index
        if leads is not None and committed > self._committed:
            self._observer.on_committed(self.replica, committed)
        self._committed = committed
        now = self._world.now
        if term != self._term or now >= self._seen_at + _SEEN_EVERY_SECONDS:
            self._term, self._seen_at = term, now
            self._record(NodeSeen, term, committed, engine.applied_index)

    def _record(
        self,
        kind: Callable[Concatenate[float, str, P], NodeEvent],
        *args: P.args,
        **named: P.kwargs,
    ) -> None:
        """Record an event of this node at the current time."""
        event = kind(self._world.now_ms, self._node, *args, **named)
        self._observer.observations.events.append(event)

    def _notice_lead(self) -> None:
        if not self.replica.is_leader:
            self._led_since = None
        elif self._led_since is None:
            self._led_since = self._world.now_ms, self.replica.machine.lease_now_ms
            self._observer.on_leading(self.replica)
            clock: Inside = self.replica.clock
            self._observer.on_clocks(self._node, 1 + len(clock._readings), clock._majority())

    def after_entry(self, index: int, entry: bytes, applied: Applied) -> None:
        self._observer.on_applied(index, applied, self.replica.machine.wall_now_ms)
        if self._applied < self._observer.time_reset_index <= index:
            self._times = (self._times[0], 0)
        self._applied = index
        log = self.replica.log
        term = log.term_at(index) if log.first_index <= index <= log.last_index else 0
        machine = self.replica.machine
        times = (machine.lease_now_ms, machine.wall_now_ms)
        if times[0] < self._times[0] or times[1] < self._times[1]:
            self._observer.on_time_back(self._node, self._times, times)
        self._times = times
        self._observer.on_time(self._node, machine.wall_now_ms)
        if self._led_since is not None and self.replica.is_leader:
            began_at_ms, lease_at_ms = self._led_since
            led_ms, aged_ms = self._world.now_ms - began_at_ms, machine.lease_now_ms - lease_at_ms
            self._observer.on_grace(self._node, led_ms, aged_ms)
        node_term = self.replica.engine.term
        self._record(AppliedEntry, index, term, crc32c(entry), machine.state_hash, node_term)

    def notice_snapshot(self) -> None:
        machine = self.replica.machine
        if machine is not self._machine:
            self._machine = machine
            index = self.replica.engine.applied_index
            self._world.note(f"{self._node} loads a snapshot of index {index}")
            self._record(SnapshotInstalled, index, machine.state_hash)

    def keep_log(self) -> None:
        log = self.replica.log
        entries = list(log.entries_from(log.first_index))
        terms = [entry.term for entry in entries]
        crcs = [crc32c(entry.command) for entry in entries]
        self._record(LogSeen, entries[0].index, terms, crcs, self._leads)

    def _scrape_if_due(self) -> None:
        """Render metrics and run all queries at random moments, as dashboards and Prometheus do.

        Each node is read at different log indexes, sometimes in the middle of an entry. A query
        that changes the state machine therefore makes replicas diverge, which the checks detect.
        """
        server = self._host.server
        if server is None or self._world.now < self._scrape_at:
            return
        self._scrape_at = self._next_scrape_time()
        machine: Inside = self.replica.machine
        # A scrape takes no virtual time, so its work must not count towards the node's next pause.
        work, machine._table.work = machine._table.work, 0
        server.metrics.page()
        read_everything(machine, _SCRAPE_SAMPLE_SIZE)
        machine._table.work = work

    def _next_scrape_time(self) -> float:
        return self._world.now + self._random.expovariate(1 / _SCRAPE_EVERY_SECONDS)
