"""A node must never report that an applied command had no effect."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace
from typing import cast

import pytest

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.leader.proposer import Proposer
from raftq.consensus.peers.messages import ForwardedCall, ForwardedError, ForwardMessage
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.syncobj.engine import Engine
from raftq.core.state.effects import AppliedReply
from raftq.protocol.calls import Call
from raftq.protocol.commands import Ack, AckItem
from raftq.protocol.errors import CommitTimeout, NoLeader, QueueFull, RaftqError
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import CommandReply, Reply, Settled
from raftq.protocol.versions import ENTRY_VERSION
from raftq.selftest.observations import AppliedEntry
from raftq.selftest.patching import patched
from raftq.selftest.simulation.harness.denials import RULE, DenialTracker

ACK = Ack([AckItem(1)])
SECOND_OF_TERM_3 = AppliedEntry(0.0, "n2", 2, 3, 0, "")
DEADLINE = 1e9


class Log:
    """A log of which every entry is of term 3."""

    last_index = 1

    def term_at(self, _index: int) -> int:
        return 3


class Leader:
    """A leader in term 3 with one log entry, which records its proposals."""

    def __init__(self) -> None:
        self.log = Log()
        self.is_leader = True
        self.proposer = Proposer(
            _clock(),
            _state(),
            propose=self._propose,
            wake=lambda: None,
            entry_version=lambda: ENTRY_VERSION,
        )
        self.futures: list[asyncio.Future[Reply]] = []

    def _append(self, *_what: object) -> None:
        self.log.last_index += 1

    def _propose(self, entry: bytes, done: Callable[[object, bool], None]) -> None:
        Engine.propose(cast(Engine, self), entry, done)

    def propose(self) -> "asyncio.Future[Reply]":
        """Propose an ack."""
        future = self.proposer.submit(ACK, DEADLINE)
        self.futures.append(future)
        self.proposer.flush()
        return future

    async def lead(
        self, _call: Call, _deadline: float, _mark: IdempotencyKey | None = None
    ) -> Reply:
        return await self.propose()


def _clock() -> LeaderClock:
    return LeaderClock(
        monotonic=lambda: 0.0, own_wall_ms=lambda: 0, majority=lambda: 1, voters=lambda: 1
    )


def _as_it_is(reply: AppliedReply) -> CommandReply:
    return cast(CommandReply, reply)


def _state() -> ReplicatedState:
    machine = SimpleNamespace(answer=_as_it_is, expected_step_ms=0)
    return cast(ReplicatedState, SimpleNamespace(machine=machine))


@pytest.fixture
def words() -> Iterator[DenialTracker]:
    followed = DenialTracker()
    with patched(followed.patches()):
        yield followed


def rules(words: DenialTracker, *events: AppliedEntry) -> list[str]:
    return [violation.rule for violation in words.check(events)]


def run(test: Callable[[DenialTracker], Awaitable[None]]) -> Callable[[DenialTracker], None]:
    """Let a test run on a loop of its own."""

    def on_a_loop(words: DenialTracker) -> None:
        async def whole() -> None:
            await test(words)

        asyncio.run(whole())

    return on_a_loop


@run
async def test_leader_must_not_deny_a_command_that_is_applied_later(words: DenialTracker) -> None:
    Leader().propose().set_exception(NoLeader("leadership was lost"))
    assert not rules(words), "another entry may have taken its place"
    assert rules(words, SECOND_OF_TERM_3) == [RULE]


@pytest.mark.parametrize("error", [CommitTimeout("not in time"), QueueFull("the queue is full")])
def test_timeouts_and_state_machine_errors_are_not_denials(
    words: DenialTracker, error: RaftqError
) -> None:
    async def say() -> None:
        Leader().propose().set_exception(error)
        assert not rules(words, SECOND_OF_TERM_3)

    asyncio.run(say())


@run
async def test_same_index_in_another_term_is_a_different_entry(words: DenialTracker) -> None:
    Leader().propose().set_exception(NoLeader("leadership was lost"))
    assert not rules(words, AppliedEntry(0.0, "n2", 2, 4, 0, ""))


@run
async def test_forwarder_must_not_deny_a_command_that_the_leader_applied(
    words: DenialTracker,
) -> None:
    leader, sent = Leader(), list[ForwardMessage]()

    def send(_peer: str, message: ForwardMessage) -> bool:
        sent.append(message)
        return True

    door, served = Forwarder(send, lambda: 0.0), Forwarder(lambda _peer, _m: True, lambda: 0.0)
    served.serve(leader.lead)
    asked = asyncio.ensure_future(door.forward("n1", ACK, DEADLINE))
    await asyncio.sleep(0)
    forwarded = sent[0]
    assert isinstance(forwarded, ForwardedCall)
    served.on_message("n2", forwarded)
    await asyncio.sleep(0)
    door.on_message("n1", ForwardedError(forwarded.call_id, NoLeader.code, "the link broke", {}))
    with pytest.raises(NoLeader):
        await asked
    leader.futures[0].set_result(Settled([]))
    await asyncio.sleep(0)
    assert rules(words, SECOND_OF_TERM_3) == [RULE]
