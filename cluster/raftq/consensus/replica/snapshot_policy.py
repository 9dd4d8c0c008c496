"""Decides when a node takes a snapshot."""

from typing import Final

from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.replica.config import ReplicaConfig
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.protocol import limits

_FREED_BYTES_MIN: Final = 8 * limits.MIB
"""The journal is freed in segments of this size."""
_FACTOR_FOR_LIVE_BYTES: Final = 4
"""How much larger a log of unfinished tasks may grow. A snapshot would free nothing, and would
rewrite a burst of tasks repeatedly while it arrives."""
_FACTOR_DURING_TRANSFER: Final = 4
"""How much larger the log may grow while a peer catches up from the previous snapshot."""
_FACTOR_WITHOUT_FORK: Final = 4
"""The same while a snapshot would block the node."""


def snapshot_is_due(
    config: ReplicaConfig,
    log: RaftLog,
    state: ReplicatedState,
    snapshotter: Snapshotter,
    *,
    applied_index: int,
    is_sending: bool,
) -> bool:
    """Return whether a snapshot would save enough to justify its cost.

    It saves replaying the log after a restart. It also frees dead payloads, which are those in the
    snapshot and the log minus those of live tasks.
    """
    if not snapshotter.may_begin:
        return False
    if applied_index - log.first_index < 2:
        return False
    factor = _FACTOR_DURING_TRANSFER if is_sending else 1
    is_due = _exceeds_thresholds(config, log, state, factor)
    if is_due and not snapshotter.may_fork():
        # Each member has another factor, so that they rarely block at the same time.
        rank = sum([member < config.node for member in config.members])
        is_due = _exceeds_thresholds(config, log, state, _FACTOR_WITHOUT_FORK + rank)
    return is_due or _frees_scarce_space(log, state, snapshotter)


def _exceeds_thresholds(
    config: ReplicaConfig, log: RaftLog, state: ReplicatedState, factor: int
) -> bool:
    entries_max = factor * config.snapshot_entries
    live_bytes = state.machine.live_payload_bytes
    dead_bytes = log.payload_bytes + state.payloads.snapshot_bytes - live_bytes
    dead_max = factor * max(config.snapshot_bytes, live_bytes // 2)
    log_max = max(dead_max, _FACTOR_FOR_LIVE_BYTES * config.snapshot_bytes)
    return len(log) > entries_max or dead_bytes > dead_max or log.payload_bytes > log_max


def _frees_scarce_space(log: RaftLog, state: ReplicatedState, snapshotter: Snapshotter) -> bool:
    """Return whether the disk is nearly full, and a snapshot both fits and frees enough of it.

    A node that rejects writes has a log that hardly grows, so the usual thresholds would never be
    reached, and deleted values and finished tasks would occupy the disk forever.
    """
    stored_bytes = snapshotter.state_bytes + log.payload_bytes
    if stored_bytes < _FREED_BYTES_MIN:
        return False
    needed_bytes = state.machine.snapshot_bytes
    if stored_bytes - needed_bytes < max(_FREED_BYTES_MIN, needed_bytes // 4):
        return False
    left_bytes = snapshotter.free_bytes() - needed_bytes
    return limits.JOURNAL_RESERVE_BYTES < left_bytes < limits.DISK_RESERVE_BYTES
