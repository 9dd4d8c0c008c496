"""Execute one call on any node: here if this node leads, else at the leader.

On the leader a command is admitted and proposed, a lease may wait, a read is confirmed by a quorum
first. On another node the call is forwarded; only a wait for a result stays here, and only a read
that may be stale is answered here.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

from msgspec import structs

from raftq.consensus.contract import Replica, ReplicaView
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol.addresses import address_text, parse_address
from raftq.protocol.calls import (
    AddMember,
    AnnounceWorker,
    Call,
    ChangesCall,
    ClusterCall,
    LeaseCall,
    MemberCall,
    MembersCall,
    RemoveMember,
    ResetTime,
    ResultCall,
    TaskCall,
    TransferLeadership,
    may_wait,
)
from raftq.protocol.commands import Enqueue, EnqueueParts
from raftq.protocol.errors import (
    Conflict,
    NotLeader,
    NotReady,
    ShuttingDown,
)
from raftq.protocol.fields import Consistency
from raftq.protocol.idempotency import Mark, Marking, new_mark
from raftq.protocol.operations import MARKED
from raftq.protocol.replies import ClusterStatus, Leased, Reply, TaskStatus
from raftq.protocol.values import ValuesCall
from raftq.server.admission import ClientCommand, admit, is_command, target_queues
from raftq.server.audit import Audit
from raftq.server.events.hub import EventHub
from raftq.server.lease_waiters import LeaseWaiters
from raftq.server.queries import Queries, is_read
from raftq.server.queue_expiry import QueueExpiry
from raftq.server.retries import Retries
from raftq.server.schedules import Firing
from raftq.server.schedules.time_back import time_back_command

_log = logging.getLogger(__name__)

_HANDOVER_SECONDS: Final = 3.0


def wait_seconds(call: Call) -> float:
    """Return how long a call may wait on top of its deadline."""
    return call.wait_ms / 1_000 if may_wait(call) else 0.0


class Service:
    """Executes calls; implements `ReplicaListener` and gives the replica its call handler.

    Args:
        replica: This node's replica.
        cluster_status: Returns what this node knows about the cluster.
        disk_is_full: Tells whether enqueues must be refused to keep room for acks.
        random: Jitter.
        memory_is_short: The same of memory.
    """

    def __init__(
        self,
        replica: Replica,
        cluster_status: Callable[[], ClusterStatus],
        disk_is_full: Callable[[], bool],
        random: Random,
        memory_is_short: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica = replica
        self._cluster_status = cluster_status
        self._disk_is_full = disk_is_full
        self._memory_is_short = memory_is_short
        self._random = random
        self._loop = asyncio.get_running_loop()
        self._retries = Retries(random)
        self.waiters = LeaseWaiters(replica)
        self.audit = Audit(lambda: replica.wall_ms)
        self.firing = Firing(replica)
        self.queries = Queries(replica)
        self._expiry = QueueExpiry(replica, self.waiters.is_polled)
        self.events = EventHub(replica, self.acknowledged_index)
        self._forwarded_polls: set[asyncio.Future[Reply]] = set()
        self.calls_running = 0
        """By `execute`."""
        self.on_leader: list[Callable[[ReplicaView], None]] = []
        """Called when the leader changes, as this node sees it."""
        replica.attach(self, self.lead)

    # ------------------------------------------------------------ shutting down

    @property
    def is_shutting_down(self) -> bool:
        """Whether this node is about to stop."""
        return self._retries.shut_down_at is not None

    def shut_down(self, deadline: float) -> None:
        """End long polls at once, and every other call by the deadline.

        A poll is asked once more without waiting, so that a lease which was granted in this very
        moment still reaches its caller.
        """
        self._retries.shut_down_at = deadline
        self.waiters.fail_all()
        self.queries.end_waits()
        self._expiry.reset()
        self.events.close(ShuttingDown("this node stops; use another one"))
        for poll in self._forwarded_polls:
            poll.cancel()

    # ------------------------------------------------------------ any node

    def mark_for(self, call: Call) -> Mark | None:
        """Return a new mark for a call whose caller gave none, if it needs one: this node may have
        to repeat it."""
        return new_mark(self._random.getrandbits) if type(call) in MARKED else None

    def begin(
        self, call: Call, deadline: float, mark: Mark | None = None
    ) -> "asyncio.Future[Reply] | None":
        """Make the first try of a call that needs no task for it: a command, or a long poll here.

        What the future gets may be one of `retries.REPEATED`. Then the caller gives the call to
        `execute`, with the same mark. None: only `execute` can do this call.

        Raises:
            NotLeader, NoLeader: Nothing happened; it is for `execute`.
            RaftqError: The call itself met it; nothing happened.
        """
        if is_command(call):
            if self._replica.is_leader:
                return self.propose(call, deadline, mark)
            return self._replica.forward(call, deadline, mark)
        if isinstance(call, LeaseCall) and call.wait_ms and self._replica.is_leader:
            return None if self.is_shutting_down else self._lease(call, deadline)
        return None

    async def execute(
        self,
        call: Call,
        deadline: float,
        mark: Mark | None = None,
        *,
        began_at: float | None = None,
        may_have_happened: bool = False,
    ) -> Reply:
        """Execute a client's call, again and again until it is answered.

        Args:
            call: What is asked.
            deadline: The loop-clock instant at which the caller gives up.
            mark: Tells the call's repetitions; made here if it needs one and has none.
            began_at: When its first try began, if not now: long polls wait and marks age from then.
            may_have_happened: Whether it was tried before, with an unknown outcome.

        Raises:
            NotReady: This node has not applied by then what a stale read asked for.
            RaftqError: See `Retries.until_answered`.
        """
        self.calls_running += 1
        try:
            began_at = self._loop.time() if began_at is None else began_at
            wait_ends_at = began_at + wait_seconds(call)
            marking = Marking(mark or self.mark_for(call), self._loop.time, began_at)
            return await self._retries.until_answered(
                lambda is_repeat: self._try(call, deadline, wait_ends_at, marking.mark(is_repeat)),
                deadline,
                changes_something=not is_read(call)
                and not isinstance(call, ClusterCall | AnnounceWorker | MemberCall | ChangesCall),
                may_have_happened=may_have_happened,
            )
        finally:
            self.calls_running -= 1

    async def acknowledged_index(self, deadline: float) -> int:
        """Return a log index by which every write was applied that was acknowledged before now.

        Raises:
            NoLeader, ShuttingDown: No leader said so by the deadline.
        """
        found = await self._retries.until_answered(
            lambda _: self._try_leader(ClusterCall(), deadline), deadline, changes_something=False
        )
        assert isinstance(found, ClusterStatus)
        return found.applied_index

    async def catch_up(self, deadline: float) -> None:
        """Return when this node's machine has all that was acknowledged before now."""
        await self.queries.results.until_applied(await self.acknowledged_index(deadline), deadline)
        await self._replica.between_entries()

    @property
    def machine(self) -> Machine:
        """This node's replicated state."""
        return self._replica.machine

    async def _ask_member(self, call: MemberCall | ChangesCall, deadline: float) -> Reply:
        status = self._cluster_status()
        if call.id == status.node:
            return status if isinstance(call, MemberCall) else self.audit.after(call.after)
        # One that tells no version does not know these calls.
        if not any(each.id == call.id and each.reachable and each.version for each in status.nodes):
            raise Conflict(f"{call.id} is no member, cannot be reached, or runs an older version")
        try:
            async with asyncio.timeout_at(deadline):
                return await self._replica.ask(call.id, call, deadline)
        except TimeoutError:
            raise Conflict(f"{call.id} does not answer") from None

    async def _try(
        self, call: Call, deadline: float, wait_ends_at: float, mark: Mark | None = None
    ) -> Reply:
        if isinstance(call, ResultCall):
            return await self.queries.result(
                call, lambda read: self._read_task(read, deadline), wait_ends_at
            )
        if isinstance(call, ClusterCall):
            return self._cluster_status()
        if isinstance(call, MemberCall | ChangesCall):
            return await self._ask_member(call, deadline)
        if isinstance(call, LeaseCall):
            return await self._try_lease(call, deadline, wait_ends_at)
        if isinstance(call, ValuesCall) and call.wait_ms:
            return await self.queries.values.wait(
                call, lambda read: self._try(read, deadline, wait_ends_at), wait_ends_at
            )
        if is_read(call) and call.consistency is Consistency.STALE:
            return await self.queries.stale(call, deadline)
        return await self._try_leader(call, deadline, mark)

    async def _read_task(self, call: TaskCall, deadline: float) -> TaskStatus:
        is_stale = call.consistency is Consistency.STALE
        status = await (self.queries.stale if is_stale else self._try_leader)(call, deadline)
        assert isinstance(status, TaskStatus)
        return status

    async def _try_leader(self, call: Call, deadline: float, mark: Mark | None = None) -> Reply:
        if self._replica.is_leader:
            return await self.lead(call, deadline, mark)
        return await self._replica.forward(call, deadline, mark)

    async def _try_lease(self, call: LeaseCall, deadline: float, wait_ends_at: float) -> Reply:
        """Try a lease call with what is left of its wait: nothing, while shutting down."""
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
            task = asyncio.current_task()
            if self.is_shutting_down and task is not None and not task.cancelling():
                raise NotLeader("this node stops waiting") from None
            raise
        finally:
            self._forwarded_polls.discard(poll)

    # ------------------------------------------------------------ the leader

    def lead(self, call: Call, deadline: float, mark: Mark | None = None) -> Awaitable[Reply]:
        """Execute a call here, as the leader; never forward it. A command needs no task for that.

        Raises:
            NotLeader: This node does not lead. Raised here or when it is awaited.
        """
        if is_command(call):
            if not self._replica.is_leader:
                raise NotLeader("this node does not lead")
            return self.propose(call, deadline, mark)
        return self._lead(call, deadline)

    async def _lead(self, call: Call, deadline: float) -> Reply:
        if isinstance(call, LeaseCall):
            leased = await self._lease(call, deadline)
            assert isinstance(leased, Leased)
            if not leased.leases and call.wait_ms == 0:
                # An answer that nothing waits must not come from a deposed leader.
                await self._replica.read_barrier(deadline)
            return leased
        if is_read(call):
            await self._replica.read_barrier(deadline)
            return await self.queries.here(call)
        if isinstance(call, ClusterCall):
            # Clients' own are answered where they arrive; a node asks the leader for its word.
            await self._replica.read_barrier(deadline)
            return self._cluster_status()
        if isinstance(call, AnnounceWorker):
            if not self._replica.is_leader:
                raise NotLeader("this node does not lead")
            return self.queries.workers.announce(call)
        if isinstance(call, MemberCall | ChangesCall):
            return await self._ask_member(call, deadline)
        assert isinstance(call, MembersCall), "every call is of one of these kinds"
        return await self._change_members(call, deadline)

    def propose(
        self, command: ClientCommand, deadline: float, mark: Mark | None = None
    ) -> "asyncio.Future[Reply]":
        """Admit a command on the leader and replicate it.

        Raises:
            RaftqError: See `admit` and `Replica.propose`; nothing happened.
        """
        replica = self._replica
        command = admit(
            command,
            replica.machine,
            lambda: replica.wall_ms,
            self._disk_is_full,
            self._memory_is_short,
        )
        proposed = replica.propose(command, deadline, mark)
        if self._expiry.unused_ms:
            self._expiry.use(target_queues(command))
        if self.waiters.waiting and isinstance(command, Enqueue | EnqueueParts):
            self.waiters.on_enqueue(command)
        return proposed

    def _lease(self, call: LeaseCall, deadline: float) -> "asyncio.Future[Reply]":
        self._expiry.use(call.queues)
        return self.waiters.lease(call, deadline, self._loop.time() + call.wait_ms / 1_000)

    async def _change_members(self, call: MembersCall, deadline: float) -> ClusterStatus:
        """Execute a call about the members, and answer with how they are now."""
        replica = self._replica
        if not replica.is_leader:
            raise NotLeader("this node does not lead")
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
                # Nothing is proposed meanwhile, so a handover that cannot succeed must end soon.
                ends_at = min(deadline, self._loop.time() + _HANDOVER_SECONDS)
                if not await replica.transfer_leadership(ends_at, to):
                    # Not an error that clients repeat: each try holds up all calls.
                    if replica.is_leader:
                        who = f"{to} did not take" if to else "no other voter took"
                        raise Conflict(f"{who} over; {replica.view().node} still leads")
                    raise NotReady(f"{to or 'no other voter'} cannot take over now; try again")
        return self._cluster_status()

    # ------------------------------------------------------------ ReplicaListener

    def on_applied(self, applied: Applied) -> None:
        """Wake who waits for a task, or for what became of one; keep its events."""
        self.events.on_applied(applied)
        self.waiters.on_applied(applied)
        self.queries.results.on_applied(applied)
        if applied.written:
            self.queries.values.wake(applied.written)
        self._expiry.watch()

    def on_leader_changed(self, view: ReplicaView) -> None:
        """Send waiting leases to the new leader, and tell the clients and the log."""
        _log.info("leader_changed", extra={"leader": view.leader, "term": view.term})
        if not view.is_leader:
            self.waiters.fail_all()
        self._expiry.reset()
        self._expiry.watch()
        for listener in self.on_leader:
            listener(view)

    def on_schedules_due(self) -> None:
        """Fire the schedules whose tick has come."""
        self.firing.fire()
