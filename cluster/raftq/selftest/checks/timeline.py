"""Indexes a history by task, lease and settlement.

Two properties of calls limit what a check may conclude:

- Both the client and the cluster retry calls. A call may therefore be applied more than once, and a
  late copy may be applied even after the response.
- As a result, leases may have been granted that no client saw. Their tokens are gaps in the
  observed sequence (see `tokens`).
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import zip_longest
from math import inf
from typing import Final, TypeAlias

from raftq.protocol import limits
from raftq.protocol.calls import LeaseCall, QueueCall, TaskCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    BackgroundAck,
    Enqueue,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    Requeue,
    RequeueItem,
    Settlement,
)
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import (
    Enqueued,
    EnqueuedTask,
    Leased,
    LeasedTask,
    Settled,
    SettledTask,
    TaskStatus,
)
from raftq.selftest.checks.tokens import TokenLine
from raftq.selftest.checks.violations import Bounds
from raftq.selftest.history import RecordedCall

Item: TypeAlias = AckItem | FailItem | RequeueItem | ExtendItem

_ROUNDING_MS: Final = 2.0
"""Lease time has a resolution of whole milliseconds, so a lease can be slightly shorter."""


class Kind(StrEnum):
    ACK = "ack"
    FAIL = "fail"
    REQUEUE = "requeue"
    EXTEND = "extend"


@dataclass(slots=True, eq=False)
class Creation:
    """One task of one enqueue call."""

    operation: RecordedCall
    queue: str
    new: NewTask
    reply: EnqueuedTask | None


@dataclass(slots=True, eq=False)
class SettlementItem:
    """One item of an ack, fail, requeue or extend call."""

    operation: RecordedCall
    kind: Kind
    item: Item
    outcome: SettledTask | None
    may_have_happened: bool

    @property
    def token(self) -> int:
        return self.item.token

    @property
    def is_accepted(self) -> bool:
        return self.outcome is not None and self.outcome.state is not None

    @property
    def is_rejected(self) -> bool:
        return self.outcome is not None and self.outcome.state is None


@dataclass(slots=True, eq=False)
class ObservedLease:
    """One lease that a client received, in one or more responses."""

    task_id: bytes
    queue: str
    token: int
    attempt: int
    granted_from_ms: float
    """The earliest time at which it can have been granted."""
    known_by_ms: float
    """The latest time at which it can have been granted."""
    replies: list[tuple[RecordedCall, LeasedTask]] = field(
        default_factory=list[tuple[RecordedCall, LeasedTask]]
    )
    settlements: list[SettlementItem] = field(default_factory=list[SettlementItem])

    @property
    def operation(self) -> RecordedCall:
        """The first call that returned it."""
        return self.replies[0][0]

    def accepted(self, *kinds: Kind) -> Iterator[SettlementItem]:
        """Yield the settlements of some kinds that certainly took effect."""
        return (each for each in self.settlements if each.kind in kinds and each.is_accepted)

    def possible(self, *kinds: Kind, before_ms: float = inf) -> Iterator[SettlementItem]:
        """Yield the settlements that may have taken effect before `before_ms`."""
        for each in self.settlements:
            is_early = each.operation.invoked_at_ms <= before_ms
            if each.kind in kinds and each.may_have_happened and is_early:
                yield each

    def may_be_released(self, before_ms: float, besides: SettlementItem | None = None) -> bool:
        """Return whether the lease may have been settled before `before_ms`."""
        released = self.possible(Kind.ACK, Kind.FAIL, Kind.REQUEUE, before_ms=before_ms)
        return any(each is not besides for each in released)

    def valid_until_ms(self, bounds: Bounds) -> float:
        """Return a time before which the lease certainly did not expire.

        Lease time never runs faster than real time, and a grant or extension starts after its call
        was invoked. An extension replaces the deadline, so a shorter one that may have taken effect
        later lowers the bound.
        """
        extensions = list(self.possible(Kind.EXTEND))
        shortest = min((_lease_ms(each) for each in extensions), default=inf)
        known = [(operation, leased.lease_ms) for operation, leased in self.replies]
        known += [(each.operation, _lease_ms(each)) for each in extensions if each.is_accepted]
        ends_ms = [
            operation.invoked_at_ms + min(lease_ms, shortest) / (1 + bounds.lease_drift)
            for operation, lease_ms in known
        ]
        return max(ends_ms) - _ROUNDING_MS


@dataclass(slots=True, eq=False)
class TaskView:
    """All requests and responses that concern one task id."""

    id: bytes
    creations: list[Creation] = field(default_factory=list[Creation])
    acknowledged: Creation | None = None
    """The first enqueue that was acknowledged, if any."""
    grants: list[ObservedLease] = field(default_factory=list[ObservedLease])
    """Sorted by token."""
    reads: list[RecordedCall] = field(default_factory=list[RecordedCall])

    @property
    def name(self) -> str:
        return f"task {self.id.hex()}"

    def possible_creations(self, before_ms: float = inf) -> list[Creation]:
        return [
            each
            for each in self.creations
            if each.operation.invoked_at_ms <= before_ms and each.operation.may_have_happened
        ]

    def accepted_ack(self) -> SettlementItem | None:
        acks = (each for grant in self.grants for each in grant.accepted(Kind.ACK))
        return min(acks, key=lambda each: end_ms(each.operation), default=None)

    def possible_acks(self) -> Iterator[SettlementItem]:
        for grant in self.grants:
            yield from grant.possible(Kind.ACK)

    def successful_reads(self) -> list[tuple[RecordedCall, TaskStatus]]:
        return [(read, read.reply) for read in self.reads if isinstance(read.reply, TaskStatus)]


def linearizable_reads(task: TaskView) -> Iterator[tuple[RecordedCall, TaskStatus]]:
    for read, status in task.successful_reads():
        assert isinstance(read.call, TaskCall)
        if read.call.consistency is Consistency.LINEARIZABLE:
            yield read, status


def reported_states(task: TaskView) -> Iterator[tuple[RecordedCall, TaskState]]:
    """Yield every response that shows the task's state at some time during its call.

    Possible retries of a settlement are skipped, because they return the original state.
    """
    for creation in task.creations:
        if creation.reply is not None:
            yield creation.operation, creation.reply.state
    for grant in task.grants:
        for settlement in grant.settlements:
            operation, outcome = settlement.operation, settlement.outcome
            may_be_retry = grant.may_be_released(operation.invoked_at_ms, besides=settlement)
            if outcome is not None and outcome.state is not None and not may_be_retry:
                yield operation, outcome.state


def end_ms(operation: RecordedCall) -> float:
    return inf if operation.ended_at_ms is None else operation.ended_at_ms


def _lease_ms(extension: SettlementItem) -> int:
    assert isinstance(extension.item, ExtendItem)
    return extension.item.lease_ms


_KINDS: Final[dict[type[Settlement], Kind]] = {
    Ack: Kind.ACK,
    BackgroundAck: Kind.ACK,
    Fail: Kind.FAIL,
    Requeue: Kind.REQUEUE,
    Extend: Kind.EXTEND,
}


class Timeline:
    def __init__(self, operations: Iterable[RecordedCall], bounds: Bounds) -> None:
        self.bounds = bounds
        self.operations = list(operations)
        self.tasks: dict[bytes, TaskView] = {}
        self.grants: dict[int, ObservedLease] = {}
        self.lease_calls: list[RecordedCall] = []
        self.calls_by_request: dict[tuple[str, str], list[RecordedCall]] = {}
        self.queue_reads: list[RecordedCall] = []
        self.clashes: list[tuple[ObservedLease, RecordedCall, LeasedTask]] = []
        """Responses that reuse a known token for a different lease."""
        self.blind: dict[int, list[SettlementItem]] = {}
        """Settlements that may have taken effect, with tokens that no response contained."""
        self._settlements: list[SettlementItem] = []
        for operation in self.operations:
            self._index(operation)
        times = [operation.invoked_at_ms for operation in self.operations]
        times += [each.ended_at_ms for each in self.operations if each.ended_at_ms is not None]
        self.last_ms = max(times, default=0.0)
        passed_ms = self.last_ms - min(times, default=0.0)
        self.may_have_evicted = self._may_have_evicted(passed_ms)
        """Whether tombstones may have been evicted, so that a retry can count as a new request."""
        self.may_be_unreadable = self.may_have_evicted or self._may_be_unreadable(passed_ms)
        """Whether outcomes may have been evicted, so that a read finds only a tombstone."""
        self._attach_settlements()
        for task in self.tasks.values():
            task.grants.sort(key=lambda grant: grant.token)
        self.tokens = TokenLine(
            (grant.token, grant.granted_from_ms, grant.known_by_ms)
            for grant in self.grants.values()
        )

    def task(self, task_id: bytes) -> TaskView:
        return self.tasks.setdefault(task_id, TaskView(task_id))

    def blind_of(self, kind: Kind) -> list[SettlementItem]:
        """Return the settlements of one kind that may have settled any task."""
        return [each for some in self.blind.values() for each in some if each.kind is kind]

    def _index(self, operation: RecordedCall) -> None:
        match operation.call:
            case Enqueue() as call:
                reply = operation.reply
                known = reply.tasks if isinstance(reply, Enqueued) else []
                for new, answer in zip_longest(call.tasks, known[: len(call.tasks)]):
                    self._index_creation(Creation(operation, call.queue, new, answer))
            case LeaseCall():
                self._index_lease(operation)
            case TaskCall(task_id=task_id):
                self.task(task_id).reads.append(operation)
            case QueueCall():
                self.queue_reads.append(operation)
            case Ack() | Fail() | Requeue() | Extend() as call:
                reply = operation.reply
                outcomes = reply.items if isinstance(reply, Settled) else []
                items: Sequence[Item] = call.items
                for item, outcome in zip_longest(items, outcomes[: len(items)]):
                    may = operation.may_have_happened
                    settlement = SettlementItem(operation, _KINDS[type(call)], item, outcome, may)
                    self._settlements.append(settlement)
            case _:
                pass  # Other checks cover the remaining calls.

    def _index_creation(self, creation: Creation) -> None:
        task = self.task(creation.new.id)
        task.creations.append(creation)
        if creation.reply is not None:
            known = task.acknowledged
            if known is None or end_ms(creation.operation) < end_ms(known.operation):
                task.acknowledged = creation

    def _index_lease(self, operation: RecordedCall) -> None:
        """Record a call's leases by token. Only a retry of the request may repeat a token."""
        self.lease_calls.append(operation)
        request = _request(operation)
        calls = self.calls_by_request.setdefault(request, [])
        calls.append(operation)
        if not isinstance(operation.reply, Leased):
            return
        assert operation.ended_at_ms is not None
        for leased in operation.reply.leases:
            grant = self.grants.get(leased.token)
            if grant is None:
                grant = ObservedLease(
                    leased.task_id,
                    leased.queue,
                    leased.token,
                    leased.attempt,
                    calls[0].invoked_at_ms,
                    operation.ended_at_ms,
                )
                self.grants[leased.token] = grant
                self.task(leased.task_id).grants.append(grant)
            elif _delivery(grant) != _delivery(leased) or _request(grant.operation) != request:
                self.clashes.append((grant, operation, leased))
                continue
            grant.replies.append((operation, leased))
            grant.known_by_ms = min(grant.known_by_ms, operation.ended_at_ms)

    def _attach_settlements(self) -> None:
        for settlement in self._settlements:
            grant = self.grants.get(settlement.token)
            if settlement.is_rejected and settlement.kind is Kind.ACK:
                # A retry of an accepted ack is only rejected after the task was evicted.
                settlement.may_have_happened = self.may_have_evicted
            if grant is not None:
                grant.settlements.append(settlement)
            elif settlement.may_have_happened:
                self.blind.setdefault(settlement.token, []).append(settlement)

    def _may_have_evicted(self, passed_ms: float) -> bool:
        acks = sum(isinstance(each.item, AckItem) for each in self._settlements)
        is_one_too_many = acks >= limits.TOMBSTONES_KEPT_MAX
        return passed_ms >= (limits.TOMBSTONE_MS_MIN if is_one_too_many else limits.TOMBSTONE_MS)

    def _may_be_unreadable(self, passed_ms: float) -> bool:
        acks = [each.item for each in self._settlements if isinstance(each.item, AckItem)]
        fails = [each.item for each in self._settlements if isinstance(each.item, FailItem)]
        kept_bytes = sum(len(item.result or b"") for item in acks)
        kept_bytes += sum(len(item.error) for item in fails)
        wall_ms = passed_ms + self.bounds.wall_error_ms
        is_one_too_many = len(acks) >= limits.RESULTS_KEPT_MAX
        return (
            wall_ms >= limits.RESULT_RETENTION_MS
            or (is_one_too_many and wall_ms >= limits.RETRY_MEMORY_MS)
            or kept_bytes >= limits.RESULT_BYTES_KEPT_MAX
        )


def _delivery(lease: ObservedLease | LeasedTask) -> tuple[bytes, str, int]:
    return lease.task_id, lease.queue, lease.attempt


def _request(operation: RecordedCall) -> tuple[str, str]:
    assert isinstance(operation.call, LeaseCall)
    return operation.call.worker, operation.call.request_id
