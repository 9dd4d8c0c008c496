"""A peer link is replaced when the other process is silent for longer than it has promised."""

import asyncio

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.asyncs import in_virtual_time, now
from tests.unit.consensus.test_tcp_links import FRAME, HELLO, MESSAGE, Node, Stream

from raftq.consensus.leader.forwarding import Forwarder
from raftq.consensus.peers.keepalive import KeepaliveSchedule
from raftq.consensus.peers.messages import (
    FRAME_HEADER,
    ForwardedReply,
    Keepalive,
    decode_message,
    encode_frame,
)
from raftq.protocol.calls import ClusterCall
from raftq.protocol.errors import CommitTimeout

NEW_HELLO = encode_frame(replace(HELLO, silence_limit_seconds=6))


@pytest.fixture
def node():
    return Node()


async def run_for(node, seconds, every_second=lambda: None):
    for _ in range(seconds):
        every_second()
        await asyncio.sleep(1.001)
        node.links.check_liveness(now())
    await asyncio.sleep(0.001)


def sent(stream):
    return [decode_message(frame[FRAME_HEADER.size :]) for frame in stream.written]


@in_virtual_time
async def test_a_silent_link_is_replaced_although_writes_succeed(node):
    stream = await node.connect(NEW_HELLO)
    node.streams.append(Stream(NEW_HELLO))
    await run_for(node, 6, lambda: node.links.send("n1", MESSAGE))
    assert not stream.is_closed
    await run_for(node, 2)
    assert stream.is_closed and node.links.is_linked("n1")


@in_virtual_time
async def test_a_frame_that_trickles_in_keeps_the_link_alive_at_both_ends(node):
    stream = await node.connect(NEW_HELLO + FRAME_HEADER.pack(1_000))
    await run_for(node, 30, lambda: stream.feed_data(b"x"))
    assert not stream.is_closed
    assert sent(stream)[1:] == [Keepalive(6)] * 15


@in_virtual_time
async def test_a_busy_link_carries_no_further_keepalives(node):
    stream = await node.connect(NEW_HELLO)
    await run_for(node, 1)
    stream.written.clear()
    await run_for(node, 20, lambda: (stream.feed_data(FRAME), node.links.send("n1", MESSAGE)))
    assert stream.written == [FRAME] * 20


@in_virtual_time
async def test_an_older_peer_gets_no_keepalives_and_may_be_silent(node):
    stream = await node.connect()
    await run_for(node, 30)
    assert not stream.is_closed and len(stream.written) == 1


@in_virtual_time
async def test_a_node_that_stalls_keeps_its_links_and_announces_a_longer_limit(node):
    stream = await node.connect(NEW_HELLO)
    await run_for(node, 1)
    await asyncio.sleep(19.5)
    await run_for(node, 1)
    assert not stream.is_closed and sent(stream)[-1].silence_limit_seconds > 40


@in_virtual_time
async def test_a_peer_gets_the_limit_that_it_has_announced(node):
    stream = await node.connect(NEW_HELLO + encode_frame(Keepalive(20)))
    await run_for(node, 20)
    assert not stream.is_closed and not node.receiver.on_message.called
    await run_for(node, 1)
    assert stream.is_closed


@in_virtual_time
async def test_a_frozen_peer_is_reported_as_silent_and_not_as_rejected(node):
    await node.connect(NEW_HELLO)
    node.streams += [Stream(b"") for _ in range(5)]
    await run_for(node, 15)
    assert not node.links.is_linked("n1") and not node.links.rejections()
    assert node.links.is_silent("n1")
    node.streams.clear()
    await run_for(node, 6)
    assert not node.links.is_silent("n1"), "its port is closed now"


def test_the_limit_covers_a_stall_for_ten_minutes():
    schedule = KeepaliveSchedule()
    schedule.start_check(0)
    assert schedule.silence_limit_seconds(10) == 20, "a hello can precede the next check"
    limits = [
        schedule.silence_limit_seconds(at) for at in range(10, 700) if schedule.start_check(at)
    ]
    assert (limits[590], limits[610]) == (20, 6)


def test_the_limit_outlasts_a_long_election_timeout():
    schedule = KeepaliveSchedule()
    schedule.election_timeout = 10
    assert schedule.silence_limit_seconds(0) > 2 * 10


@pytest.mark.parametrize("is_old", [False, True])
@in_virtual_time
async def test_a_longer_limit_is_written_before_the_node_blocks(node, is_old):
    stream = await node.connect(None if is_old else NEW_HELLO)
    for may_block in (True, True, False):
        node.links.set_may_block(may_block)
    assert sent(stream)[1:] == ([] if is_old else [Keepalive(60), Keepalive(6)])


@pytest.mark.parametrize("is_reply", [True, False])
@in_virtual_time
async def test_only_an_arriving_reply_extends_a_call_to_a_member(node, is_reply):
    frame = encode_frame(ForwardedReply(1, Raw(b"\xc0"))) if is_reply else FRAME
    stream = await node.connect(NEW_HELLO + frame[:-1])
    reply = Forwarder(node.links.send, now).forward(
        "n1", ClusterCall(), now() + 1, is_progressing=lambda: node.links.is_reply_arriving("n1")
    )
    await run_for(node, 5)
    assert reply.done() != is_reply
    await run_for(node, 4)
    assert stream.is_closed and isinstance(reply.exception(), CommitTimeout)
