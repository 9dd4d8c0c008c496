"""How commands are batched into entries, and what each caller receives."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import cast

import pytest

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.core.state.effects import Applied, AppliedReply, Granted
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, BackgroundAck, Enqueue, FoundCluster
from raftq.protocol.errors import (
    CommitTimeout,
    InternalError,
    LeadershipLost,
    NotLeader,
    RaftqError,
    RateLimited,
    StorageError,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import CommandReply, Founded, Rejected, Reply
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire import codec
from raftq.protocol.wire.entries import Entry, decode_entry
from raftq.server.retries import RETRYABLE_ERRORS

LATER = 1_000.0
Done = Callable[[object, bool], None]
Answer = asyncio.Future[Reply]


class Bench:
    """A proposer whose entries are committed only by the test."""

    expected_step_ms = 0

    def __init__(self) -> None:
        self.entries: list[tuple[Entry, Done]] = []
        self.woken = 0
        self.task = SimpleNamespace(state=TaskState.LEASED, token=1)
        self.answer_error: StorageError | None = None
        self.proposer = Proposer(
            LeaderClock(
                monotonic=lambda: 0.0, own_wall_ms=lambda: 77, majority=lambda: 1, voters=lambda: 1
            ),
            cast("ReplicatedState", SimpleNamespace(machine=self)),
            propose=self._propose,
            wake=self._wake,
            entry_version=lambda: ENTRY_VERSION,
        )

    def _propose(self, entry: bytes, done: Done) -> None:
        self.entries.append((decode_entry(entry), done))

    def answer(self, reply: AppliedReply) -> CommandReply:
        if self.answer_error is not None:
            raise self.answer_error
        assert isinstance(reply, Founded | Granted)
        return reply

    def record_at(self, _sequence: int) -> SimpleNamespace:
        return self.task

    def _wake(self) -> None:
        self.woken += 1

    def submit(self, *names: str, deadline: float = LATER) -> list[Answer]:
        return [self.proposer.submit(FoundCluster(name), deadline) for name in names]

    def names(self) -> list[list[str]]:
        """Return the commands of each entry by name."""
        return [
            [each.cluster_id for each in entry.commands if isinstance(each, FoundCluster)]
            for entry, _ in self.entries
        ]

    def finish(self, position: int, result: object, is_committed: bool = True) -> None:
        self.entries[position][1](result, is_committed)

    def commit(self, position: int) -> None:
        """Apply an entry: each command is answered with its own name."""
        self.finish(position, Applied([Founded(name) for name in self.names()[position]]))


def run(body: Callable[[Bench], Awaitable[None]]) -> None:
    async def main() -> None:
        await body(Bench())

    asyncio.run(main())


def errors_of(replies: list[Answer]) -> list[type[BaseException | None]]:
    return [type(reply.exception()) for reply in replies]


def test_commands_of_one_iteration_share_an_entry_in_order() -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a", "b", "c")
        assert bench.entries == [] and bench.woken == 3
        bench.proposer.flush()
        assert bench.names() == [["a", "b", "c"]]
        assert bench.entries[0][0].wall_at_ms == 77
        bench.commit(0)
        assert [reply.result() for reply in replies] == [Founded("a"), Founded("b"), Founded("c")]
        assert bench.proposer.is_idle

    run(body)


def deferred_lease(bench: Bench) -> Answer:
    replies = bench.submit("a", "b", "c", "d")
    bench.proposer.flush()
    size_bytes = limits.ENTRY_LEASED_BYTES_MAX // 2
    large = Granted([SimpleNamespace(payload_bytes=size_bytes, sequence=1, token=1)])
    bench.finish(0, Applied([large, large, large, Founded("d")]))
    assert [reply.done() for reply in replies] == [True, True, False, True]
    bench.proposer.flush()
    return replies[2]


def test_leases_beyond_the_payload_limit_of_an_entry_are_answered_after_the_next() -> None:
    async def body(bench: Bench) -> None:
        reply = deferred_lease(bench)
        bench.commit(1)
        assert isinstance(reply.result(), Granted) and bench.proposer.is_idle

    run(body)


@pytest.mark.parametrize(("state", "token"), [(TaskState.CANCELLED, 1), (TaskState.LEASED, 2)])
def test_a_deferred_lease_that_has_ended_is_retried(state: TaskState, token: int) -> None:
    async def body(bench: Bench) -> None:
        reply = deferred_lease(bench)
        bench.task = SimpleNamespace(state=state, token=token)
        bench.commit(1)
        assert isinstance(reply.exception(), RETRYABLE_ERRORS)

    run(body)


@pytest.mark.parametrize("error", [LeadershipLost, CommitTimeout])
def test_a_deferred_lease_that_cannot_be_answered_has_an_unknown_outcome(error: type) -> None:
    async def body(bench: Bench) -> None:
        reply = deferred_lease(bench)
        if error is CommitTimeout:
            bench.proposer.expire(LATER)
        bench.proposer.lose_leadership()
        assert errors_of([reply]) == [error] and bench.proposer.is_idle

    run(body)


def test_an_entry_holds_a_bounded_number_of_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_COMMANDS_MAX", 2)

    async def body(bench: Bench) -> None:
        bench.submit("a", "b", "c")
        bench.proposer.flush()
        assert bench.names() == [["a", "b"], ["c"]]

    run(body)


def test_an_entry_holds_bounded_bytes_and_a_larger_command_goes_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ENTRY_BYTES_TARGET", 64 + 2 * len(codec.encode(FoundCluster("a"))))

    async def body(bench: Bench) -> None:
        bench.submit("a", "b", "c", "x" * 100, "d")
        bench.proposer.flush()
        assert bench.names() == [["a", "b"], ["c"], ["x" * 100], ["d"]]

    run(body)


def test_a_bounded_number_of_entries_is_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRY_COMMANDS_MAX", 1)
    monkeypatch.setattr(limits, "ENTRIES_IN_FLIGHT_MAX", 2)

    async def body(bench: Bench) -> None:
        bench.submit("a", "b", "c")
        bench.proposer.flush()
        assert bench.names() == [["a"], ["b"]]
        woken = bench.woken
        bench.commit(0)
        assert bench.woken == woken + 1
        bench.proposer.flush()
        assert bench.names() == [["a"], ["b"], ["c"]]

    run(body)


@pytest.fixture
def three_full_entries(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Allow one small entry or three full ones in flight, and return the names of five commands."""
    monkeypatch.setattr(limits, "ENTRIES_IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(limits, "ENTRY_BYTES_TARGET", 50)
    monkeypatch.setattr(limits, "BYTES_IN_FLIGHT_MAX", 150)
    return [letter * 50 for letter in "abcde"]


def test_full_entries_are_limited_by_the_bytes_in_flight(three_full_entries: list[str]) -> None:
    async def body(bench: Bench) -> None:
        bench.submit(*three_full_entries, "small")
        for committed, sent in enumerate([3, 4, 5, 5, 5]):
            bench.proposer.flush()
            assert bench.names() == [[name] for name in three_full_entries[:sent]]
            bench.commit(committed)
        bench.proposer.flush()
        assert bench.names()[-1] == ["small"]

    run(body)


def test_bytes_of_an_earlier_term_are_not_in_flight(three_full_entries: list[str]) -> None:
    async def body(bench: Bench) -> None:
        for term in (1, 2):
            replies = bench.submit(*three_full_entries)
            bench.proposer.flush()
            assert len(bench.entries) == 3 * term
            bench.proposer.lose_leadership()
            assert all(reply.exception() for reply in replies)

    run(body)


def test_too_many_waiting_commands_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PROPOSALS_WAITING_MAX", 2)

    async def body(bench: Bench) -> None:
        bench.submit("a", "b")
        with pytest.raises(RateLimited) as caught:
            bench.submit("c")
        assert caught.value.facts["retry_after_ms"] == limits.RETRY_AFTER_MS
        bench.proposer.flush()
        assert bench.names() == [["a", "b"]]

    run(body)


def test_a_backlog_of_other_commands_leaves_capacity_for_acks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PROPOSALS_WAITING_MAX", 1)

    async def body(bench: Bench) -> None:
        bench.submit("a")
        bench.proposer.submit(Ack([AckItem(1)]), LATER)
        with pytest.raises(RateLimited):
            bench.proposer.submit(Ack([AckItem(2)]), LATER)

    run(body)


def test_too_many_waiting_bytes_reject_enqueues_until_they_are_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PROPOSAL_BYTES_WAITING_MAX", 100)
    enqueue = Enqueue("q", [NewTask(bytes(16), bytes(100))])

    async def body(bench: Bench) -> None:
        bench.proposer.submit(enqueue, LATER)
        with pytest.raises(RateLimited):
            bench.proposer.submit(enqueue, LATER)
        bench.proposer.submit(Ack([AckItem(1)]), LATER)
        bench.proposer.flush()
        bench.proposer.submit(enqueue, 5.0)
        bench.proposer.expire(6.0)
        bench.proposer.submit(enqueue, LATER)
        bench.proposer.lose_leadership()
        bench.proposer.submit(enqueue, LATER)

    run(body)


def test_command_of_a_cancelled_caller_is_not_sent() -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a", "b")
        replies[0].cancel()
        bench.proposer.flush()
        assert bench.names() == [["b"]]

    run(body)


def test_no_entry_is_sent_for_cancelled_callers_only() -> None:
    async def body(bench: Bench) -> None:
        bench.submit("a")[0].cancel()
        bench.proposer.flush()
        assert bench.entries == [] and bench.proposer.is_idle

    run(body)


def test_caller_cancelled_in_flight_does_not_shift_other_replies() -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a", "b")
        bench.proposer.flush()
        replies[0].cancel()
        bench.commit(0)
        assert replies[1].result() == Founded("b")

    run(body)


def test_past_its_deadline_a_waiting_command_did_not_happen_and_a_sent_one_is_unknown() -> None:
    async def body(bench: Bench) -> None:
        sent = bench.submit("sent", deadline=10.0)
        bench.proposer.flush()
        waiting = bench.submit("waiting", deadline=10.0)
        patient = bench.submit("patient", deadline=11.0)
        bench.proposer.expire(9.9)
        assert not sent[0].done() and not waiting[0].done()
        bench.proposer.expire(10.0)
        assert errors_of(sent) == [CommitTimeout] and errors_of(waiting) == [NotLeader]
        assert not patient[0].done()
        bench.commit(0)
        bench.proposer.flush()
        assert bench.names() == [["sent"], ["patient"]]

    run(body)


def test_losing_leadership_resolves_everything_truthfully() -> None:
    async def body(bench: Bench) -> None:
        sent = bench.submit("sent")
        bench.proposer.flush()
        waiting = bench.submit("waiting")
        bench.proposer.lose_leadership()
        assert errors_of(sent) == [LeadershipLost] and errors_of(waiting) == [NotLeader]
        assert bench.proposer.is_idle
        bench.commit(0)  # The entry commits after its callers have failed.
        bench.proposer.flush()
        assert len(bench.entries) == 1

    run(body)


@pytest.mark.parametrize("end", [Proposer.lose_leadership, lambda proposer: proposer.expire(LATER)])
def test_delayed_ack_that_is_never_sent_fails_so_that_its_worker_retries(end) -> None:
    async def body(bench: Bench) -> None:
        reply = bench.proposer.submit(BackgroundAck([AckItem(1)]), LATER)
        end(bench.proposer)
        assert errors_of([reply]) == [NotLeader]

    run(body)


def test_callers_of_an_unreadable_payload_get_an_error_when_the_leader_stops() -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a", "b")
        bench.proposer.flush()
        bench.answer_error = StorageError("the payload cannot be read")
        with pytest.raises(StorageError, match="cannot be read"):
            bench.commit(0)
        bench.proposer.lose_leadership()  # As a replica does when it stops.
        assert errors_of(replies) == [LeadershipLost] * 2

    run(body)


def test_no_payload_is_read_for_a_cancelled_caller() -> None:
    async def body(bench: Bench) -> None:
        (reply,) = bench.submit("a")
        bench.proposer.flush()
        reply.cancel()
        bench.answer_error = StorageError("the payload was read")
        bench.commit(0)
        assert bench.proposer.is_idle

    run(body)


def test_overwritten_entry_fails_with_a_definite_error() -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a")
        bench.proposer.flush()
        bench.finish(0, None, is_committed=False)
        assert errors_of(replies) == [NotLeader]

    run(body)


@pytest.mark.parametrize(
    ("result", "error"),
    [
        (Applied(rejected=Rejected("invalid_request", "")), InternalError),
        (None, LeadershipLost),
    ],
    ids=["rejected by all replicas", "not applied by this one"],
)
def test_committed_entry_without_replies_fails_with_the_right_error(
    result: object, error: type[RaftqError]
) -> None:
    async def body(bench: Bench) -> None:
        replies = bench.submit("a", "b")
        bench.proposer.flush()
        bench.finish(0, result)
        assert errors_of(replies) == [error, error]

    run(body)


def test_empty_entry_is_sent_only_when_no_other_entry_carries_the_time() -> None:
    async def body(bench: Bench) -> None:
        bench.proposer.send_time()
        bench.proposer.send_time()
        assert bench.names() == [[]]
        bench.commit(0)
        bench.submit("a")
        bench.proposer.send_time()
        assert bench.names() == [[]]

    run(body)
