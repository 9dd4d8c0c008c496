"""Stores `currentTerm` and `votedFor` durably before the node responds (Raft dissertation, 3.8).

The term never decreases, and a vote never changes within a term. Either would let the node vote
twice.
"""

from pathlib import Path

import msgspec

from raftq.protocol.versions import DATA_FORMAT_VERSION
from raftq.storage.files import Files, read_file, replace_file
from raftq.storage.record import VOTE, check_format, corrupt, encode_record, read_record
from raftq.storage.sync_job import sync_failed


class _Vote(msgspec.Struct, array_like=True, frozen=True):
    voted_for: str | None


class VoteFile:
    """The term and vote of one node. Create one with `VoteFile.open`."""

    def __init__(self, files: Files, path: Path, term: int, voted_for: str | None) -> None:
        self._files = files
        self._path = path
        self.term = term
        self.voted_for = voted_for

    @classmethod
    def open(cls, files: Files, path: Path) -> "VoteFile":
        """Read the file, or create it with term 0 and no vote.

        If this raises a StorageError, the node must not start, because it may have lost its vote.
        """
        term, voted_for = 0, None
        if path.name in files.names(path.parent):
            term, voted_for = read_vote(path, read_file(files, path))
        vote = cls(files, path, term, voted_for)
        # Rewrite the file, because it may be only in the page cache: the previous process may have
        # died between the rename and the sync, and peers are about to rely on this vote.
        vote._write(term, voted_for)
        return vote

    def store(self, term: int, voted_for: str | None) -> None:
        """Block until the term and vote are durable. If this raises SyncFailed, the node must
        stop."""
        assert term >= self.term, f"term {term} is older than the stored {self.term}"
        assert term > self.term or self.voted_for in (None, voted_for), (
            f"the vote of term {term} was given to {self.voted_for}, not to {voted_for}"
        )
        self._write(term, voted_for)
        self.term = term
        self.voted_for = voted_for

    def _write(self, term: int, voted_for: str | None) -> None:
        body = msgspec.msgpack.encode(_Vote(voted_for))
        try:
            replace_file(
                self._files,
                self._path,
                encode_record(0, VOTE, DATA_FORMAT_VERSION, term, body=body),
            )
        except OSError as error:
            raise sync_failed(self._path, error) from error


def read_vote(path: Path, data: bytes) -> tuple[int, str | None]:
    """Decode (term, voted_for); raise CorruptRecord or UnsupportedFormat if that fails."""
    record = read_record(data, 0, 0)
    if record is None or record.tag != VOTE or record.end != len(data):
        raise corrupt(path, 0, "the stored vote is unreadable")
    check_format(path, record.number)
    return record.term, msgspec.msgpack.decode(record.body, type=_Vote).voted_for
