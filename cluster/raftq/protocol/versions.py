"""Versions of everything that is written down or sent."""

from collections.abc import Mapping
from typing import Final

NATIVE_PROTOCOL_VERSION: Final = 1
"""Sent in the client's hello; a node answers an unknown one with `unsupported_version`."""

PEER_PROTOCOL_VERSION: Final = 1
"""Sent in a peer's hello; nodes of different peer versions do not talk."""

ENTRY_VERSION: Final = 5
"""The newest version of log entries, whose first field it is; a node stops rather than apply an
unknown one. While a cluster is upgraded, old and new nodes apply the same entries and must come to
the same state: so what an entry does never changes, but for entries of a new version."""
ENTRY_VERSIONS_READABLE: Final = (2, 3, 4, 5)
ENTRY_VERSION_THAT_REMEMBERS: Final = 3
"""From this one on the state keeps the first answers of repeated calls (`idempotency`) and a
tombstone of each task that is over, and a member list names data folders."""
ENTRY_VERSION_WITH_NAMES: Final = 4
"""From this one on new tasks have names, and queues can be deleted."""
ENTRY_VERSION_WITH_TOPICS: Final = 5
"""From this one on there are topics, values and queues that expire; deleted ones are forgotten."""

DATA_FORMAT_VERSION: Final = 1
"""Written in a data folder when it is made; checked before anything else in it is read."""

SNAPSHOT_FORMAT_VERSION: Final = 6
"""The newest that is written in snapshot files."""
SNAPSHOT_FORMATS_READABLE: Final = (3, 4, 5, 6)

BACKUP_FORMAT_VERSION: Final = 6
"""The newest that is written in backup files; a backup may be read long after the cluster that it
was taken of. Its state is that of a snapshot of the same version."""
BACKUP_FORMATS_READABLE: Final = (3, 4, 5, 6)

STATE_FORMATS: Final[Mapping[int, int]] = {2: 3, 3: 4, 4: 5, 5: 6}
"""Which format of snapshots and backups holds a state, by the greatest version of the entries that
led to it: nodes that know no newer entries must be able to read it."""
