"""The versions of all protocols and stored formats."""

from collections.abc import Mapping
from typing import Final

NATIVE_PROTOCOL_VERSION: Final = 1
"""A client sends this in its hello. A node rejects an unknown one with `unsupported_version`."""

PEER_PROTOCOL_VERSION: Final = 1
"""A peer sends this in its hello. Nodes with different versions do not connect."""

ENTRY_VERSION: Final = 11
"""The newest log entry version. A node stops instead of applying an unknown one. During an upgrade,
old and new nodes apply the same entries and must reach the same state, so the effect of an entry of
an existing version must never change."""
ENTRY_VERSIONS_READABLE: Final = (2, 3, 4, 5, 6, 7, 8, 9, 10, 11)
ENTRY_VERSION_WITH_IDEMPOTENCY: Final = 3
"""This version adds stored responses for retries, tombstones, and data directory ids in member
lists."""
ENTRY_VERSION_WITH_NAMES: Final = 4
"""This version adds task names and the deletion of queues."""
ENTRY_VERSION_WITH_TOPICS: Final = 5
"""This version adds topics, the key-value store, expiring queues and the eviction of deleted
queues."""
ENTRY_VERSION_6: Final = 6
"""Guards the state machine rules that came with version 6; `storage/DESIGN.md` lists them."""
ENTRY_VERSION_7: Final = 7
"""This version records when a task became ready, lets a debounced call keep the position of the one
that it replaces, and does not retry a dead debounced call after a newer one."""
ENTRY_VERSION_8: Final = 8
"""This version adds the positions, notes and failures of durable steps; `storage/DESIGN.md` lists
its other rules."""
ENTRY_VERSION_9: Final = 9
"""Guards the state machine rules that came with version 9; `storage/DESIGN.md` lists them."""
ENTRY_VERSION_10: Final = 10
"""This version adds feeds, rounds, graceful cancellation and signals that start a task."""
ENTRY_VERSION_WITH_EXACT_SNAPSHOTS: Final = 11
"""From this version on, no rule depends on state that a snapshot omits."""
ENTRY_VERSION_WITH_MEMORY_COMMANDS: Final = 11
"""This version adds `ChosenLease` and `EvictOutcomes`."""
ENTRY_VERSION_WITH_OPEN_WAITS: Final = 11
"""This version adds `AnyWaitItem`, `EndWait` and the idempotency keys of signals."""
ENTRY_VERSION_WITH_DEPLOYMENTS: Final = 11
"""This version adds `WidenWait` and the rules for `RELEASE_SIGNAL`."""

DATA_FORMAT_VERSION: Final = 1
"""It is written when a data directory is created, and checked before anything else is read."""

SNAPSHOT_FORMAT_VERSION: Final = 12
SNAPSHOT_FORMATS_READABLE: Final = (3, 4, 5, 6, 7, 8, 9, 10, 11, 12)

BACKUP_FORMAT_VERSION: Final = 12
"""A backup holds the same state as a snapshot of the same version, and may be read years later."""
BACKUP_FORMATS_READABLE: Final = (3, 4, 5, 6, 7, 8, 9, 10, 11, 12)

STATE_FORMATS: Final[Mapping[int, int]] = dict(
    zip(ENTRY_VERSIONS_READABLE, SNAPSHOT_FORMATS_READABLE, strict=True)
)
"""The snapshot and backup format for each highest applied entry version. A node that knows no newer
entries must be able to read that format."""
