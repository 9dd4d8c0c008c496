"""Fetching a snapshot from a peer during the resolution of a dispute."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from tests.support.asyncs import in_virtual_time, turns

from raftq.consensus.health.resolution import StateTransfer
from raftq.consensus.peers.messages import StatePart, StateRequest


class Node:
    """It has applied index 50 in term 5, and has a snapshot at index 40."""

    def __init__(self):
        self.sent, self.request_snapshot = [], Mock()
        self.file = Mock(read_at=lambda offset, _: b"state"[offset : offset + 3])
        self.received = SimpleNamespace(is_arriving=True)
        self.snapshotter = Mock(identity=lambda: (40, 4))
        engine = SimpleNamespace(applied_index=50, term=5, log=SimpleNamespace(stored_term=5))
        store = SimpleNamespace(open_file=lambda: self.file, received=self.received)
        self.transfer = StateTransfer(
            self, engine, store, self.snapshotter, request_snapshot=self.request_snapshot
        )

    def send(self, _peer, message):
        self.sent.append(message)
        return True

    def serve(self, offset, min_index=40, *, may_send=True):
        self.transfer.on_request("n2", StateRequest(1, min_index, offset), may_send=may_send)
        return self.sent.pop().data

    async def fetch(self, *parts, term=5):
        fetching = asyncio.create_task(self.transfer.fetch("n2"))
        for data in parts:
            await turns()
            *earlier, request = self.sent
            self.transfer.on_part("n3", StatePart(request.number, term, b"of another peer"))
            for stale in earlier:
                self.transfer.on_part("n2", StatePart(stale.number, term, b"late"))
            for _ in range(2):
                self.transfer.on_part("n2", StatePart(request.number, term, data))
        return await fetching


@in_virtual_time
async def test_only_the_requested_parts_are_stored():
    node = Node()
    assert await node.fetch(b"sta", b"te", b"")
    assert [(sent.min_index, sent.offset) for sent in node.sent] == [(50, 0), (50, 3), (50, 5)]
    assert node.snapshotter.receive.mock_calls == [
        call(b"sta", is_first=True, is_last=False),
        call(b"te", is_first=False, is_last=False),
    ]


@pytest.mark.parametrize(("rest", "term"), [([], 5), ([None], 5), ([b""], 6)])
@in_virtual_time
async def test_incomplete_snapshot_or_one_from_a_newer_term_is_not_adopted(rest, term):
    assert not await Node().fetch(b"state", *rest, term=term)


@in_virtual_time
async def test_full_disk_ends_the_transfer():
    node = Node()
    node.received.is_arriving = False
    assert not await node.fetch(b"sta") and len(node.sent) == 1


@in_virtual_time
async def test_lost_connection_ends_both_directions_at_once():
    node = Node()
    node.serve(0)
    fetching = asyncio.create_task(node.fetch())
    await turns()
    node.transfer.on_connection_changed("n2")
    await turns(10)
    assert not fetching.result() and node.serve(3) is None


def test_file_is_closed_when_the_peer_restarts_or_finishes():
    node = Node()
    assert [node.serve(offset) for offset in (0, 0, 3, 5)] == [b"sta", b"sta", b"te", b""]
    assert node.file.close.call_count == 2


@pytest.mark.parametrize(
    ("min_index", "may_send", "writes"), [(40, False, False), (50, True, True), (51, True, False)]
)
def test_new_snapshot_is_written_only_if_it_could_be_sent(min_index, may_send, writes):
    node = Node()
    assert node.serve(0, min_index, may_send=may_send) is None
    assert node.request_snapshot.called == writes
