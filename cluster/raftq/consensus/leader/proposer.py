"""Batches commands into log entries, and returns each command's reply to its caller.

The commands of one event-loop iteration share an entry, in order, up to a size and count limit. If
an entry is in flight when its deadline passes or leadership is lost, the outcome is reported as
unknown, never as failed.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from math import inf
from operator import attrgetter
from typing import Final

import msgspec

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.core.state.effects import Applied, AppliedReply, Granted, GrantedTask
from raftq.protocol import limits
from raftq.protocol.commands import (
    BackgroundAck,
    ChosenLease,
    Command,
    Enqueue,
    EnqueueParts,
    Lease,
    Settlement,
    StepCommand,
    StepTime,
    follow_ups_of,
)
from raftq.protocol.errors import (
    CommitTimeout,
    ConnectionLost,
    InternalError,
    LeadershipLost,
    NotLeader,
    RaftqError,
    RateLimited,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.history import MarkSecrets
from raftq.protocol.idempotency import IdempotencyKey, ReleasedKey
from raftq.protocol.replies import Rejected, Reply
from raftq.protocol.topics import Publish
from raftq.protocol.values import SetValue
from raftq.protocol.versions import Since
from raftq.protocol.wire import codec
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

ACK_DELAY_SECONDS: Final = 0.01
_DELAYED_ACKS_MAX: Final = 16
"""This many acks are worth an entry of their own."""
_ENTRY_OVERHEAD_BYTES: Final = 64
_ENTRIES_TIMED: Final = 16
_PAYLOAD_BYTES: Final = attrgetter("payload_bytes")


class _Waiting(msgspec.Struct, frozen=True):
    future: asyncio.Future[Reply]
    deadline: float
    command: bytes
    idempotency_key: IdempotencyKey | None
    background_ack: BackgroundAck | None


class Proposer:
    """The leader's queue of commands between the servers and the engine."""

    def __init__(
        self,
        clock: LeaderClock,
        state: ReplicatedState,
        *,
        propose: Callable[[bytes, Callable[[object, bool], None]], None],
        wake: Callable[[], None],
        entry_version: Callable[[], int],
    ) -> None:
        self._propose = propose
        """See `Engine.propose`."""
        self._clock = clock
        self._wake = wake
        """Schedules a `flush`."""
        self._state = state
        self._entry_version = entry_version
        """Returns the version of the next entry."""

        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Waiting] = deque()
        self._waiting_bytes = 0
        self._in_flight: dict[int, list[_Waiting]] = {}
        self._entry_bytes: dict[int, int] = {}
        """The size of each entry in flight."""
        self._deferred: list[tuple[_Waiting, Granted]] = []
        """Granted leases beyond `ENTRY_LEASED_BYTES_MAX`, whose payloads load after a later entry.
        A retry cannot replace this: the state recognizes only each worker's latest requests."""
        self._number = 0  # Counts the proposed entries, and provides the keys of `_in_flight`.
        self._sent_at = deque([-inf] * _ENTRIES_TIMED, _ENTRIES_TIMED)

    @property
    def is_idle(self) -> bool:
        return not (self._waiting or self._in_flight or self._deferred)

    @property
    def has_waiting(self) -> bool:
        return bool(self._waiting or self._deferred)

    @property
    def entries_in_flight(self) -> int:
        return len(self._in_flight)

    @property
    def entry_interval_seconds(self) -> float:
        """The average time between the latest entries."""
        return (self._loop.time() - self._sent_at[0]) / _ENTRIES_TIMED

    def background_tokens(self, count_max: int) -> list[int]:
        """Return the lease tokens of the waiting acks if they may be delayed, or an empty list.

        They may be delayed if there are fewer than `count_max`, all are background acks without
        follow-ups, and no other command or deferred lease needs the next entry.
        """
        tokens: list[int] = []
        for item in self._waiting:
            ack = item.background_ack
            if ack is None or len(tokens) + len(ack.items) >= count_max or follow_ups_of(ack):
                return []
            tokens += [acked.token for acked in ack.items]
        return [] if self._deferred else tokens

    def submit(
        self, command: Command, deadline: float, idempotency_key: IdempotencyKey | None = None
    ) -> asyncio.Future[Reply]:
        """Queue a command for the next entry, or raise `RateLimited` if the queue is full."""
        if len(self._waiting) >= limits.PROPOSALS_WAITING_MAX:
            # A flood of other commands must not cost workers their leases.
            is_from_worker = isinstance(
                command, Lease | ChosenLease | Settlement | StepCommand | MarkSecrets
            )
            if not is_from_worker or len(self._waiting) >= 2 * limits.PROPOSALS_WAITING_MAX:
                raise _rate_limited(f"{len(self._waiting)} commands")
        is_full = self._waiting_bytes >= limits.PROPOSAL_BYTES_WAITING_MAX
        if is_full and isinstance(command, Enqueue | EnqueueParts | Publish | SetValue):
            raise _rate_limited(f"{limits.PROPOSAL_BYTES_WAITING_MAX} bytes")
        future: asyncio.Future[Reply] = self._loop.create_future()
        raw = codec.encode(command)
        ack = command if type(command) is BackgroundAck else None
        self._waiting.append(_Waiting(future, deadline, raw, idempotency_key, ack))
        self._waiting_bytes += len(raw)
        self._wake()
        return future

    def flush(self) -> None:
        """Propose the waiting commands, up to the limits on entries and bytes in flight."""
        while self._waiting and (
            len(self._in_flight) < limits.ENTRIES_IN_FLIGHT_MAX or self._may_send_full_entry()
        ):
            batch = self._take()
            if batch:  # Skip the fsync if all callers have cancelled.
                self._send(batch)
        if self._deferred and not self._in_flight:
            self._send([])

    def _may_send_full_entry(self) -> bool:
        """Return whether the waiting commands fill an entry, and more bytes may be in flight.

        A full entry gains nothing by waiting, and a slow link needs many of them in flight.
        """
        return (
            self._waiting_bytes >= limits.ENTRY_BYTES_TARGET
            and sum(self._entry_bytes.values()) < limits.BYTES_IN_FLIGHT_MAX
        )

    def send_time(self) -> None:
        """Propose an empty entry to advance the time, unless another entry will do so."""
        if self.is_idle:
            self._send([])

    def _take(self) -> list[_Waiting]:
        batch: list[_Waiting] = []
        size = _ENTRY_OVERHEAD_BYTES
        while self._waiting and len(batch) < limits.ENTRY_COMMANDS_MAX:
            size += len(self._waiting[0].command)
            if batch and size > limits.ENTRY_BYTES_TARGET:
                break
            item = self._waiting.popleft()
            self._waiting_bytes -= len(item.command)
            # Its caller may have cancelled. A delayed ack must survive the death of its worker.
            if not item.future.done() or item.background_ack is not None:
                batch.append(item)
        return batch

    def _send(self, batch: list[_Waiting]) -> None:
        lease_advance_ms, wall_at_ms = self._clock.stamp()
        commands = [msgspec.Raw(item.command) for item in batch]
        keys: list[EntryIdempotencyKey] = []
        released_places: list[int] = []
        for place, item in enumerate(batch):
            if (key := item.idempotency_key) is not None:
                keys.append(EntryIdempotencyKey(place, key.id, key.age_ms, key.is_caller_key))
                if type(key) is ReleasedKey:
                    released_places.append(place)
        version = self._entry_version()
        if version >= Since.CLOCK_STEPS:
            self._send_step(version, wall_at_ms)
        entry = encode_entry(version, lease_advance_ms, wall_at_ms, commands, keys, released_places)
        self._sent_at.append(self._loop.time())
        self._number += 1
        number = self._number
        self._in_flight[number] = batch
        self._entry_bytes[number] = len(entry)
        self._propose(entry, partial(self._resolve, number))

    def _send_step(self, version: int, wall_at_ms: int) -> None:
        """Log a step of the clocks, if there is one, in an entry that still has the old time."""
        step = self._clock.steps.take(wall_at_ms, self._state.machine.expected_step_ms)
        if step is not None:
            command = StepTime(wall_at_ms, step.expected_ms)
            entry = encode_entry(version, 0, wall_at_ms - step.by_ms, [command])
            self._propose(entry, lambda _result, _is_committed: None)

    def _resolve(self, number: int, result: object, is_committed: bool) -> None:
        batch = self._in_flight.get(number)
        if batch is None:
            return
        if not is_committed:
            _fail(batch, lambda: NotLeader("another leader's entry took the place of this one"))
        elif not isinstance(result, Applied):
            # Committed, but this node could not apply it and stops; the others do apply it.
            _fail(batch, lambda: LeadershipLost("the leader stopped while it applied the entry"))
        elif result.rejected is not None:
            _fail(batch, lambda: InternalError("the log entry was rejected; see the node's log"))
        else:
            self._answer(zip(batch, result.replies, strict=True))
        # Delete it last, so that the remaining callers get an error if reading a payload fails.
        del self._in_flight[number], self._entry_bytes[number]
        if self._waiting or self._deferred:
            self._wake()

    def _answer(self, replies: Iterable[tuple[_Waiting, AppliedReply]]) -> None:
        for item, granted in self._deferred:
            if not all(map(self._is_still_leased, granted.leases)):
                # Its payload may be gone. The node retries this error, which returns the others.
                _fail([item], lambda: ConnectionLost("a lease ended before it was delivered"))
        answer, leased_bytes = self._state.machine.answer, 0
        deferred: list[tuple[_Waiting, Granted]] = []
        for item, reply in chain(self._deferred, replies):
            if item.future.done():  # Its caller may have cancelled.
                continue
            if type(reply) is Granted and reply.leases:
                if leased_bytes >= limits.ENTRY_LEASED_BYTES_MAX:
                    deferred.append((item, reply))
                    continue
                leased_bytes += sum(map(_PAYLOAD_BYTES, reply.leases))
            if isinstance(reply, Rejected):
                item.future.set_exception(reply.error())
            else:
                item.future.set_result(answer(reply))
        self._deferred = deferred

    def _is_still_leased(self, lease: GrantedTask) -> bool:
        task = self._state.machine.record_at(lease.sequence)
        return task is not None and task.state is TaskState.LEASED and task.token == lease.token

    def _unanswered(self) -> list[_Waiting]:
        """Return the commands that are in the log."""
        return [*chain.from_iterable(self._in_flight.values()), *(x for x, _ in self._deferred)]

    def lose_leadership(self) -> None:
        """Fail all commands. Those not yet sent did not happen, and the others are unknown."""
        waiting, self._waiting = list(self._waiting), deque()
        self._waiting_bytes = 0
        _fail(waiting, lambda: NotLeader("this node lost leadership"))
        sent = self._unanswered()
        self._in_flight, self._entry_bytes, self._deferred = {}, {}, []
        _fail(sent, lambda: LeadershipLost("leadership was lost while the entry was in flight"))

    def expire(self, now: float) -> None:
        """Fail the commands whose deadline has passed."""
        if self.is_idle:
            return
        overdue = [item for item in self._unanswered() if item.deadline <= now]
        _fail(overdue, lambda: CommitTimeout("not committed before the deadline"))
        if any(item.deadline <= now for item in self._waiting):
            overdue = [item for item in self._waiting if item.deadline <= now]
            self._waiting = deque(item for item in self._waiting if item.deadline > now)
            self._waiting_bytes -= sum(len(item.command) for item in overdue)
            _fail(
                overdue, lambda: NotLeader("not replicated before the deadline; nothing happened")
            )


class AckDelay:
    """Lets the acks for which no one waits share the next log entry.

    At ordinary rates, nodes pay per entry and not per command, and a task takes two entries: its
    enqueue with its lease, and its ack. A `BackgroundAck` therefore stays in the proposer's queue
    for a moment. It keeps its position there, and is answered only when it is committed, like any
    command. This class decides whether the proposer's waiting commands may wait for another one.
    """

    def __init__(
        self,
        proposer: Proposer,
        *,
        is_awaited: Callable[[], bool],
        may_wait: Callable[[int], bool],
        wake: Callable[[], None],
    ) -> None:
        self._proposer = proposer
        self._is_awaited = is_awaited
        """Returns whether anything may be waiting for the next entry."""
        self._may_wait = may_wait
        """Returns whether the ack of the lease with a token would release nothing."""
        self._wake = wake
        """Schedules a flush, which calls `holds` again."""

        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._has_delay_ended = False

    def holds(self) -> bool:
        """Return whether to skip this flush, so that the waiting acks can share a later entry.

        The first skip starts a timer, after which the flush proceeds. A flush that proceeds clears
        the timer for the next acks. Each applied entry can change the answer.
        """
        if not self._has_delay_ended and self._is_worthwhile():
            self._timer = self._timer or self._loop.call_later(ACK_DELAY_SECONDS, self.end)
            return True
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._has_delay_ended = None, False
        return False

    def _is_worthwhile(self) -> bool:
        tokens = self._proposer.background_tokens(_DELAYED_ACKS_MAX)
        if not tokens or self._proposer.entry_interval_seconds > ACK_DELAY_SECONDS:
            return False
        return not self._is_awaited() and all(map(self._may_wait, tokens))

    def end(self) -> None:
        """Send the delayed acks, if there are any."""
        if self._timer is not None:
            self._has_delay_ended = True
            self._wake()


def _rate_limited(what: str) -> RateLimited:
    return RateLimited(f"{what} are waiting to be replicated", retry_after_ms=limits.RETRY_AFTER_MS)


def _fail(batch: list[_Waiting], error: Callable[[], RaftqError]) -> None:
    for item in batch:
        if not item.future.done():
            item.future.set_exception(error())
