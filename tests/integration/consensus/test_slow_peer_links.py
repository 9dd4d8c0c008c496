"""A frame that delays the heartbeats on its link does not cause an election."""

import asyncio

import pytest
from tests.support.asyncs import now
from tests.support.real_nodes.replicas import TIMES, run_group
from tests.support.state_machine.machines import task_id

from raftq.consensus.peers import tcp_links
from raftq.protocol.commands import Enqueue
from raftq.protocol.limits import KIB, PEER_BUFFER_BYTES_MAX
from raftq.protocol.options import NewTask

PAYLOAD_BYTES = PEER_BUFFER_BYTES_MAX // 2
"""The link must not become congested, because the end of a congestion also counts as contact."""
BYTES_PER_SECOND = PAYLOAD_BYTES / (2.5 * TIMES.timeout)


async def read_slowly(stream, take):
    while take(data := await stream.read_bytes(32 * KIB, partial=True)):
        await asyncio.sleep(len(data) / BYTES_PER_SECOND)


@pytest.mark.slow
def test_a_large_task_is_forwarded_and_replicated_in_one_term(tmp_path, monkeypatch):
    """With two nodes, the leader's quorum depends on the link that carries both frames."""

    async def body(group):
        await group.propose(Enqueue("q", [NewTask(task_id(1), b"")]))
        leader = (await group.leader()).running
        (follower,) = [replica for replica in group.running if replica is not leader]
        term = leader.view().term
        await follower.forward(
            Enqueue("q", [NewTask(task_id(2), bytes(PAYLOAD_BYTES))]), now() + 90
        )
        assert leader.machine.live_tasks == 2
        assert leader.view().term == term

    monkeypatch.setattr(tcp_links, "read_while", read_slowly)
    run_group(tmp_path, body, size=2)
