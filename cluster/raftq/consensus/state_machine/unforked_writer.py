"""Writes a snapshot in the node's own process, for when a forked child's copy would not fit.

This blocks the node, which its peers and clients tolerate like any other pause. See
docs/decisions/snapshots.md.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress

from raftq.consensus.background.forked_child import Precondition
from raftq.storage.record_chain import Chunk
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore

_log = logging.getLogger(__name__)


class UnforkedWriter:
    """Writes the file at once, and makes it current after `precondition`, as a child would."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self.precondition: Precondition = lambda then: then()
        self._pending: object | None = None
        """Identifies the snapshot that waits for the precondition."""
        self._has_succeeded = False

    def start(self, meta: SnapshotMeta, chunks: Iterable[Chunk], version: int) -> None:
        """Write a snapshot. After `OSError`, `poll` returns False. May raise `CorruptRecord`."""
        self.stop()
        _log.warning("snapshot_blocks", extra={"reason": "a copy of the state would not fit"})
        temporary = self._store.prepare(meta, chunks, version)
        pending = self._pending = object()

        def install() -> None:
            if self._pending is pending:
                self._pending = None
                with suppress(OSError):
                    self._store.install(meta, temporary)
                    self._has_succeeded = True

        self.precondition(install)

    def poll(self) -> bool | None:
        """Return None until the snapshot is current or has failed, and then whether it is."""
        return self._has_succeeded if self._pending is None else None

    def stop(self) -> None:
        """Abandon a snapshot that is not current yet. The next one replaces its file."""
        self._pending, self._has_succeeded = None, False
