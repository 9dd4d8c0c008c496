"""A snapshot is written when it frees enough, or when the log is long."""

from unittest.mock import MagicMock

import pytest

from raftq.consensus.replica.snapshot_policy import snapshot_is_due
from raftq.protocol.limits import MIB


def decide(node, name="n1"):
    config = MagicMock(snapshot_entries=100, snapshot_bytes=64, node=name, members=("n2", "n1"))
    return snapshot_is_due(
        config, node.log, node.state, node.snapshotter, applied_index=10, is_sending=False
    )


@pytest.mark.parametrize(
    ("log", "snapshot", "live", "is_due"),
    [
        (64, 0, 0, False),
        (65, 0, 0, True),
        (256, 0, 256, False),
        (257, 0, 257, True),
        (200, 0, 130, True),
        (900, 1_000, 1_900, False),
        (1, 1_000, 600, True),
    ],
)
def test_bytes_that_are_still_needed_are_not_copied_early(log, snapshot, live, is_due):
    node = MagicMock()
    node.log.first_index = 1
    node.log.payload_bytes, node.state.payloads.snapshot_bytes = log, snapshot
    node.state.machine.live_payload_bytes = node.state.machine.snapshot_bytes = live
    node.snapshotter.state_bytes = snapshot
    assert decide(node) is is_due


@pytest.mark.parametrize(
    ("before", "now", "free", "is_due"),
    [(100, 0, 200, True), (100, 0, 1_000, False), (100, 95, 200, False), (200, 100, 150, False)],
)
def test_a_nearly_full_disk_is_compacted_when_that_frees_space(before, now, free, is_due):
    node = MagicMock()
    node.log.first_index = 1
    node.log.payload_bytes = node.state.payloads.snapshot_bytes = 0
    node.state.machine.live_payload_bytes = 0
    node.snapshotter.state_bytes, node.state.machine.snapshot_bytes = before * MIB, now * MIB
    node.snapshotter.free_bytes.return_value = free * MIB
    assert decide(node) is is_due


@pytest.mark.parametrize(
    ("may_fork", "name", "entries", "is_due"),
    [
        (True, "n2", 101, True),
        (False, "n1", 400, False),
        (False, "n1", 401, True),
        (False, "n2", 401, False),
        (False, "n2", 501, True),
    ],
)
def test_members_postpone_a_snapshot_that_blocks_by_different_amounts(
    may_fork, name, entries, is_due
):
    node = MagicMock()
    node.log.first_index, node.log.__len__.return_value = 1, entries
    node.log.payload_bytes = node.state.payloads.snapshot_bytes = node.snapshotter.state_bytes = 0
    node.state.machine.live_payload_bytes = node.state.machine.snapshot_bytes = 0
    node.snapshotter.may_fork.return_value = may_fork
    assert decide(node, name) is is_due
