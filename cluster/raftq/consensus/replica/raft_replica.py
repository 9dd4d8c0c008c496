"""One member of a Raft group: its components, and the events that drive them.

Replication reacts to four events, and handles each in one callback:

- Proposals become an entry, which goes to the peers and the disk (`_on_proposals`).
- On a follower, received entries are written, synced and acknowledged (`on_messages`).
- On a leader, acks commit entries, which are applied and answered (`on_messages`).
- A completed fsync releases the acks that waited for it (`on_durable`).

Everything else is *coordination*: elections, leadership, membership, readiness and snapshots. It
runs on a timer, and when one of its inputs changes (`wake`).

A fatal error stops the node immediately: it sends nothing more, and `failed` notifies the process.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from raftq.consensus.background.pausable import PausableJob
from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.clocks.steady_clock import SteadyClock
from raftq.consensus.contract import CallHandler, ReplicaListener, ReplicaView
from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.guards.probation import Probation
from raftq.consensus.health.divergence import DivergenceDetector, dispute_advice
from raftq.consensus.health.node_health import NodeHealth
from raftq.consensus.health.resolution import Resolution, StateTransfer
from raftq.consensus.leader.cluster_time import ClusterTime
from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.leader.member_changes import MemberChanges
from raftq.consensus.leader.proposer import AckDelay, Proposer
from raftq.consensus.members.data_directories import DataDirectories
from raftq.consensus.members.membership import Introduction, Membership
from raftq.consensus.raft.member_list import MemberHistory, MemberList
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.replica.config import Disk, Environment, ReplicaConfig, bootstrap_list
from raftq.consensus.replica.group_commit import SPACE_RETRY_SECONDS, GroupCommit
from raftq.consensus.replica.message_router import MessageRouter
from raftq.consensus.replica.readiness import Readiness
from raftq.consensus.replica.snapshot_policy import snapshot_is_due
from raftq.consensus.replica.timers import (
    CoalescedCall,
    Timer,
    due_seconds,
    schedule_is_due,
    time_is_due,
)
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.consensus.syncobj.engine import Engine
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import Call, ResolveDispute
from raftq.protocol.commands import Command, SetTimeBack
from raftq.protocol.errors import Conflict, ErrorReason, NoLeader, NotLeader, NotReady, StorageError
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import Reply

_log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.02
_APPLY_BATCH_ENTRIES: Final = 8
"""Larger batches save little more CPU, and delay the next append: 32 nearly doubled the p99."""
_COMMIT_UPDATE_SECONDS: Final = 0.01
"""How long after its last entry a leader expects another one to carry the commit index."""


class RaftReplica:
    """Implements `contract.Replica`, which documents the methods.

    Construct it inside the running event loop. Nothing runs until `start`.
    """

    def __init__(self, config: ReplicaConfig, disk: Disk, environment: Environment) -> None:
        self.config = config
        self._loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[BaseException] = self._loop.create_future()
        """Resolves to the error that stopped this node."""
        self._disk = disk
        self._now = environment.clock
        self._writing = CoalescedCall(self._loop, partial(self._run, self._on_proposals))
        self._committing = CoalescedCall(self._loop, partial(self._run, self._commit_and_apply))
        self._coordination = CoalescedCall(self._loop, self._coordinate)

        # The components depend on each other in cycles. The lambdas and `router.join` close those.
        self.links = environment.links
        self.links.keepalives.election_timeout = config.times.timeout
        self.progress = ProgressTracker()
        boot_id = f"{environment.random.getrandbits(64):016x}"
        if not disk.identity.directory_id:
            disk.identity.record_directory_id(f"{environment.random.getrandbits(128):032x}")
        self.state = ReplicatedState(
            disk.identity,
            command_at=lambda index: self.log.command_at(index),
            open_log=disk.journal.open_segments,
            on_install=self._on_state_installed,
        )
        self.machine: Machine = self.state.machine
        self.base_index = self.state.base_index
        history = MemberHistory(bootstrap_list(config, disk.identity))
        self.log = RaftLog(
            disk.journal, disk.vote, disk.snapshots.read_meta(), sync_each=False, members=history
        )
        self.snapshotter = Snapshotter(
            disk.snapshots,
            history,
            self.state,
            environment.background,
            clock=environment.clock,
            followers_passed=lambda index: self.leadership.followers_passed(index),
        )
        self.router = MessageRouter(
            self.links,
            self.progress,
            boot_id,
            clock=environment.clock,
            on_messages=self.on_messages,
            wake=self.wake,
            stop_with=self.stop_with,
        )
        self.engine = Engine(
            config.node,
            [member for member in config.members if member != config.node],
            self.log,
            self.on_entry,
            self.snapshotter,
            progress=self.progress,
            outbox=self.router,
            heartbeat=config.times.heartbeat,
            fallback=2 * config.times.timeout,
            on_state=self._on_role_changed,
        )
        self.guard = Guard(self.engine, self.log, self.router, self.progress)
        founds_at = environment.clock() + config.founding_seconds
        probation = Probation(
            disk.identity,
            term=lambda: self.log.stored_term,
            expects_others=lambda: (
                environment.clock() < founds_at and not all(self.links.reachable().values())
            ),
        )
        self.steady_clock = SteadyClock(
            environment.wall_ms,
            environment.uptime or environment.clock,
            lambda: self.clock.carried_ms,
        )
        self.clock: LeaderClock = LeaderClock(
            monotonic=environment.uptime or environment.clock,
            own_wall_ms=self.steady_clock.read,
            majority=lambda: self.elector.quorum.majority,
            voters=lambda: self.elector.quorum.voters,
            own_held_jump_ms=lambda: self.steady_clock.held_jump_ms,
        )
        self.commit = GroupCommit(
            disk.journal,
            offload=environment.offload,
            clock=environment.clock,
            on_durable=self.on_durable,
            on_failure=self.stop_with,
        )
        self.health = NodeHealth(
            config.times.timeout,
            sync_waited=lambda: self.commit.waited_seconds,
            clock=environment.clock,
            journal_lacks_space=lambda: disk.journal.lacks_space,
            vote_lacks_space=lambda: not disk.vote.has_copy,
        )
        self.elector = Elector(
            self.engine,
            self.log,
            config.times,
            self.clock,
            self.progress,
            probation,
            self.health,
            clock=environment.clock,
            random=environment.jitter or environment.random.random,
            send=self.router.send,
        )
        self.membership = Membership(
            Introduction(
                config.node, self.directory_id, boot_id, config.metadata, config.addresses
            ),
            history,
            disk.identity,
            probation,
            self.engine,
            self.elector,
            self.guard,
            self.links,
            self.progress,
            DataDirectories(environment.clock),
            send=self.router.send,
            stop_with=self.stop_with,
            applied_version=lambda: self.state.machine.entry_version,
        )
        self.forwarder = Forwarder(self.router.send, environment.clock)
        self.divergence = DivergenceDetector(
            config.node,
            self.state.hashes,
            send=self.router.send,
            is_linked=self.links.is_linked,
            clock=environment.clock,
            has_data=lambda: disk.identity.cluster_id is not None,
        )
        self.resolution = Resolution(
            config.node,
            clock=environment.clock,
            divergence=self.divergence,
            engine=self.engine,
            snapshotter=self.snapshotter,
            transfer=StateTransfer(
                self.links,
                self.engine,
                disk.snapshots,
                self.snapshotter,
                request_snapshot=self.request_snapshot,
            ),
            marker=disk.divergence_marker,
            preserve=environment.preserve,
            reload=self._reload_state,
            stop_with=self.stop_with,
        )
        self.router.join(
            self.engine,
            self.guard,
            self.elector,
            self.forwarder,
            self.membership,
            self.divergence,
            self.resolution,
            self.snapshotter.identity,
        )
        self.proposer = Proposer(
            self.clock,
            self.state,
            propose=self.engine.propose,
            wake=self._writing.schedule,
            entry_version=lambda: self.membership.entry_version,
        )
        self._ack_delay = AckDelay(
            self.proposer,
            is_awaited=self._is_next_entry_awaited,
            may_wait=lambda token: self.state.machine.ack_may_wait(token),
            wake=self._writing.schedule,
        )
        self.leadership = Leadership(
            config.node,
            environment.random,
            now=environment.clock,
            wake=self.wake,
            engine=self.engine,
            elector=self.elector,
            guard=self.guard,
            progress=self.progress,
            membership=self.membership,
            links=self.links,
            state=self.state,
            proposer=self.proposer,
            forwarder=self.forwarder,
            leader_clock=self.clock,
            health=self.health,
            divergence=self.divergence,
        )
        self.changes = MemberChanges(config.node, self.leadership, self.membership)
        self.time = ClusterTime(
            self.leadership, self.engine, self.state, self.proposer, self.clock, self.steady_clock
        )

        self._listener: ReplicaListener | None = None
        self._timer = Timer(self._loop, self._on_timer)
        self._proposed_at = 0.0
        self._space_retry_at = 0.0
        self._steady_position: object = None
        """The engine's position after the last coordination, or None if it was not steady."""
        self._is_commit_update_due = False
        self._is_running = False
        self._readiness = Readiness(
            self.leadership,
            self.engine,
            self.guard,
            self.elector,
            self.health,
            config.times.timeout,
        )
        self._loading: PausableJob[None] = PausableJob()
        """Loads the snapshot at startup."""
        self._readers_may_continue = asyncio.Event()
        """Cleared by a reader that waits for a partly applied entry."""

    # ------------------------------------------------------------ lifecycle

    async def start(self) -> None:
        """Load the state from disk, then connect to the peers."""
        # Listen first, so that empty nodes do not found another cluster during a long load.
        await self.links.start(self.router)
        while not self._loading.resume(self.engine.tick):  # The first tick loads the snapshot.
            await asyncio.sleep(0)
        self._is_running = True
        self.state.check_identity()
        self.membership.follow()
        self._on_timer()

    async def stop(self) -> None:
        """Disconnect and wait for the running fsync. This does not transfer leadership."""
        self.halt()
        await self.forwarder.stop()
        await self.links.stop()
        await self.commit.drain()

    @property
    def oldest_stored_index(self) -> int:
        return min(self.log.first_index, self.log.journal.first_index or self.log.first_index)

    def end_segment(self) -> None:
        self.log.journal.end_segment()

    @property
    def _may_snapshot(self) -> bool:
        """A snapshot of a doubtful state would replace the log from which it can be recomputed."""
        is_doubtful = self.divergence.is_suspended or self.divergence.disputing_peers
        return self.snapshotter.may_begin and not (is_doubtful or self.engine.is_replacing_state)

    def request_snapshot(self) -> None:
        if self._may_snapshot:
            self.engine.request_snapshot()
            self.wake()

    async def save(self, deadline: float) -> None:
        """Write a snapshot if the next start would be slow without one."""
        written = self.snapshotter.written_total
        if len(self.log) < limits.SNAPSHOT_AT_STOP_ENTRIES or not self._may_snapshot:
            return
        if self.health.is_full:
            return  # The snapshot would fail, and this would wait until the deadline.
        self.engine.request_snapshot()
        while self.snapshotter.written_total == written and self._now() < deadline:
            if not self._is_running:
                return
            self.wake()
            await asyncio.sleep(_POLL_SECONDS)

    def stop_with(self, error: BaseException) -> None:
        """Stop taking part in the cluster because of a fatal error."""
        if not self.failed.done():
            _log.critical("replica_stopped", exc_info=error)
            self.failed.set_result(error)
            self.router.is_silent = True
            self.halt()

    def halt(self) -> None:
        """Stop all work at once, including the load of a snapshot. `stop` must follow."""
        self._is_running = False
        self.leadership.stop()
        self.resolution.stop()
        self._readers_may_continue.set()
        self._timer.cancel()
        self.proposer.lose_leadership()

    # ------------------------------------------------------------ contract.Replica

    @property
    def wall_ms(self) -> int:
        return self.clock.wall_ms

    @property
    def is_leader(self) -> bool:
        return self.leadership.is_leader

    @property
    def applied_index(self) -> int:
        return self.engine.applied_index

    def attach(self, listener: ReplicaListener, handler: CallHandler) -> None:
        self._listener = listener
        self.elector.has_waiters = lambda: listener.has_waiters
        self.forwarder.serve(handler)

    def propose(
        self, command: Command, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        if not self.leadership.is_leader or self._proposals_are_paused:
            raise self.leadership.not_leader()
        return self.proposer.submit(command, deadline, idempotency_key)

    def end_delays(self) -> None:
        self._ack_delay.end()
        if self.engine.applied_index < self.engine.commit_index:
            self._committing.schedule()

    def _is_next_entry_awaited(self) -> bool:
        return self.elector.has_readers or self._proposals_are_paused or not self.is_between_entries

    @property
    def _proposals_are_paused(self) -> bool:
        return self.leadership.is_transferring or self.time.is_resetting

    async def read_barrier(self, deadline: float) -> None:
        if not self.leadership.is_leader:
            raise self.leadership.not_leader()
        confirmed: asyncio.Future[bool | None] = self._loop.create_future()

        def end(is_leader: bool | None) -> None:
            if not confirmed.done():
                confirmed.set_result(is_leader)

        self.elector.confirm_read(end)
        self.wake()
        # `asyncio.timeout_at` would cost more than all the rest of a confirmed read.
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

    @property
    def is_between_entries(self) -> bool:
        return self.engine.is_between_entries

    async def between_entries(self) -> None:
        if self.engine.applied_index < self.engine.commit_index:
            self._committing.run_unless_scheduled()  # A reader must not wait for the next batch.
        while self._is_running and not self.engine.is_between_entries:
            self._readers_may_continue.clear()
            await self._readers_may_continue.wait()
        if self.divergence.is_suspended:
            raise self._suspension_error()

    def forward(
        self, call: Call, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        if self.divergence.is_disputed:
            raise self._suspension_error()
        leader = self.leadership.leader
        if leader is None:
            raise NoLeader("the cluster has no leader at the moment")
        if leader == self.config.node:
            raise NotLeader(f"{leader} is taking over", leader=leader)
        return self.forwarder.forward(leader, call, deadline, idempotency_key)

    def ask(self, member: str, call: Call, deadline: float) -> asyncio.Future[Reply]:
        return self.forwarder.forward(
            member, call, deadline, is_progressing=lambda: self.links.is_reply_arriving(member)
        )

    async def transfer_leadership(self, deadline: float, to: str | None = None) -> bool:
        return await self.leadership.transfer(deadline, to)

    def is_fit_to_lead(self, member: str, index: int) -> bool:
        is_healthy = not self.membership.problems.get(member)
        return is_healthy and self.leadership.followers_matched().get(member, -1) >= index

    async def add_member(self, node: str, address: str, deadline: float) -> None:
        await self.changes.add(node, address, deadline)

    async def remove_member(self, node: str, deadline: float) -> None:
        await self.changes.remove(node, deadline)

    async def reset_time(self, command_for: Callable[[int], SetTimeBack], deadline: float) -> None:
        await self.time.reset(command_for, deadline)

    async def resolve_dispute(self, node: str, deadline: float) -> Reply | None:
        """Rebuild the others from `node`. Return its status, or None if it is this node."""
        if node not in self.members.members:
            members = ", ".join(sorted(self.members.members))
            raise Conflict(f"{node} is not a member; the members are {members}")
        if old := ", ".join(self.divergence.old_peers):
            raise Conflict(f"some nodes are too old to resolve a dispute; upgrade {old} first")
        # The node may be restarting because an earlier attempt of this call has chosen it.
        await self.resolution.wait_until(
            lambda: self._is_running and (node == self.config.node or self.links.is_linked(node)),
            deadline,
            Conflict(
                f"{node} cannot be reached; let it start, or choose another node if it is lost"
            ),
        )
        if node == self.config.node:
            await self.resolution.choose_own_state(deadline, lambda: self.router.is_installing)
            return None
        return await self.ask(node, ResolveDispute(node), deadline)

    @property
    def suggested_winner(self) -> str:
        """The node to choose in a dispute: the leader, whose state the clients have seen."""
        reachable = filter(self.links.is_linked, self.members.members)
        return self.leadership.leader or min([self.config.node, *reachable])

    def _suspension_error(self) -> NotReady:
        node = self.config.node
        if not self.divergence.is_disputed:
            return NotReady(f"{node} has yet to be rebuilt from another node", node=node)
        advice = dispute_advice(self.suggested_winner, self.machine.groups.number)
        text = f"the replicas disagree about the state: {advice}"
        return NotReady(text, node=node, reason=ErrorReason.STATE_DISPUTED)

    async def _reload_state(self) -> None:
        """Replace the state with the current snapshot, and recheck which nodes are outdated."""
        self.router.install(self.engine.reload_state)
        self.wake()
        while self.router.is_installing:
            await asyncio.sleep(_POLL_SECONDS)
        self.divergence.compare_generations()

    def view(self) -> ReplicaView:
        links = self.links.reachable()
        others = self.membership.quorum.others
        reachable = {self.config.node: True, **{peer: links.get(peer, False) for peer in others}}
        engine = self.engine
        return ReplicaView(
            node=self.config.node,
            leader=self.leadership.leader,
            is_leader=self.leadership.leads_current_term,
            has_quorum=not self.leadership.has_stopped and self.leadership.has_quorum(),
            term=self.log.stored_term,  # The engine adopts a term before it is stored.
            commit_index=engine.commit_index,
            applied_index=engine.applied_index,
            log_entries=len(self.log),
            reachable=reachable,
            not_ready_reason=self._not_ready_reason(),
            lag_ms=self._readiness.lag_ms,
            problems=self.membership.problems,
            disk_waited_seconds=self.commit.waited_seconds,
        )

    @property
    def members(self) -> MemberList:
        return self.log.members.current

    @property
    def directory_id(self) -> str:
        """The id that distinguishes this data directory from others with the same node id."""
        return self._disk.identity.directory_id

    def member_metadata(self) -> Mapping[str, Mapping[str, str]]:
        """Return the metadata from each member's latest hello."""
        return {self.config.node: self.config.metadata, **self.router.metadata}

    @property
    def is_loading_snapshot(self) -> bool:
        return not self._loading.is_idle or self.router.is_installing

    def _not_ready_reason(self) -> str | None:
        if self.failed.done():
            return f"stopped: {self.failed.result()}"
        if self.is_loading_snapshot:
            return "loading a snapshot"
        if not self._is_running:
            return "not running"
        if self.divergence.is_suspended:
            return self._suspension_error().message
        if advice := self.membership.join_advice:
            return f"not a member yet: {advice}"
        return self._readiness.reason()

    # ------------------------------------------------------------ replication

    def _on_proposals(self) -> None:
        self._write_entries()
        self._plan_timer()
        if self.log.sync_each and self.proposer.entries_in_flight:
            self._committing.run_unless_scheduled()  # A single voter receives no acks.

    def _write_entries(self) -> None:
        """Pass new entries to the peers and the disk, which process them in parallel."""
        proposer = self.proposer
        if (
            self.leadership.is_leader
            and not self.leadership.waits_for_disk
            and proposer.has_waiting
            and not self._ack_delay.holds()
        ):
            self.links.cork()
            proposer.flush()
            self.links.flush()
            self._proposed_at = self._now()
        if not self.log.sync_each and self.log.journal.needs_sync:
            # A leader with several entries in flight must not block on the fsync.
            self.commit.start(may_wait=proposer.entries_in_flight <= 1)

    def on_messages(self) -> None:
        """React to the peer messages of one read, which the router has passed on."""
        self._run(self._on_messages)

    def _on_messages(self) -> None:
        engine = self.engine
        if engine.is_leader:
            if engine.commit_index < self.log.last_index:
                self._committing.run_unless_scheduled()
            is_steady = self._steady_position is not None
        else:
            self._write_entries()
            self._follow_commit_index()
            is_steady = engine.position == self._steady_position
        if not is_steady:
            self.wake()

    def on_durable(self) -> None:
        """Release acks after an fsync. A leader may now be able to commit."""
        if self._is_running:
            may_commit = self.guard.has_held_acks
            self.links.cork()
            self.guard.on_durable()
            self.links.flush()
            if self.log.journal.needs_sync:
                self._writing.schedule()
            if may_commit:
                self._committing.run_unless_scheduled()

    def _follow_commit_index(self) -> None:
        """Apply committed entries on a follower: at once if that matters, or else in a batch.

        A batch is cheaper than its entries one by one, and leaves the CPU to the next append. The
        periodic tick applies a batch that stays incomplete.
        """
        if behind := self.engine.commit_index - self.engine.applied_index:
            listener = self._listener
            if behind >= _APPLY_BATCH_ENTRIES or listener is None or listener.has_waiters:
                self._committing.schedule()
        self._readiness.tick()

    def _commit_and_apply(self) -> None:
        """Advance a leader's commit index, and apply what fits into this event-loop iteration."""
        engine = self.engine
        engine.commit()
        self._after_applying()
        if engine.is_leader:
            self.elector.finish_reads()
            self._plan_timer()
        else:
            self._readiness.tick()
        if self._steady_position is None:
            self.wake()

    def _after_applying(self) -> None:
        engine = self.engine
        if not self._readers_may_continue.is_set() and engine.is_between_entries:
            self._readers_may_continue.set()
        if engine.is_replacing_state and engine.is_between_entries:
            return
        applied_index = engine.applied_index
        if applied_index < self.log.last_index and applied_index < engine.commit_index:
            self._committing.schedule()

    def _run(self, step: Callable[[], None]) -> None:
        """Run a step of replication. After a snapshot is installed, coordination catches up."""
        if self._is_running and not self.router.is_installing:
            try:
                step()
            except Exception as error:
                self.stop_with(error)

    # ------------------------------------------------------------ coordination

    def wake(self) -> None:
        """Schedule coordination, because one of its inputs has changed."""
        self._coordination.schedule()

    def _coordinate(self) -> None:
        if not self._is_running:
            return
        self.links.cork()
        try:
            self.links.check_liveness(self._now())
            if self.router.is_installing:
                self.router.resume_install()
                self.wake()
                return
            if self.router.has_paused:
                self.router.resume(self._now())
            self._write_entries()
            if not self.failed.done():
                self._tick()
                self._write_entries()
            if self.log.sync_each and not self.proposer.is_idle:
                self._committing.schedule()
            self._plan_timer()
        except Exception as error:
            self.stop_with(error)
        finally:
            self.links.flush()

    def _tick(self) -> None:
        engine = self.engine
        rounds = self.elector.heartbeat_round
        self.elector.tick()
        if self.elector.heartbeat_round != rounds:
            self.guard.flush_commit_updates(repeated=True)  # Share a packet with the heartbeats.
        engine.tick()
        if self._is_commit_update_due:
            self._is_commit_update_due = False
            engine.replicate()
            self.guard.flush_commit_updates()
        self._after_applying()
        self.elector.finish_reads()
        self._follow_leadership()
        if self.membership.follow() and self._listener is not None:
            self._listener.on_leader_changed(self.view())
        # A takeover, an uncommitted member list and a pending snapshot wait for replication.
        is_settled = self.log.members.index <= engine.commit_index and not engine.wants_snapshot
        is_steady = is_settled and not self.leadership.is_undecided
        self._steady_position = engine.position if is_steady else None

    def _plan_timer(self) -> None:
        if self._timer.is_open and self._is_running:
            self._timer.plan(None if self._is_busy() else self._due_seconds())

    def _on_timer(self) -> None:
        """Do the time-driven work: elections, deadlines, due tasks and snapshots."""
        if not self._is_running:
            return
        try:
            if not self.router.is_installing:
                self._compare_state_hashes()
                if not self.failed.done():
                    self._run_periodic_checks()
        except StorageError as error:
            self.stop_with(error)
        finally:
            self._coordination.run_unless_scheduled()  # It also schedules the timer.

    def _compare_state_hashes(self) -> None:
        """Stop permanently if this node's state differs from that of a majority."""
        divergence = self.divergence.check(
            self.machine,
            self.engine.applied_index,
            self.log.members.current,
            is_between_entries=self.engine.is_between_entries,
        )
        if divergence is None:
            return
        marker = self._disk.divergence_marker
        error = marker.error(str(divergence))
        _log.critical("state_diverged", extra={"index": divergence.index, "reason": error.message})
        try:
            marker.write(str(divergence))
        except OSError as write_error:
            # The comparison stops the node again after a restart.
            _log.error("divergence_marker_not_written", extra={"reason": str(write_error)})
        self.stop_with(error)

    def _run_periodic_checks(self) -> None:
        now = self._now()
        leadership = self.leadership
        self._retry_on_full_disk(now)
        self.log.remove_dropped_segment()
        problem = self.health.tick()
        self.time.tick(now)
        self.resolution.tick(self.links.reachable)
        self.membership.report_problem(problem or self.resolution.problem)
        self.elector.yields_to = leadership.successor_if_unhealthy()
        is_quiet = now - self._proposed_at >= _COMMIT_UPDATE_SECONDS
        self._is_commit_update_due = is_quiet and self.guard.has_commit_updates
        self.proposer.expire(now)
        if leadership.is_leader:
            self.clock.tick()
            leadership.waits_for_disk = leadership.waits_for_disk and self.changes.is_busy
            is_paused = self._proposals_are_paused or leadership.waits_for_disk
            if not is_paused and time_is_due(self.machine, self.clock):
                self.proposer.send_time()
                self._ack_delay.end()
            self.membership.end_probations()
            if not is_paused and self.membership.needs_entry():
                self.proposer.send_time()
            if not is_paused and schedule_is_due(self.machine, self.clock) and self._listener:
                self._listener.on_schedules_due()
            self.changes.tick()
        else:
            self.membership.disconnect_unknown_replicas()
        is_due = snapshot_is_due(
            self.config,
            self.log,
            self.state,
            self.snapshotter,
            applied_index=self.engine.applied_index,
            is_sending=self.router.is_sending_snapshot,
        )
        if is_due and self._may_snapshot:
            self.engine.request_snapshot()

    def _retry_on_full_disk(self, now: float) -> None:
        """Repeat the writes for which the disk had no space, if there are any."""
        if self.log.journal.lacks_space:
            self.commit.start()
        # The writes below are synchronous, so a stalled disk would block the event loop.
        if now >= self._space_retry_at and not self.health.is_stalled:
            self._space_retry_at = now + SPACE_RETRY_SECONDS
            self._disk.vote.ensure_copy()
            self._disk.identity.store_deferred()

    def _is_busy(self) -> bool:
        """Return whether work is in progress that the timer must poll frequently."""
        if self.leadership.is_undecided:
            return True
        if not self.snapshotter.is_idle or self.router.has_paused:
            return True
        if not self.leadership.is_leader:
            return False
        if self.leadership.is_transferring or self.changes.is_busy or self.members.learners:
            return True
        is_up_to_date = self.proposer.is_idle and not self.guard.has_commit_updates
        return not is_up_to_date or bool(self.membership.trust.untrusted)

    def _due_seconds(self) -> float:
        """Return the time until the next known deadline."""
        seconds = self.elector.due_at - self._now()
        if self.leadership.is_leader:
            seconds = min(seconds, due_seconds(self.machine, self.clock))
        return seconds

    def _on_state_installed(self) -> None:
        self.machine, self.base_index = self.state.machine, self.state.base_index

    def on_entry(self, index: int, entry: bytes) -> Applied:
        """Apply a committed entry and notify the listener."""
        applied = self.state.apply(index, entry)
        self.clock.applied(self.state.machine.wall_now_ms)
        if self._listener is not None:
            self._listener.on_applied(applied)
        return applied

    # ------------------------------------------------------------ leadership

    def _follow_leadership(self) -> None:
        """Process what the last tick changed, and notify the listener."""
        # This also covers a loaded snapshot, whose time may have been set back.
        self.clock.applied(self.machine.wall_now_ms)
        self._readiness.tick()
        if self.leadership.follow() and self._listener is not None:
            self._listener.on_leader_changed(self.view())

    def _on_role_changed(self) -> None:
        """Called by the engine in the middle of its work."""
        self.router.on_role_changed()
        if self._is_running:
            self.wake()
        if self.engine.is_leader:
            self.guard.on_leadership()
            self.membership.on_leadership()
