"""Executes a call on any node: locally on the leader, and by forwarding on a follower.

The leader admits and proposes commands, holds long polls, and confirms its leadership with a quorum
before a read. A follower forwards everything except stale reads and waits for results.
"""

import asyncio
import logging
import traceback
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final, TypeAlias, cast

from msgspec import structs

from raftq.common.addresses import address_text, parse_address
from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.contract import Replica, ReplicaView
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import (
    AddMember,
    AnnounceWorker,
    Call,
    ChangesCall,
    ClusterCall,
    LeaseCall,
    MemberCall,
    MembersCall,
    PayloadCall,
    ReadCall,
    RemoveMember,
    ResetTime,
    ResolveDispute,
    Restart,
    ResultCall,
    TaskCall,
    TransferLeadership,
    may_wait,
)
from raftq.protocol.commands import (
    ChosenSweep,
    DeleteQueue,
    Enqueue,
    EnqueueParts,
    GroupDeleteQueue,
    GroupSweep,
    Requeue,
    RequeueItem,
    Sweep,
)
from raftq.protocol.errors import (
    Conflict,
    ErrorReason,
    InvalidRequest,
    NotLeader,
    NotReady,
    RaftqError,
    ShuttingDown,
)
from raftq.protocol.feeds import FeedRead
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.groups import AssignGroups, PutGroup, SpreadQueue
from raftq.protocol.history import (
    Coverage,
    Erase,
    FindingsCall,
    HistoryCall,
    HistoryRead,
    TaskFindings,
)
from raftq.protocol.idempotency import IdempotencyKey, IdempotencyKeySource, new_idempotency_key
from raftq.protocol.operations import (
    CHANGES_NOTHING,
    NEEDS_IDEMPOTENCY_KEY,
    Admission,
    Execution,
    calls_with,
)
from raftq.protocol.replies import (
    ClusterStatus,
    Done,
    Leased,
    NodeTokens,
    Reply,
    Settled,
    TaskStatus,
)
from raftq.protocol.stacks import ReportStacks
from raftq.protocol.upgrades import naming_nodes_behind
from raftq.protocol.values import ValuesCall
from raftq.server.access.audit import Audit
from raftq.server.admission.checks import ClientCommand, admit, is_command
from raftq.server.admission.chosen_tasks import choose_tasks, needs_choice
from raftq.server.admission.client_memory import ClientMemory
from raftq.server.admission.evicted_tasks import EvictedTasks
from raftq.server.admission.first_responses import answer_retry
from raftq.server.admission.overload import LoadShedder
from raftq.server.admission.reserve import Reserve
from raftq.server.admission.result_release import ResultRelease
from raftq.server.events.hub import EventHub
from raftq.server.feeds.readers import FeedReaders
from raftq.server.history.answers import Answers
from raftq.server.history.erasing import Erasing
from raftq.server.history.link import HistoryConfig
from raftq.server.history.local import History, peer_call_of
from raftq.server.monitoring.findings import TaskProblems
from raftq.server.preferred_leader import PreferredLeader
from raftq.server.presence.queue_expiry import QueueExpiry
from raftq.server.queries import Queries, is_read
from raftq.server.retries import Retries
from raftq.server.schedules.firing import Firing, time_back_command
from raftq.server.waiting.lease_waiters import LeaseWaiters

_log = logging.getLogger(__name__)

_AboutMember: TypeAlias = MemberCall | ChangesCall | ResolveDispute
_TRANSFER_TIMEOUT_SECONDS: Final = 3.0
_PAYLOAD_READS_MAX: Final = 4
"""Each read loads its own copy of a payload, before the size of its response is known."""
_GROUP_CHANGES: Final = frozenset({PutGroup, SpreadQueue})
_SWEEPS: Final = frozenset({Sweep, GroupSweep})
_NEW_TASKS: Final = calls_with(Admission.NEW_TASKS)
_FEED_READS: Final = calls_with(Execution.FEED)


def wait_seconds(call: Call) -> float:
    """Return how long a call may long-poll in addition to its timeout."""
    return call.wait_ms / 1_000 if may_wait(call) else 0.0


class Service:
    """Executes calls. It implements `ReplicaListener` and handles the calls forwarded to this node.

    Args:
        cluster_status: Returns this node's view of the cluster.
        reserve: Reports and rations the node's remaining disk space and memory.
        random: The source of retry jitter and idempotency keys.
        history_config: Where and how long finished tasks are kept. None keeps no history.
        tokens: Returns the API tokens of this node.
    """

    def __init__(
        self,
        replica: Replica,
        cluster_status: Callable[[], ClusterStatus],
        reserve: Reserve,
        random: Random,
        history_config: HistoryConfig | None = None,
        tokens: Callable[[], NodeTokens] = NodeTokens,
    ) -> None:
        self._replica = replica
        self._cluster_status = cluster_status
        self._tokens = tokens
        self._reserve = reserve
        self._random = random
        self._loop = asyncio.get_running_loop()
        self._retries = Retries(random)
        self._shedder = LoadShedder(replica, self._replicate)
        self.history = History(replica, history_config)
        self.waiters = LeaseWaiters(replica, reserve.memory_left, self.history, reserve.room)
        self.audit = Audit(lambda: replica.wall_ms, self.history)
        self.firing = Firing(replica)
        self.queries = Queries(replica, self.history, self.waiters.gate.reason)
        evicted = EvictedTasks(
            replica,
            self.queries.lookups,
            submit=self._propose,
            shortage=lambda: reserve.recall_error(replica.machine),
            explain=self._explained,
        )
        self.propose: Final = evicted.propose
        """Admits a command on the leader and replicates it. If it raises a `RaftqError`, the
        command was rejected and had no effect; see `admit`."""
        self.result_release = ResultRelease(
            replica,
            self.history,
            voters=lambda: [node.id for node in cluster_status().nodes if node.is_voter],
            memory_is_full=lambda: reserve.memory_left(limits.MEMORY_FULL_PERCENT) < 0,
        )
        self._expiry = QueueExpiry(replica, self.waiters.is_polled, self.queries.workers)
        self._choices: LongReads[ChosenSweep] = LongReads(replica)
        self._preferred_leader = PreferredLeader(replica)
        self._answers = Answers(replica, self.history, self.catch_up)
        self.client_memory = ClientMemory(reserve.memory_is_short)
        self._payload_reads = asyncio.Semaphore(_PAYLOAD_READS_MAX)
        self.feeds = FeedReaders(replica, self.queries.lookups, self.catch_up, self.client_memory)
        self.erasing = Erasing(
            replica, self.queries.lookups, execute=self.execute, catch_up=self.catch_up
        )
        stacks = self.queries.workers.stacks
        self.problems = TaskProblems(replica, self.history, stacks, served=self._expiry.served)
        self.events = EventHub(replica, self.acknowledged_index)
        self._forwarded_polls: set[asyncio.Future[Reply]] = set()
        self.calls_running = 0
        """The number of unfinished `execute` calls."""
        self.notify_clients: Callable[..., None] = lambda *_: None
        """Sends a notification, given as its method and parameters, to all native clients."""
        replica.attach(self, self.lead)

    # ------------------------------------------------------------ shutting down

    @property
    def is_shutting_down(self) -> bool:
        return self._retries.shut_down_at is not None

    def shut_down(self, deadline: float) -> None:
        """End long polls immediately, and all other calls by the deadline.

        Each poll is sent once more without waiting, so that a lease that was just granted still
        reaches its caller.
        """
        self._retries.shut_down_at = deadline
        self.waiters.fail_all()
        self.queries.end_waits()
        self.feeds.end_waits()
        self._expiry.stop()
        self.waiters.gate.stop()
        self._preferred_leader.close()
        self.events.close(ShuttingDown("this node is shutting down; use another one"))
        for poll in self._forwarded_polls:
            poll.cancel()

    # ------------------------------------------------------------ any node

    def idempotency_key_for(self, call: Call) -> IdempotencyKey | None:
        """Generate an idempotency key if a call needs one for this node to retry it safely."""
        if type(call) not in NEEDS_IDEMPOTENCY_KEY:
            return None
        return new_idempotency_key(self._random.getrandbits)

    def begin(
        self, call: Call, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply] | None:
        """Start a command, a lease or a wait for a result without the cost of an asyncio task.

        Returns None for calls that only `execute` can handle. If the future fails with one of
        `retries.RETRYABLE_ERRORS`, the caller passes the call to `execute` with the same key.

        Raises:
            NotLeader, NoLeader: The call had no effect. Pass it to `execute`.
            RaftqError: The call was rejected and had no effect.
        """
        if is_command(call) and type(call) is not Erase:
            if self._replica.is_leader:
                return self.propose(call, deadline, idempotency_key)
            return self._replica.forward(call, deadline, idempotency_key)
        if isinstance(call, LeaseCall) and call.wait_ms and self._replica.is_leader:
            return None if self.is_shutting_down else self._lease(call, deadline)
        if isinstance(call, ResultCall):
            return self.queries.final_outcome(call)
        return None

    async def execute(
        self,
        call: Call,
        deadline: float,
        idempotency_key: IdempotencyKey | None = None,
        *,
        began_at: float | None = None,
        may_have_happened: bool = False,
    ) -> Reply:
        """Execute a client's call, and retry it until it has a response.

        Args:
            deadline: The event-loop time at which the caller gives up.
            idempotency_key: The call's key. One is generated if the call needs it.
            began_at: When the call was first sent, if that was earlier. Long polls and the age of
                the idempotency key are measured from then.
            may_have_happened: Whether the call was sent before, with an unknown outcome.

        Raises:
            NotReady: This node did not apply the entry that a stale read requires in time.
            RaftqError: See `Retries.until_answered`.
        """
        self.calls_running += 1
        try:
            began_at = self._loop.time() if began_at is None else began_at
            wait_ends_at = began_at + wait_seconds(call)
            key_source = IdempotencyKeySource(
                idempotency_key or self.idempotency_key_for(call), self._loop.time, began_at
            )
            return await self._retries.until_answered(
                lambda is_repeat: self._try(
                    call, deadline, wait_ends_at, key_source.idempotency_key(is_repeat)
                ),
                deadline,
                changes_something=type(call) not in CHANGES_NOTHING,
                may_have_happened=may_have_happened,
            )
        finally:
            self.calls_running -= 1

    async def _restart(self, call: Restart, deadline: float) -> Done:
        """Requeue an attempt. The read proves that the token belongs to the authorized task."""
        task = cast(TaskStatus, await self.execute(TaskCall(call.id), deadline))
        if (task.state, task.token) != (TaskState.LEASED, call.token):
            return Done(False, task.applied_index)
        settled = cast(Settled, await self.execute(Requeue([RequeueItem(call.token)]), deadline))
        return Done(not settled.items[0].error_code, settled.index)

    async def acknowledged_index(self, deadline: float) -> int:
        """Ask the leader for a log index that covers every write acknowledged so far.

        Raises:
            NoLeader, ShuttingDown: No leader responded by the deadline.
        """
        status = await self._retries.until_answered(
            lambda _: self._try_leader(ClusterCall(), deadline), deadline, changes_something=False
        )
        assert isinstance(status, ClusterStatus)
        return status.applied_index

    async def catch_up(self, deadline: float) -> None:
        """Wait until this node has applied every write acknowledged so far."""
        index = await self.acknowledged_index(deadline)
        await self._replica.between_entries()  # This applies a follower's pending batch.
        await self.queries.results.until_applied(index, deadline)
        await self._replica.between_entries()

    @property
    def machine(self) -> Machine:
        return self._replica.machine

    async def _ask_member(self, call: _AboutMember, deadline: float) -> Reply:
        if isinstance(call, ResolveDispute):
            return await self._replica.resolve_dispute(call.id, deadline) or self._cluster_status()
        status = self._cluster_status()
        if call.id == status.node:
            if isinstance(call, MemberCall):  # Unlike `ClusterCall`, it needs the role `view`.
                return structs.replace(status, tokens=self._tokens())
            return self.audit.after(call.after)
        # A node that reports no version is too old to support these calls.
        if not any(node.id == call.id and node.reachable and node.version for node in status.nodes):
            raise Conflict(f"{call.id} is not a member, is unreachable, or runs an older version")
        try:
            async with asyncio.timeout_at(deadline):
                return await self._replica.ask(call.id, call, deadline)
        except TimeoutError:
            raise Conflict(f"{call.id} did not respond in time") from None

    async def _read_history(self, call: HistoryCall, deadline: float) -> Reply:
        wanted = peer_call_of(call)
        await self._replica.between_entries()  # This applies a follower's pending batch.
        await self.queries.results.until_applied(wanted.min_index, deadline)
        return await self.history.serve(wanted.request)

    async def _try(
        self,
        call: Call,
        deadline: float,
        wait_ends_at: float,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Reply:
        if isinstance(call, ResultCall):
            return await self.queries.result(
                call, lambda read: self._read(read, deadline), wait_ends_at
            )
        if isinstance(call, ClusterCall):
            return self._cluster_status()
        if isinstance(call, _AboutMember):
            return await self._ask_member(call, deadline)
        if isinstance(call, HistoryRead):
            return await self._answers.answer(call)
        if isinstance(call, HistoryCall):
            return await self._read_history(call, deadline)
        if isinstance(call, FindingsCall):
            try:
                return await self._try_leader(call, deadline)
            except InvalidRequest:  # The call is valid, so the leader does not know it.
                notice = "The leader runs an older version of raftq, which reports no findings."
                return TaskFindings([], Coverage(notice=notice, is_available=False))
        if isinstance(call, LeaseCall):
            return await self._try_lease(call, deadline, wait_ends_at)
        if type(call) in _FEED_READS:
            return await self.feeds.answer(cast(FeedRead, call), deadline, wait_ends_at)
        if isinstance(call, ValuesCall) and call.wait_ms:
            return await self.queries.values.wait(
                call, lambda read: self._try(read, deadline, wait_ends_at), wait_ends_at
            )
        if isinstance(call, PayloadCall):
            async with self._payload_reads:
                await asyncio.sleep(0)  # A stale read would otherwise never yield.
                return await self._read(call, deadline)
        if is_read(call) and call.consistency is Consistency.STALE:
            return await self.queries.stale(call, deadline)
        if isinstance(call, Restart):
            return await self._restart(call, deadline)
        if isinstance(call, Erase):
            await self.erasing.delete_result(call, deadline)
        return await self._try_leader(call, deadline, idempotency_key)

    def _read(self, call: ReadCall, deadline: float) -> Awaitable[Reply]:
        if call.consistency is Consistency.STALE:
            return self.queries.stale(call, deadline)
        return self._try_leader(call, deadline)

    async def _try_leader(
        self, call: Call, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> Reply:
        if self._replica.is_leader:
            return await self.lead(call, deadline, idempotency_key)
        return await self._replica.forward(call, deadline, idempotency_key)

    async def _try_lease(self, call: LeaseCall, deadline: float, wait_ends_at: float) -> Reply:
        """Send a lease call with its remaining wait time, which is zero during shutdown."""
        left_ms = max(int((wait_ends_at - self._loop.time()) * 1_000), 0)
        call = structs.replace(call, wait_ms=0 if self.is_shutting_down else left_ms)
        if self._replica.is_leader:
            return await self.lead(call, deadline)
        poll = self._replica.forward(call, deadline)
        if not call.wait_ms:
            return await poll
        self._forwarded_polls.add(poll)
        try:
            return await poll
        except asyncio.CancelledError:
            task = asyncio.current_task() if self.is_shutting_down else None
            if task is not None and not task.cancelling():
                raise NotLeader("this node is shutting down") from None
            raise
        finally:
            self._forwarded_polls.discard(poll)
            del poll  # Like a cancelled `task`, it would form a cycle with its error's traceback.

    # ------------------------------------------------------------ the leader

    def lead(
        self, call: Call, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> Awaitable[Reply]:
        """Execute a call as the leader, without forwarding. A command needs no asyncio task.

        Raises:
            NotLeader: This node is not the leader. It may also be raised by the awaitable.
        """
        if is_command(call):
            if not self._replica.is_leader:
                raise NotLeader("this node is not the leader")
            return self.propose(call, deadline, idempotency_key)
        return self._lead(call, deadline)

    async def _lead(self, call: Call, deadline: float) -> Reply:
        if isinstance(call, LeaseCall):
            leased = await self._lease(call, deadline)
            assert isinstance(leased, Leased)
            if not leased.leases and call.wait_ms == 0:
                # A deposed leader must not report that the queues are empty.
                await self._replica.read_barrier(deadline)
            return leased
        if is_read(call):
            await self._replica.read_barrier(deadline)
            return await self.queries.here(call)
        if isinstance(call, ClusterCall):
            # Only `acknowledged_index` gets here; a client's ClusterCall is served locally.
            await self._replica.read_barrier(deadline)
            return self._cluster_status()
        if isinstance(call, AnnounceWorker | ReportStacks | AssignGroups):
            if not self._replica.is_leader:
                raise NotLeader("this node is not the leader")
            if isinstance(call, AssignGroups):
                return self.queries.assignments.assign(call)
            if isinstance(call, ReportStacks):
                return self.queries.workers.stacks.replace(call)
            self._expiry.use(call.about.queues)
            return self.queries.workers.announce(call)
        if isinstance(call, _AboutMember):
            return await self._ask_member(call, deadline)
        if isinstance(call, HistoryCall):
            return await self._read_history(call, deadline)
        if isinstance(call, FindingsCall):
            await self._replica.read_barrier(deadline)
            return await self.problems.find(call.scope)
        assert isinstance(call, MembersCall), "every call is of one of these kinds"
        try:
            return await self._change_members(call, deadline)
        except Conflict as rejection:
            raise self._explained(rejection) from None

    def _explained(self, rejection: RaftqError) -> RaftqError:
        if rejection.has_reason(ErrorReason.NEEDS_UPGRADE):
            return naming_nodes_behind(rejection, self._cluster_status())
        return rejection

    def _propose(
        self, command: ClientCommand, deadline: float, idempotency_key: IdempotencyKey | None
    ) -> asyncio.Future[Reply]:
        replica = self._replica
        try:
            command = admit(
                command,
                replica.machine,
                lambda: replica.wall_ms,
                self._reserve.shortage,
                self._has_room_for_control,
            )
            command = self._reserve.admit(command, replica.machine)
            if type(command) is DeleteQueue or type(command) is GroupDeleteQueue:
                self._expiry.check_deletion(command.queue)
            if type(command) in _SWEEPS:
                sweep = cast(Sweep, command)
                if needs_choice(replica.machine, sweep, self._reserve.memory_left(100)):
                    choosing = self._sweep_chosen(sweep, deadline, idempotency_key)
                    return self._loop.create_task(choosing)
            propose = self._shedder.propose if type(command) in _NEW_TASKS else self._replicate
            return propose(command, deadline, idempotency_key)
        except RaftqError as rejection:
            self.waiters.gate.check()
            rejection = self._explained(rejection)
            try:
                return answer_retry(replica, command, deadline, idempotency_key, rejection)
            finally:  # Its frames refer to it, and that cycle would keep the command in memory.
                traceback.clear_frames(rejection.__traceback__)

    def _has_room_for_control(self) -> bool:
        return self._reserve.has_room_for_control(self._replica.machine)

    def _replicate(
        self, command: ClientCommand, deadline: float, idempotency_key: IdempotencyKey | None
    ) -> asyncio.Future[Reply]:
        """Propose a command, count its queues as used, and offer new tasks to waiting workers."""
        proposed = self._replica.propose(command, deadline, idempotency_key)
        self._expiry.on_proposed(command)
        if self.waiters.waiting and isinstance(command, (Enqueue, EnqueueParts)):
            self.waiters.on_enqueue(command)
        return proposed

    async def _sweep_chosen(
        self, command: Sweep, deadline: float, idempotency_key: IdempotencyKey | None
    ) -> Reply:
        """Choose the tasks for one page of a bulk action on this leader, and propose that page."""
        if self.history.link is not None:  # The history gets half the time left to catch up.
            await self.history.link.until_caught_up((self._loop.time() + deadline) / 2)
        await self._replica.read_barrier(deadline)
        try:
            chosen = await self._choices.run(lambda machine: choose_tasks(machine, command))
            tasks = map(self.machine.record_at, chosen.sequences)
            self._reserve.check_unpacking(tasks, self.machine)
            proposed = self._replica.propose(chosen, deadline, idempotency_key)
        except RaftqError as rejection:  # A retry still gets its original response.
            return await answer_retry(self._replica, command, deadline, idempotency_key, rejection)
        self._expiry.on_proposed(command)
        return await proposed

    def _lease(self, call: LeaseCall, deadline: float) -> asyncio.Future[Reply]:
        self._expiry.use(call.queues)
        return self.waiters.lease(call, deadline, self._loop.time() + call.wait_ms / 1_000)

    async def _change_members(self, call: MembersCall, deadline: float) -> ClusterStatus:
        """Execute a cluster administration call, and return the resulting status."""
        replica = self._replica
        if not replica.is_leader:
            raise NotLeader("this node is not the leader")
        match call:
            case AddMember(id=node, peer_address=address):
                await replica.add_member(node, address_text(parse_address(address)), deadline)
            case RemoveMember(id=node):
                await replica.remove_member(node, deadline)
            case ResetTime():
                await replica.reset_time(
                    lambda to: time_back_command(replica.machine, to), deadline
                )
            case TransferLeadership(to=to):
                # Nothing is proposed during a transfer, so one that cannot succeed must end soon.
                ends_at = min(deadline, self._loop.time() + _TRANSFER_TIMEOUT_SECONDS)
                if not await replica.transfer_leadership(ends_at, to):
                    # Clients do not retry a Conflict. Each retry would stall all other calls.
                    if replica.is_leader:
                        who = f"{to} did not take" if to else "no other voter took"
                        raise Conflict(f"{who} over; {replica.view().node} still leads")
                    who = f"{to} cannot" if to else "no other voter can"
                    raise NotReady(f"{who} take over now; try again")
        return self._cluster_status()

    # ------------------------------------------------------------ ReplicaListener

    @property
    def has_waiters(self) -> bool:
        queries = self.queries
        return bool(
            queries.results.waiting
            or queries.values.waiting
            or self.feeds.waiting
            or self.events.subscriptions
            or self.waiters.gate.is_active
        )

    def on_applied(self, applied: Applied) -> None:
        # The recorder may pause, so it goes first: nobody learns of an entry before it has ended.
        is_recorded = applied.outcomes or applied.history_events or applied.emitted
        if is_recorded and self.history.recorder is not None:
            self.history.recorder.on_applied(applied)
        if applied.history_events:
            self.erasing.on_applied(applied)
        self.events.on_applied(applied)
        self.waiters.on_applied(applied)
        if self.queries.results.waiting:
            self.queries.results.on_applied(applied)
        if applied.emitted or self.feeds.is_used:
            self.feeds.on_applied(applied)
        if applied.written:
            self.queries.values.wake(applied.written)
        self._expiry.on_applied(applied)
        self._preferred_leader.on_applied()
        if self._replica.machine.groups.extra and not _GROUP_CHANGES.isdisjoint(
            map(type, applied.commands)
        ):
            self.notify_clients("groups")

    def on_leader_changed(self, view: ReplicaView) -> None:
        _log.info("leader_changed", extra={"leader": view.leader, "term": view.term})
        if not view.is_leader:
            self.waiters.fail_all()
        self._expiry.on_leader_changed()
        self._preferred_leader.restart()
        self.notify_clients("leader", view.leader, view.term)

    def on_schedules_due(self) -> None:
        """Fire the schedules that are due, unless there is no capacity for their tasks."""
        if self._reserve.is_available():
            self.firing.fire()
