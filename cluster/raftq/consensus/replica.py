"""One member of a Raft group, driven from the event loop.

A message, a proposal, a finished fsync or the timer wakes the pump, once for each turn of the loop:
first new entries, for which disks and peers wait; then elections, and PySyncObj's tick (commit,
apply, answer, send); then the entries that this has led to.
An error that makes this node unfit stops it at once: it falls silent, and `failed` tells the
process.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from raftq.consensus.background.pausable import PausableJob
from raftq.consensus.cluster_time import ClusterTime
from raftq.consensus.contract import CallHandler, ReplicaListener, ReplicaView
from raftq.consensus.leadership import Leadership
from raftq.consensus.members.member_changes import MemberChanges
from raftq.consensus.raft.member_list import MemberList
from raftq.consensus.readiness import Readiness
from raftq.consensus.replica_parts import Disk, Environment, Parts, ReplicaConfig
from raftq.consensus.snapshot_policy import snapshot_is_due
from raftq.consensus.timers import Timer, due_seconds, schedule_is_due, time_is_due
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.commands import Command, SetTimeBack
from raftq.protocol.errors import NoLeader, NotLeader
from raftq.protocol.idempotency import Mark
from raftq.protocol.replies import Reply

_log = logging.getLogger(__name__)

_LOOK_SECONDS: Final = 0.02


class RaftReplica:
    """A replica; implements `contract.Replica`. Construct it inside the running event loop.

    Args:
        config: Who this member is.
        disk: Its opened files.
        environment: Network, clocks and chance.
    """

    def __init__(self, config: ReplicaConfig, disk: Disk, environment: Environment) -> None:
        self.config = config
        self._loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[BaseException] = self._loop.create_future()
        """Gets the error that stopped this node."""
        self.parts = Parts(config, disk, environment, self)
        self._now = environment.clock
        self.leadership = Leadership(
            config.node, self.parts, environment.clock, environment.random, self.wake
        )
        self.changes = MemberChanges(config.node, self.leadership, self.parts.membership)
        self.time = ClusterTime(self.leadership)
        self._listener: ReplicaListener | None = None
        self._timer = Timer(self._loop, self._on_timer)
        self._pump_is_scheduled = False
        self._is_news_due = False
        self._is_running = False
        self._readiness = Readiness(self.leadership, config.times.timeout)
        self._loading: PausableJob[None] = PausableJob()
        """What loads the snapshot of the last run."""
        self._behind_entry: list[asyncio.Future[None]] = []
        """Who waits for the entry that is half applied."""

    # ------------------------------------------------------------ life

    async def start(self) -> None:
        """Load what is on disk, then join the peers."""
        while not self._loading.go_on(self.parts.engine.tick):  # It loads the snapshot.
            await asyncio.sleep(0)
        self._is_running = True
        self.parts.state.check_identity()
        self.parts.membership.follow()
        await self.parts.links.start(self.parts.router)
        self._on_timer()

    async def stop(self) -> None:
        """Leave the peers and let the running fsync end. Leadership is not handed over here."""
        self._fall_silent()
        await self.parts.forwarder.stop()
        await self.parts.links.stop()
        await self.parts.commit.drain()

    async def save(self, deadline: float) -> None:
        """Write a snapshot, if without one the next start would take long."""
        parts, written = self.parts, self.parts.snapshotter.written_total
        if len(parts.log) < limits.SNAPSHOT_AT_STOP_ENTRIES or not parts.snapshotter.may_begin:
            return
        parts.engine.request_snapshot()
        while parts.snapshotter.written_total == written and self._now() < deadline:
            if not self._is_running:
                return
            self.wake()
            await asyncio.sleep(_LOOK_SECONDS)

    def stop_with(self, error: BaseException) -> None:
        """Fall silent because this node cannot be trusted any more."""
        if not self.failed.done():
            _log.critical("replica_stopped", exc_info=error)
            self.failed.set_result(error)
            self.parts.router.is_silent = True
            self._fall_silent()

    def _fall_silent(self) -> None:
        self._is_running = self.leadership.is_leader = False
        self._let_in()
        self._timer.cancel()
        self.parts.proposer.lose_leadership()

    # ------------------------------------------------------------ contract.Replica

    @property
    def machine(self) -> Machine:
        """The replicated state; see the contract."""
        return self.parts.state.machine

    @property
    def base_index(self) -> int:
        """Where the machine began; see the contract."""
        return self.parts.state.base_index

    @property
    def wall_ms(self) -> int:
        """The cluster's wall time; see the contract."""
        return self.parts.clock.wall_ms

    @property
    def is_leader(self) -> bool:
        """Whether this node leads and may propose; see the contract."""
        return self.leadership.is_leader

    @property
    def applied_index(self) -> int:
        """The log index that `machine` reflects; see the contract."""
        return self.parts.engine.applied_index

    def attach(self, listener: ReplicaListener, handler: CallHandler) -> None:
        """Set who is told of changes and who executes forwarded calls."""
        self._listener = listener
        self.parts.forwarder.serve(handler)

    def propose(
        self, command: Command, deadline: float, mark: Mark | None = None
    ) -> "asyncio.Future[Reply]":
        """Replicate a command; see the contract."""
        if not self.leadership.is_leader or self._is_resting:
            raise self.leadership.not_leader()
        return self.parts.proposer.submit(command, deadline, mark)

    @property
    def _is_resting(self) -> bool:
        return self.leadership.is_transferring or self.time.is_resetting

    async def read_barrier(self, deadline: float) -> None:
        """Confirm leadership; see the contract."""
        if not self.leadership.is_leader:
            raise self.leadership.not_leader()
        confirmed: asyncio.Future[bool | None] = self._loop.create_future()

        def end(is_leader: bool | None) -> None:
            if not confirmed.done():
                confirmed.set_result(is_leader)

        self.parts.elector.confirm_read(end)
        self.wake()
        # Not `asyncio.timeout_at`, which costs more than all the rest of a confirmed read.
        timer = self._loop.call_at(deadline, end, None)
        try:
            is_leader = await confirmed
        finally:
            timer.cancel()
        if is_leader is None:
            raise NoLeader("leadership was not confirmed before the deadline")
        if not is_leader:
            raise self.leadership.not_leader()
        await self.between_entries()

    async def between_entries(self) -> None:
        """Return when no entry is half applied; see the contract."""
        while self._is_running and not self.parts.engine.is_between_entries:
            waiting: asyncio.Future[None] = self._loop.create_future()
            self._behind_entry.append(waiting)
            await waiting

    def _let_in(self) -> None:
        """Let those go on who wait for the end of an entry."""
        waiting, self._behind_entry = self._behind_entry, []
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def forward(
        self, call: Call, deadline: float, mark: Mark | None = None
    ) -> "asyncio.Future[Reply]":
        """Have the leader execute a call; see the contract."""
        leader = self.leadership.leader
        if leader is None:
            raise NoLeader("the cluster has no leader at the moment")
        if leader == self.config.node:
            raise NotLeader(f"{leader} is taking over", leader=leader)
        return self.parts.forwarder.forward(leader, call, deadline, mark)

    def ask(self, member: str, call: Call, deadline: float) -> "asyncio.Future[Reply]":
        """Have another member answer; see the contract."""
        return self.parts.forwarder.forward(member, call, deadline)

    async def transfer_leadership(self, deadline: float, to: str | None = None) -> bool:
        """Hand leadership over; see the contract."""
        return await self.leadership.transfer(deadline, to)

    async def add_member(self, node: str, address: str, deadline: float) -> None:
        """Add a node to the cluster; see the contract."""
        await self.changes.add(node, address, deadline)

    async def remove_member(self, node: str, deadline: float) -> None:
        """Remove a member from the cluster; see the contract."""
        await self.changes.remove(node, deadline)

    async def reset_time(self, command_for: Callable[[int], SetTimeBack], deadline: float) -> None:
        """Set the cluster's time back; see the contract."""
        await self.time.reset(command_for, deadline)

    def view(self) -> ReplicaView:
        """Return what this node knows right now."""
        links = self.parts.links.reachable()
        others = self.parts.membership.quorum.others
        reachable = {self.config.node: True, **{peer: links.get(peer, False) for peer in others}}
        engine = self.parts.engine
        return ReplicaView(
            node=self.config.node,
            leader=self.leadership.leader,
            is_leader=self.leadership.is_leader,
            has_quorum=self.leadership.has_quorum(),
            term=engine.term,
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            log_entries=len(self.parts.log),
            reachable=reachable,
            not_ready_reason=self._not_ready_reason(),
            lag_ms=self._readiness.lag_ms,
            troubles=self.parts.membership.troubles,
            disk_waited_seconds=self.parts.commit.waited_seconds,
        )

    @property
    def members(self) -> MemberList:
        """The member list in force."""
        return self.parts.membership.current

    @property
    def folder_id(self) -> str:
        """What tells this node's data folder from others that go by its id."""
        return self.parts.membership.folder

    def member_facts(self) -> Mapping[str, Mapping[str, str]]:
        """Return what each member said about itself when it was last met."""
        return {self.config.node: self.config.facts, **self.parts.router.facts}

    def _not_ready_reason(self) -> str | None:
        if self.failed.done():
            return f"stopped: {self.failed.result()}"
        if not self._loading.is_idle or self.parts.router.is_installing:
            return "loading a snapshot"
        if not self._is_running:
            return "not running"
        return self._readiness.reason()

    # ------------------------------------------------------------ the pump

    def wake(self) -> None:
        """Run the pump once in this turn of the loop."""
        if not self._pump_is_scheduled:
            self._pump_is_scheduled = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_is_scheduled = False
        if not self._is_running:
            return
        try:
            if self.parts.router.is_installing:
                self.parts.router.go_on_installing()
                self.wake()
                return
            self._write_entries()
            if not self.failed.done():
                self._tick()
                self._write_entries()
            if self._is_running and self._timer.is_open:
                self._timer.plan(None if self._is_busy() else self._due_seconds())
        except Exception as error:
            self.stop_with(error)

    def _write_entries(self) -> None:
        """Give new entries to the disk and the peers, who work on them while this node goes on."""
        parts = self.parts
        if self.leadership.is_leader and not self.leadership.waits_for_disk:
            parts.proposer.flush()
            if parts.membership.quorum.is_alone and not parts.proposer.is_idle:
                self.wake()  # A node alone hears no acks that would wake it.
        if parts.log.journal.needs_sync and not parts.log.sync_each:
            parts.commit.start(may_wait=not parts.engine.is_leader)
            parts.links.flush()

    def _tick(self) -> None:
        parts, engine = self.parts, self.parts.engine
        rounds = parts.elector.rounds_begun
        parts.elector.tick()
        if parts.elector.rounds_begun != rounds:
            parts.guard.send_news(repeated=True)  # In one packet with the heartbeats.
        engine.tick()
        if self._is_news_due:
            self._is_news_due = False
            engine.followers.send()
            parts.guard.send_news()
        if self._behind_entry and engine.is_between_entries:
            self._let_in()
        self._follow_leadership()
        if engine.applied_index < min(engine.commit_index, parts.log.last_index):
            self.wake()  # More was committed than one turn of the loop applies.
        if parts.membership.follow() and self._listener is not None:
            self._listener.on_leader_changed(self.view())

    def _on_timer(self) -> None:
        """Do what only time brings: elections, deadlines, due tasks, snapshots."""
        if not self._is_running:
            return
        try:
            if not self.parts.router.is_installing:
                self._look()
        finally:
            if not self._pump_is_scheduled:
                self._pump()  # It plans the next look.

    def _look(self) -> None:
        now = self._now()
        parts, leadership = self.parts, self.leadership
        parts.router.resume(now)
        parts.health.look()
        self.time.look(now)
        parts.membership.tell_trouble(parts.health.trouble)
        parts.elector.yields_to = leadership.better_leader()
        self._is_news_due = parts.guard.has_news
        parts.proposer.expire(now)
        if leadership.is_leader:
            parts.clock.look()
            leadership.waits_for_disk = leadership.waits_for_disk and self.changes.is_busy
            is_resting = self._is_resting or leadership.waits_for_disk
            if not is_resting and time_is_due(self.machine, parts.clock):
                parts.proposer.send_time()
            parts.membership.end_probations()
            if not is_resting and parts.membership.needs_entry():
                parts.proposer.send_time()
            if not is_resting and schedule_is_due(self.machine, parts.clock) and self._listener:
                self._listener.on_schedules_due()
            self.changes.look()
        else:
            parts.membership.part_with_strays()
        if snapshot_is_due(parts, self.config):
            parts.engine.request_snapshot()

    def _is_busy(self) -> bool:
        """Tell whether something is under way that the timer must look at often."""
        parts = self.parts
        if self.leadership.is_undecided:
            return True
        if not parts.snapshotter.is_idle or parts.router.has_paused:
            return True
        if not self.leadership.is_leader:
            return False
        if self.leadership.is_transferring or self.changes.is_busy or self.members.learners:
            return True
        is_told = parts.proposer.is_idle and not parts.guard.has_news
        return not is_told or bool(parts.membership.trust.untrusted)

    def _due_seconds(self) -> float:
        """Return how long nothing falls due, as far as is known now."""
        seconds = self.parts.elector.due_at - self._now()
        if self.leadership.is_leader:
            seconds = min(seconds, due_seconds(self.machine, self.parts.clock))
        return seconds

    def on_durable(self) -> None:
        """A sync ended: acks may leave, and a leader may find that it can commit."""
        if self._is_running:
            may_commit = bool(self.parts.guard.ahead_of_disk)
            self.parts.guard.on_durable()
            if may_commit or self.parts.log.journal.needs_sync:
                self.wake()

    def on_entry(self, index: int, entry: bytes) -> Applied:
        """Apply a committed entry and tell the listener."""
        applied = self.parts.state.apply(index, entry)
        self.parts.clock.applied(self.machine.wall_now_ms)
        if self._listener is not None:
            self._listener.on_applied(applied)
        return applied

    # ------------------------------------------------------------ leadership

    def _follow_leadership(self) -> None:
        """Notice what the last tick changed, and tell the listener."""
        # Also after a snapshot, which may have a time that was set back.
        self.parts.clock.applied(self.machine.wall_now_ms)
        self._readiness.look()
        if self.leadership.follow() and self._listener is not None:
            self._listener.on_leader_changed(self.view())
