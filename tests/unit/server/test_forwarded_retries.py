"""If a link breaks after the leader executed a forwarded call, the retry gets the same response."""

import asyncio
from random import Random
from typing import Final, cast, get_args

import pytest
from msgspec import structs
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.fake_replica import FakeReplica
from tests.support.state_machine.repetitions import STORIES, Story

from raftq.protocol.calls import Call
from raftq.protocol.commands import Enqueue, RecordFailures
from raftq.protocol.errors import ConnectionLost, LeadershipLost, NoLeader
from raftq.protocol.history import MarkSecrets
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.replies import ClusterStatus, Reply, Settled
from raftq.protocol.steps import Recorded
from raftq.server.admission.checks import ClientCommand
from raftq.server.admission.reserve import Reserve
from raftq.server.service import Service

SOON = 5.0
OF_CLIENTS: Final = {
    kind.__name__: (cast("ClientCommand", story.command), story)
    for kind, story in STORIES.items()
    if kind in get_args(ClientCommand)
}


def service(replica: FakeReplica) -> Service:
    status = ClusterStatus("c", "n1", None, 0, 0, 0, "0" * 16, [])
    return Service(replica, lambda: status, Reserve(), Random(1))


@pytest.mark.parametrize(("call", "story"), OF_CLIENTS.values(), ids=list(OF_CLIENTS))
@in_virtual_time
async def test_a_retried_forwarded_call_gets_the_first_response(
    call: ClientCommand, story: Story
) -> None:
    leader, follower = FakeReplica(), FakeReplica(is_leader=False)
    leading, asked = service(leader), service(follower)
    answers: list[Reply] = []

    async def forward(forwarded: Call, deadline: float) -> Reply:
        answer = await leading.lead(forwarded, deadline, follower.marks[-1])
        if isinstance(answer, ClusterStatus):  # An erasure first catches up with the leader.
            return answer
        answers.append(answer)
        if len(answers) > 1:
            return answers[-1]
        leader.apply([], lease_advance_ms=story.lease_ms)
        for command in story.since:
            leader.apply([command])
        raise ConnectionLost("the link broke before the answer")

    follower.on_forward = forward
    leader.apply([])  # This enables the newest entry version.
    for command in story.before:
        leader.apply([command])
    deadline = asyncio.get_running_loop().time() + SOON
    # Only the client knows whether it used these ids before, so it supplies the key.
    mark = IdempotencyKey(b"m" * 16) if isinstance(call, Enqueue) else None
    reply = await asked.execute(call, deadline, mark)
    assert len(answers) == 2
    first = answers[0]
    if isinstance(first, Settled) and isinstance(reply, Settled) and not story.is_marked:
        reply = structs.replace(reply, index=first.index)
    if isinstance(first, Recorded):  # The step's name identifies a retry.
        first = structs.replace(first, is_new=False)
    if isinstance(call, RecordFailures | MarkSecrets):  # The positions identify a retry.
        first = structs.replace(first, is_changed=False, index=reply.index)
    assert reply == first


@in_virtual_time
async def test_only_a_request_that_may_have_been_executed_is_flagged_as_a_retry() -> None:
    """Other requests must not fail because a response might have been evicted."""
    replica = FakeReplica(is_leader=False)
    errors = [NoLeader("none"), LeadershipLost("lost"), NoLeader("none"), None]

    async def forward(_call: Call, _deadline: float) -> Reply:
        error = errors.pop(0)
        if error is not None:
            raise error
        return Settled([])

    replica.on_forward = forward
    deadline = asyncio.get_running_loop().time() + SOON
    call, _ = OF_CLIENTS["Cancel"]
    await service(replica).execute(call, deadline, IdempotencyKey(b"m" * 16, 7))
    marks = [each for each in replica.marks if each is not None]
    assert {each.id for each in marks} == {b"m" * 16}
    ages = [each.age_ms for each in marks]
    assert ages[:2] == [7, 7] and 7 < ages[2] <= ages[3]


@in_virtual_time
async def test_a_retry_has_the_age_of_the_first_request_even_from_another_node() -> None:
    """The first response may have been evicted; with a lower age, the call would run twice."""
    replica = FakeReplica(is_leader=False)

    async def forward(_call: Call, _deadline: float) -> Reply:
        return Settled([])

    replica.on_forward = forward
    now = asyncio.get_running_loop().time()
    call, _ = OF_CLIENTS["Cancel"]
    await service(replica).execute(
        call, now + SOON, IdempotencyKey(b"m" * 16, 7), began_at=now - 20, may_have_happened=True
    )
    (mark,) = replica.marks
    assert mark is not None and mark.age_ms >= 20_007
