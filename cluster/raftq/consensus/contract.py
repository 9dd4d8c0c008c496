"""The `Replica` interface, through which the upper layers use replication.

The production implementation is `raftq.consensus.replica.raft_replica.RaftReplica`, and tests use
`tests/support/fakes/fake_replica.py`. All deadlines are in seconds of the event loop's clock.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol.calls import Call
from raftq.protocol.commands import Command, SetTimeBack
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import Reply


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """This node's current view of its group. It is cheap to create."""

    node: str
    leader: str | None
    is_leader: bool
    """True only while this node leads, has applied its own term's first entry and may propose."""
    has_quorum: bool
    term: int
    commit_index: int
    applied_index: int
    log_entries: int
    reachable: Mapping[str, bool]
    """For every member, including this node, whether it is connected."""
    not_ready_reason: str | None
    """Why the node cannot serve linearizable requests, or None if it can."""
    lag_ms: int | None = None
    """The time since this node was last known to have applied everything committed, excluding
    network delay. It is 0 on a leader, which steps down soon after losing its quorum, and None if
    unknown."""
    problems: Mapping[str, str] = field(default_factory=dict[str, str])
    """A description of each member's known problem."""
    disk_waited_seconds: float = 0.0
    """How long the running fsync has taken so far."""


class ReplicaListener(Protocol):
    """Callbacks that run synchronously on the event loop. They must not raise or block."""

    def on_applied(self, applied: Applied) -> None:
        """Called after each applied entry, on every node.

        It may call `pause`. The entry then still counts as partly applied, and `applied_index` is
        that of the previous one.
        """

    def on_leader_changed(self, view: ReplicaView) -> None:
        """Called when this node gains or loses leadership, or learns of another leader."""

    @property
    def has_waiters(self) -> bool:
        """Whether a client waits for this node to apply entries. Otherwise a follower applies them
        in batches, up to 100 ms late, and the leader may delay background acks."""
        ...

    def on_schedules_due(self) -> None:
        """Called on the leader every few tens of milliseconds while a schedule has a due tick."""


CallHandler = Callable[[Call, float, IdempotencyKey | None], Awaitable[Reply]]
"""Executes (call, deadline, idempotency key). Returns the reply or raises `RaftqError`."""


class Replica(Protocol):
    """One member of one Raft group."""

    @property
    def machine(self) -> Machine:
        """The state machine. Never modify it, and never keep it across an await, because installing
        a snapshot replaces it."""
        ...

    @property
    def base_index(self) -> int:
        """The index of the snapshot from which `machine` was loaded, or 0. The listener is notified
        only of later entries."""
        ...

    @property
    def wall_ms(self) -> int:
        """This node's estimate of the cluster's wall time, in milliseconds since 1970."""
        ...

    @property
    def is_leader(self) -> bool:
        """The same as `view().is_leader`, for the hot path."""
        ...

    @property
    def applied_index(self) -> int:
        """The same as `view().applied_index`, for the hot path. Creating a view was a seventh of
        the leader's cost of serving a result."""
        ...

    @property
    def oldest_stored_index(self) -> int:
        """The index of the oldest entry that is still in the journal or the snapshot, or 0."""
        ...

    def end_segment(self) -> None:
        """End the journal's segment after the next entry, so that a snapshot can remove it."""
        ...

    def request_snapshot(self) -> None:
        """Start a snapshot, unless one is being written or must not be written now."""
        ...

    def view(self) -> ReplicaView: ...
    def member_metadata(self) -> Mapping[str, Mapping[str, str]]: ...

    def propose(
        self, command: Command, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        """Replicate a command. The future resolves once it is committed and applied here.

        A command with the idempotency key of an earlier one gets the earlier reply. Commands that
        are proposed in one event-loop iteration share a log entry, in order.

        Raises:
            NotLeader, RateLimited: Nothing happened. Raised here or set on the future.
            LeadershipLost, CommitTimeout: The outcome is unknown; retry with the same ids. Set on
                the future.
            RaftqError: The state machine rejected the command. Set on the future.
        """
        ...

    def end_delays(self) -> None:
        """Send delayed acks and apply a pending batch, because a client has started to wait."""
        ...

    async def read_barrier(self, deadline: float) -> None:
        """Return once `machine` reflects every write acknowledged before this call.

        Only on the leader: its leadership is confirmed by a quorum after the call began.

        Raises:
            NotLeader, NoLeader: Leadership was not confirmed by the deadline.
        """
        ...

    @property
    def is_between_entries(self) -> bool:
        """Whether no entry is partly applied."""
        ...

    async def between_entries(self) -> None:
        """Wait until no entry is partly applied.

        A large entry is applied over several event-loop iterations. Call this before serving a read
        from `machine`, as `read_barrier` does.

        Raises:
            NotReady: The replicas disagree about the state, so `machine` must not be served.
        """
        ...

    def forward(
        self, call: Call, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        """Execute a call on the leader, over the peer link. Cancel the future to abandon it.

        Raises:
            NoLeader, NotLeader: Nothing happened. Raised here or set on the future.
            NotReady: The state is disputed, so there is no leader to wait for.
            ConnectionLost, CommitTimeout: The outcome is unknown. Set on the future.
            RaftqError: The leader's handler raised it. Set on the future.
        """
        ...

    def attach(self, listener: ReplicaListener, handler: CallHandler) -> None:
        """Set the listener, and the handler for calls that other nodes forward to this one."""
        ...

    async def transfer_leadership(self, deadline: float, to: str | None = None) -> bool:
        """Transfer leadership to `to`, or to the most up-to-date voter. Return whether it worked.

        Raises:
            Conflict: `to` is not a voter.
        """
        ...

    def is_fit_to_lead(self, member: str, index: int) -> bool:
        """On the leader, return whether a member is a healthy voter with the log up to `index`."""
        ...

    async def add_member(self, node: str, address: str, deadline: float) -> None:
        """Add a node as a learner, which the leader promotes once it has caught up.

        The call is idempotent. For an existing member, it updates the address.

        Raises:
            Conflict: The cluster is full, or another member has the address.
            NotLeader, NoLeader: Nothing happened.
            LeadershipLost, CommitTimeout: The outcome is unknown; retry the call.
        """
        ...

    async def remove_member(self, node: str, deadline: float) -> None:
        """Remove a member. The call is idempotent.

        Raises:
            Conflict: Too few voters would remain, or be reachable.
            NotLeader, NoLeader: Nothing happened. A leader that is asked to remove itself transfers
                leadership, and the call must be retried on its successor.
            LeadershipLost, CommitTimeout: The outcome is unknown; retry the call.
        """
        ...

    async def resolve_dispute(self, node: str, deadline: float) -> Reply | None:
        """Rebuild the other nodes from the state of `node`. The call is idempotent.

        Returns:
            That node's status, or None if it is this node.

        Raises:
            Conflict: The node is unreachable or in no dispute, or a member is too old.
            ConnectionLost, CommitTimeout: The resolution may be in progress; retry the call.
        """
        ...

    def ask(self, member: str, call: Call, deadline: float) -> Awaitable[Reply]:
        """Send another member a call that concerns that member itself.

        The deadline does not end the call while a reply from that member is arriving.
        """
        ...

    async def reset_time(self, command_for: Callable[[int], SetTimeBack], deadline: float) -> None:
        """Set the cluster's time back to its voters' clocks, if it is ahead of them.

        `command_for` builds the command for a timestamp. It is called while nothing is in flight.

        Raises:
            Conflict: A member runs a version that does not support this.
            NotLeader, NoLeader: Nothing happened.
            LeadershipLost, CommitTimeout: The outcome is unknown; retry the call.
        """
        ...
