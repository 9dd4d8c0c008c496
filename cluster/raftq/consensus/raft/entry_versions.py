"""Negotiates the version of log entries during a rolling upgrade.

A node must not acknowledge an entry of a version that it does not know. The entry would be
committed with the help of a node that then has to stop or, worse, misreads it. A leader therefore
writes the newest version that every member can read.

A member that has not connected to the leader may run any release. In an existing cluster it counts
as the oldest, because it may be waiting for its upgrade. In a new cluster it counts as the newest.
Otherwise one node that has not started would disable idempotency, task names and topics for all.
"""

from collections.abc import Iterable
from typing import Final

from raftq.consensus.raft.raft_log import RaftLog
from raftq.protocol.errors import StorageError
from raftq.protocol.versions import ENTRY_VERSION, ENTRY_VERSIONS_READABLE, Since
from raftq.protocol.wire.entries import entry_version

ENTRY_COMMAND: Final = 16
"""The first byte of a log entry that holds commands."""
NO_OP: Final = bytes([1])
"""The entry that a new leader appends at the start of its term."""


class VersionsRead:
    """The newest entry version that each peer can apply, according to its latest hello."""

    def __init__(self) -> None:
        self._newest: dict[str, int] = {}
        self._unmet = self._chosen = min(ENTRY_VERSIONS_READABLE)

    def on_leadership(self, *, is_new_cluster: bool) -> None:
        self._chosen = min(ENTRY_VERSIONS_READABLE)
        self._unmet = ENTRY_VERSION if is_new_cluster else self._chosen

    def meet(self, peer: str, newest: int) -> None:
        self._newest[peer] = newest

    def accepts_problem_reports(self, peer: str) -> bool:
        """Return whether a peer knows the message `ProblemReport`."""
        return self._newest.get(peer, 0) >= Since.PROBLEM_REPORTS

    def behind(self, others: Iterable[str], applied: int) -> dict[str, int | None]:
        """Return the peers that cannot read `ENTRY_VERSION`, each with the newest version it can.

        A peer that has not connected maps to None. It is assumed to read only `applied`, the
        version already in use.
        """
        known = {peer: self._newest.get(peer) for peer in sorted(others)}
        return {
            peer: version for peer, version in known.items() if (version or applied) < ENTRY_VERSION
        }

    def choose(self, others: Iterable[str]) -> int:
        """Return the newest version that this node and the others read.

        The result never decreases within a term, because entries of a version that was chosen
        earlier may already be in the log without having been applied.
        """
        if self._chosen < ENTRY_VERSION:
            read = [self._newest.get(peer, self._unmet) for peer in others]
            self._chosen = max(self._chosen, min([ENTRY_VERSION, *read]))
        return self._chosen


def is_new_cluster(log: RaftLog) -> bool:
    """Return whether a log shows that its cluster was founded or restored and has done nothing.

    Each leader appends one no-op. The log of a founded cluster starts with the no-op of term 0, and
    that of a restored cluster starts with two no-ops of one term, which no other log has.
    """
    first = log.first_index
    is_restored = first < log.last_index and log.term_at(first) == log.term_at(first + 1)
    indexes = range(first, log.last_index + 1)
    return (first == 1 or is_restored) and all(log.command_at(at) == NO_OP for at in indexes)


def check_versions(entries: Iterable[tuple[bytes, int, int]]) -> None:
    """Raise `StorageError` if a newer raftq wrote one of the (command, index, term) entries."""
    for command, index, _ in entries:
        if not command or command[0] != ENTRY_COMMAND:
            continue
        version = entry_version(memoryview(command)[1:])
        if version not in ENTRY_VERSIONS_READABLE:
            raise StorageError(
                f"log entry {index} has version {version}, this node knows "
                f"{max(ENTRY_VERSIONS_READABLE)}: it was written by a newer version of raftq; "
                "upgrade this node. Nothing was lost: it had not acknowledged the entry",
                index=index,
            )
