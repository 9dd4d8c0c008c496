"""Which entries a leader writes and a follower takes: only those that could be applied.

An entry of a newer version must not be acknowledged by a node that does not know it: the entry
would be committed with the help of a node that then has to stop, or worse, that takes it for
something else. So that no node has to, a leader writes the newest version that every member reads.
"""

from collections.abc import Iterable
from typing import Final

from raftq.protocol.entries import entry_version
from raftq.protocol.errors import StorageError
from raftq.protocol.versions import (
    ENTRY_VERSION,
    ENTRY_VERSION_THAT_REMEMBERS,
    ENTRY_VERSIONS_READABLE,
)

ENTRY_COMMAND: Final = 16
"""Our command type in the log, its first byte; PySyncObj carries it untouched."""


class VersionsRead:
    """Which entries the other members can apply, as each said when it was last met."""

    def __init__(self) -> None:
        self._newest: dict[str, int] = {}

    def meet(self, peer: str, newest: int) -> None:
        """Note the newest version that a peer reads."""
        self._newest[peer] = newest

    def is_new(self, peer: str) -> bool:
        """Tell whether a peer knows the messages that came with version 3 of entries."""
        return self._newest.get(peer, 0) >= ENTRY_VERSION_THAT_REMEMBERS

    def common(self, others: Iterable[str]) -> int:
        """Return the newest version that this node and some others read. Who was not met since this
        node started is taken for an old one."""
        oldest = min(ENTRY_VERSIONS_READABLE)
        return min([ENTRY_VERSION, *(self._newest.get(peer, oldest) for peer in others)])


def check_versions(entries: Iterable[tuple[bytes, int, int]]) -> None:
    """Refuse entries that this node could not apply, before any of them is kept.

    Args:
        entries: (command, index, term) as they are replicated.

    Raises:
        StorageError: A newer version of raftq wrote one; this node must stop.
    """
    for command, index, _ in entries:
        if command[:1] != bytes([ENTRY_COMMAND]):
            continue
        version = entry_version(memoryview(command)[1:])
        if version not in ENTRY_VERSIONS_READABLE:
            raise StorageError(
                f"log entry {index} has version {version}, this node knows "
                f"{max(ENTRY_VERSIONS_READABLE)}: it was written by a newer version of raftq; "
                "upgrade this node. Nothing was lost: it had not acknowledged the entry",
                index=index,
            )
