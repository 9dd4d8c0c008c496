"""When a node writes a snapshot by itself."""

from typing import Final

from raftq.consensus.replica_parts import Parts, ReplicaConfig

_PATIENCE_WITH_LIVE_BYTES: Final = 4
"""How much longer a log may become whose tasks still wait: a snapshot would free nothing, and
write a burst of tasks again and again while it comes in."""
_PATIENCE_WITH_TRANSFER: Final = 4
"""How much longer the log may become while a peer is sent the snapshot before."""


def snapshot_is_due(parts: Parts, config: ReplicaConfig) -> bool:
    """Tell whether a snapshot saves more than it writes: its cost stays in proportion.

    It saves reading the log again after a restart, and the bytes of payloads that nobody needs
    any more: those in the snapshot and in the log, less those of live tasks.
    """
    log, payloads = parts.log, parts.state.payloads
    if not parts.snapshotter.may_begin:
        return False
    if parts.engine.applied_index - log.first_index < 2:
        return False
    patience = _PATIENCE_WITH_TRANSFER if parts.router.is_sending_snapshot else 1
    entries_max = patience * config.snapshot_entries
    live_bytes = parts.state.machine.live_payload_bytes
    dead_bytes = log.payload_bytes + payloads.snapshot_bytes - live_bytes
    dead_max = patience * max(config.snapshot_bytes, live_bytes // 2)
    log_max = max(dead_max, _PATIENCE_WITH_LIVE_BYTES * config.snapshot_bytes)
    return len(log) > entries_max or dead_bytes > dead_max or log.payload_bytes > log_max
