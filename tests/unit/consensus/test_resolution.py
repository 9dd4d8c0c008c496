"""Which node may be chosen in a dispute, and how the others rebuild themselves."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.asyncs import in_virtual_time, now, turns, until
from tests.unit.consensus.log_events import log_events

from raftq.consensus.health.resolution import Resolution
from raftq.protocol.errors import CommitTimeout, Conflict, StorageError
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import NoSpace


class Node:
    """n1 is in a dispute with n2. It also stands in for its detector and its transfer."""

    def __init__(self, *, is_marked=False, **details):
        self.is_suspended = self.is_disputed = self.has_rebuilt_peers = self.can_fetch = True
        self.is_outdated = self.is_installing = False
        self.disputing_peers, self.newest_index, self.generation = ["n2"], 9, 0
        self.copy_error, self.polls, self.steps, self.errors = None, [None, True], [], []
        vars(self).update(details)
        self.marker = DivergenceMarker(MemoryFiles(), Path("/data"))
        if is_marked:
            self.marker.write("another hash")
        self.engine = Mock(applied_index=9, wants_snapshot=False, is_replacing_state=False)
        self.engine.log.entry_at = lambda index: index
        self.snapshotter = Mock(chosen_node="")
        self.snapshotter.begin_generation.return_value = lambda: self.polls.pop(0)
        self.resolution = Resolution(
            "n1",
            clock=now,
            divergence=self,
            engine=self.engine,
            snapshotter=self.snapshotter,
            transfer=self,
            marker=self.marker,
            preserve=self.preserve,
            reload=self.reload,
            stop_with=self.errors.append,
        )

    def set_marked(self, is_marked):
        self.is_marked = is_marked

    def has_spread(self, _voters):
        return self.has_rebuilt_peers

    def newer_peer(self):
        return "n2"

    async def preserve(self, _generation):
        assert self.resolution.ignores_raft
        self.steps.append("preserve")
        if self.copy_error:
            raise self.copy_error

    async def fetch(self, _peer):
        assert not self.resolution.ignores_raft
        self.steps.append("fetch")
        return self.can_fetch

    async def reload(self):
        assert self.engine.is_replacing_state and self.marker.read() is None
        self.steps.append("reload")
        self.is_suspended = self.is_disputed = self.is_outdated = False
        self.disputing_peers = []

    async def choose(self):
        await self.resolution.choose_own_state(now() + 0.1, lambda: self.is_installing)

    async def tick(self, *, is_connected=False):
        self.resolution.tick(lambda: {"n2": True, "n3": is_connected})
        await turns()


@in_virtual_time
async def test_concurrent_and_retried_choices_start_one_generation(caplog):
    node = Node()
    await asyncio.gather(node.choose(), node.choose())
    node.snapshotter.chosen_node = "n1"
    await node.choose()
    node.snapshotter.begin_generation.assert_called_once_with("n1", 9, 8)
    assert node.steps == ["reload"] and not node.engine.is_replacing_state
    assert log_events(caplog) == ["state_chosen"]


@pytest.mark.parametrize(
    ("details", "error", "cause"),
    [
        ({"is_suspended": False}, Conflict, "comparing"),
        ({"is_suspended": False, "disputing_peers": []}, Conflict, "not in a dispute"),
        ({"is_outdated": True}, Conflict, "won"),
        ({"is_marked": True}, Conflict, "won"),
        ({"newest_index": 10}, Conflict, "entries"),
        ({"is_installing": True}, Conflict, "entries"),
        ({"polls": [False]}, Conflict, "disk"),
        ({"polls": [None] * 100}, CommitTimeout, "snapshot"),
        ({"has_rebuilt_peers": False}, CommitTimeout, "rebuild"),
    ],
)
@in_virtual_time
async def test_failed_choice_reports_its_cause(details, error, cause):
    node = Node(**details)
    with pytest.raises(error, match=cause):
        await node.choose()
    assert ("reload" in node.steps) == (cause == "rebuild")


@in_virtual_time
async def test_wait_fails_shortly_before_the_deadline_of_the_caller():
    deadline = now() + 0.5
    with pytest.raises(Conflict):
        await Node().resolution.wait_until(lambda: False, deadline, Conflict("late"))
    assert deadline - 0.1 < now() < deadline


@pytest.mark.parametrize(
    ("part", "attribute", "busy"),
    [
        ("engine", "wants_snapshot", True),
        ("engine", "is_between_entries", False),
        ("snapshotter", "is_idle", False),
    ],
)
@in_virtual_time
async def test_outdated_node_finishes_its_work_and_then_rebuilds_once(
    part, attribute, busy, caplog
):
    node = Node(is_marked=True, is_outdated=True)
    setattr(getattr(node, part), attribute, busy)
    await node.tick()
    await node.tick(is_connected=True)
    assert not node.steps
    setattr(getattr(node, part), attribute, not busy)
    await until(lambda: not node.engine.is_replacing_state)
    assert node.steps == ["preserve", "fetch", "reload"] and not node.is_marked
    node.snapshotter.receive.assert_called_once_with(b"", is_first=False, is_last=True)
    assert log_events(caplog) == ["state_rebuilt"]


@pytest.mark.parametrize("is_marked", [False, True])
@in_virtual_time
async def test_state_is_not_replaced_until_it_has_been_preserved(is_marked, caplog):
    node = Node(is_marked=is_marked, is_outdated=True, copy_error=NoSpace())
    await node.tick()
    await node.tick()
    assert node.steps == ["preserve"] and log_events(caplog) == ["state_not_preserved"]
    assert node.resolution.problem and node.resolution.ignores_raft == is_marked
    node.copy_error = None
    await asyncio.sleep(6)
    await node.tick()
    assert node.steps[-1] == "reload" and not node.resolution.problem


@in_virtual_time
async def test_snapshot_that_does_not_fit_is_discarded_and_fetched_again():
    node = Node(is_marked=True, is_outdated=True, can_fetch=False)
    node.snapshotter.may_receive.return_value = False
    await node.tick()
    assert (
        node.resolution.problem and node.marker.read() and node.snapshotter.discard_received.called
    )
    node.can_fetch = True
    await asyncio.sleep(1)
    assert node.steps == ["preserve", "fetch", "fetch", "reload"] and not node.resolution.problem


@in_virtual_time
async def test_stop_cancels_a_rebuild():
    node = Node(is_outdated=True, can_fetch=False)
    await node.tick()
    node.resolution.stop()
    await turns()
    assert not node.engine.is_replacing_state and not node.errors


@in_virtual_time
async def test_unexpected_error_in_a_rebuild_stops_the_node():
    node = Node(is_outdated=True, copy_error=ValueError())
    await node.tick()
    assert node.errors == [node.copy_error]


@pytest.mark.parametrize(("seconds", "is_connected"), [(0, True), (11, False)])
@in_virtual_time
async def test_marked_node_that_finds_no_newer_generation_exits(seconds, is_connected):
    node = Node(is_marked=True)
    await node.tick()
    await asyncio.sleep(seconds)
    with pytest.raises(StorageError, match="another hash"):
        await node.tick(is_connected=is_connected)
    assert node.resolution.ignores_raft
    node.marker.remove()
    await node.tick(is_connected=is_connected)
    assert not node.resolution.ignores_raft and not node.is_marked
