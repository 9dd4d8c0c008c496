"""Each forwarded call gets exactly one accurate response."""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec
import pytest

from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.peers.messages import (
    ForwardedCall,
    ForwardedCancel,
    ForwardedError,
    ForwardedReply,
    ForwardMessage,
)
from raftq.protocol.calls import Call, QueueCall
from raftq.protocol.errors import (
    CommitTimeout,
    ConnectionLost,
    InternalError,
    InvalidRequest,
    LeaseLost,
    NoLeader,
    NotLeader,
    RaftqError,
)
from raftq.protocol.idempotency import IdempotencyKey, released_key
from raftq.protocol.replies import QueueStatus, Reply
from raftq.protocol.wire import codec

CALL = QueueCall("q")
REPLY = QueueStatus("q", 3, {"ready": 3})
NEVER = 20.0


class Pair:
    """Two nodes' forwarders, n1 and n2, joined directly; n2 leads."""

    def __init__(self) -> None:
        self.is_linked = True
        self.to_leader: list[ForwardMessage] = []
        clock = asyncio.get_running_loop().time
        self.leader = Forwarder(self._from_leader, clock)
        self.follower = Forwarder(self._from_follower, clock)

    def _from_follower(self, peer: str, message: ForwardMessage) -> bool:
        assert peer == "n2"
        if self.is_linked:
            self.to_leader.append(message)
            self.leader.on_message("n1", message)
        return self.is_linked

    def _from_leader(self, peer: str, message: ForwardMessage) -> bool:
        assert peer == "n1"
        self.follower.on_message("n2", message)
        return True

    async def call(self, seconds: float = NEVER) -> Reply:
        deadline = asyncio.get_running_loop().time() + seconds
        return await self.follower.forward("n2", CALL, deadline)


def run(body: Callable[[Pair], Awaitable[None]]) -> None:
    async def main() -> None:
        pair = Pair()
        await body(pair)
        await pair.leader.stop()

    asyncio.run(main())


async def _answer(call: Call, deadline: float, _mark: IdempotencyKey | None = None) -> Reply:
    assert call == CALL
    assert 0 < deadline - asyncio.get_running_loop().time() <= NEVER
    return REPLY


class Endless:
    """A handler that never responds, and records when it starts and when it is cancelled."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def __call__(
        self, call: Call, deadline: float, _mark: IdempotencyKey | None = None
    ) -> Reply:
        self.began.set()
        try:
            await asyncio.Event().wait()
            raise AssertionError("it is never set")
        except asyncio.CancelledError:
            self.cancelled.set()
            raise


@pytest.mark.parametrize("key", [None, IdempotencyKey(bytes(16), 5)])
@pytest.mark.parametrize("is_released", [False, True])
def test_leader_learns_of_a_released_client_and_an_older_one_sees_only_the_key(key, is_released):
    sent, received = released_key(key) if is_released else key, []

    async def handle(_call, _deadline, got):
        received.append(got)
        return REPLY

    async def body(pair: Pair) -> None:
        pair.leader.serve(handle)
        await pair.follower.forward("n2", CALL, asyncio.get_running_loop().time() + NEVER, sent)
        assert received == [sent]
        wire = msgspec.msgpack.decode(codec.encode(pair.to_leader[0]), type=ForwardedCall)
        assert wire.idempotency_key == key

    run(body)


def test_reply_of_the_leader_reaches_the_caller() -> None:
    async def body(pair: Pair) -> None:
        pair.leader.serve(_answer)
        assert await pair.call() == REPLY
        assert await asyncio.gather(*[pair.call() for _ in range(5)]) == [REPLY] * 5

    run(body)


@pytest.mark.parametrize(
    ("raised", "expected"),
    [
        (LeaseLost("gone", token=7), LeaseLost),
        (NotLeader("n3 leads", leader="n3"), NotLeader),
        (CommitTimeout("late"), CommitTimeout),
        (ZeroDivisionError("bug"), InternalError),
    ],
)
def test_error_of_the_leader_reaches_the_caller_with_its_type_and_details(
    raised: Exception, expected: type[RaftqError]
) -> None:
    async def fail(call: Call, deadline: float, _mark: IdempotencyKey | None = None) -> Reply:
        raise raised

    async def body(pair: Pair) -> None:
        pair.leader.serve(fail)
        with pytest.raises(expected) as caught:
            await pair.call()
        if isinstance(raised, RaftqError):
            assert (caught.value.message, caught.value.facts) == (raised.message, raised.facts)

    run(body)


def test_call_without_a_link_fails_with_a_definite_error() -> None:
    async def body(pair: Pair) -> None:
        pair.is_linked = False
        with pytest.raises(NoLeader):
            await pair.call()

    run(body)


def test_starting_node_rejects_forwarded_calls() -> None:
    async def body(pair: Pair) -> None:
        with pytest.raises(NoLeader):
            await pair.call()

    run(body)


def test_a_call_without_an_answer_is_unknown_at_its_deadline() -> None:
    async def body(pair: Pair) -> None:
        pair.leader.serve(Endless())
        with pytest.raises(CommitTimeout):
            await pair.call(seconds=0.02)

    run(body)


def test_call_does_not_wait_for_a_former_leader() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            pair.follower.on_leader("n2")
            await asyncio.sleep(0)
            assert not calling.done()
            pair.follower.on_leader("n3")
            with pytest.raises(ConnectionLost, match="n3 leads"):
                await calling

    run(body)


def test_broken_link_makes_outcomes_unknown_and_cancels_served_calls() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            pair.follower.on_link_down("n3")
            pair.leader.on_link_down("n3")
            await asyncio.sleep(0)  # So that an answer would have reached the caller.
            await asyncio.sleep(0)
            assert not calling.done() and not handler.cancelled.is_set()
            pair.follower.on_link_down("n2")
            pair.leader.on_link_down("n1")
            with pytest.raises(ConnectionLost):
                await calling
            await handler.cancelled.wait()

    run(body)


def test_call_from_a_broken_link_is_not_answered_over_the_next_one() -> None:
    """A restarted node numbers its calls from 1 again."""

    async def body(_: Pair) -> None:
        loop = asyncio.get_running_loop()
        answers: list[ForwardMessage] = []

        def send(_peer: str, message: ForwardMessage) -> bool:
            answers.append(message)
            return True

        served: list[asyncio.Future[Reply]] = []

        def handler(
            _call: Call, _deadline: float, _mark: IdempotencyKey | None
        ) -> Awaitable[Reply]:
            served.append(loop.create_future())
            return served[-1]

        leader = Forwarder(send, loop.time)
        leader.serve(handler)
        call = ForwardedCall(1, 1_000, msgspec.Raw(codec.encode(CALL)))
        for is_answered in (False, True):
            leader.on_message("n1", call)
            if is_answered:
                served[-1].set_result(QueueStatus("another", 0, {}))
            leader.on_link_down("n1")
        leader.on_message("n1", call)
        await asyncio.sleep(0)
        assert answers == []
        served[-1].set_result(REPLY)
        await asyncio.sleep(0)
        assert answers == [ForwardedReply(1, msgspec.Raw(codec.encode(REPLY)))]

    run(body)


def test_cancelled_caller_cancels_the_call_on_the_leader() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            calling.cancel()
            await handler.cancelled.wait()
        assert isinstance(pair.to_leader[-1], ForwardedCancel)

    run(body)


def test_stopping_cancels_every_served_call() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            await pair.leader.stop()
        assert handler.cancelled.is_set()
        calling.cancel()
        await asyncio.gather(calling, return_exceptions=True)

    run(body)


def test_replies_to_abandoned_calls_are_ignored() -> None:
    async def body(pair: Pair) -> None:
        raw = msgspec.Raw(codec.encode(REPLY))
        pair.follower.on_message("n2", ForwardedReply(99, raw))
        pair.follower.on_message("n2", ForwardedError(99, "conflict", "text", {}))
        pair.leader.on_message("n1", ForwardedCancel(99))
        pair.leader.serve(_answer)
        assert await pair.call() == REPLY

    run(body)


def test_malformed_call_is_rejected_before_its_handler() -> None:
    async def body(pair: Pair) -> None:
        answers: list[ForwardMessage] = []

        def send(peer: str, message: ForwardMessage) -> bool:
            answers.append(message)
            return True

        leader = Forwarder(send, asyncio.get_running_loop().time)
        leader.serve(Endless())
        leader.on_message("n1", ForwardedCall(1, 1_000, msgspec.Raw(b"\x92\x09\xa1\xff")))
        async with asyncio.timeout(NEVER):
            while not answers:
                await asyncio.sleep(0)
        (answer,) = answers
        assert isinstance(answer, ForwardedError) and answer.code == InvalidRequest.code

    run(body)


def test_a_malformed_reply_is_an_error_of_its_caller_only() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            pair.follower.on_message("n2", ForwardedReply(1, msgspec.Raw(b"\x91\xa1\xff")))
            with pytest.raises(InvalidRequest):
                await calling

    run(body)


def test_error_may_carry_details_of_any_name() -> None:
    async def body(pair: Pair) -> None:
        handler = Endless()
        pair.leader.serve(handler)
        calling = asyncio.ensure_future(pair.call())
        async with asyncio.timeout(NEVER):
            await handler.began.wait()
            details: dict[str, int | str | None] = {"message": "x", "self": 1}
            pair.follower.on_message("n2", ForwardedError(1, "conflict", "text", details))
            with pytest.raises(RaftqError) as caught:
                await calling
        assert caught.value.facts == details

    run(body)
