"""A snapshot is written when it frees enough, or when the log is long."""

from unittest.mock import MagicMock

import pytest

from raftq.consensus.snapshot_policy import snapshot_is_due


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
    parts = MagicMock()
    parts.router.is_sending_snapshot = False
    parts.log.first_index, parts.engine.applied_index = 1, 10
    parts.log.payload_bytes, parts.state.payloads.snapshot_bytes = log, snapshot
    parts.state.machine.live_payload_bytes = live
    assert snapshot_is_due(parts, MagicMock(snapshot_entries=100, snapshot_bytes=64)) is is_due
