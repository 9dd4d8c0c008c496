"""Stores `currentTerm` and `votedFor` durably before the node responds (Raft dissertation, 3.8).

The term never decreases, and a vote never changes within a term. Either would let the node vote
twice.

A vote must need no space, so it is written in place to two files, one after the other. A power loss
can tear only one of them. Both hold a vote before any peer learns of it, so damage to one never
reveals an older vote, as it would if the files took turns. The newer readable file counts.

Released versions read only the first file, and replace it without updating the copy. The copy
therefore has the name of their temporary file, which they remove before they write a vote.
"""

from pathlib import Path
from typing import Final

import msgspec

from raftq.protocol.errors import CorruptRecord
from raftq.protocol.versions import DATA_FORMAT_VERSION
from raftq.storage.files import Files, NoSpace, read_file, renew_file, replace_file, temporary_path
from raftq.storage.record import VOTE, encode_record, read_sole_record
from raftq.storage.sync_job import sync_failed

_NAME_BYTES: Final = 128
"""Node ids are padded to this length, so that a vote does not change the size of its file."""


class _Vote(msgspec.Struct, array_like=True, frozen=True):
    voted_for: str | None
    padding: bytes = b""


class VoteFile:
    """The term and vote of one node. Create one with `VoteFile.open`."""

    def __init__(self, files: Files, path: Path, term: int, voted_for: str | None) -> None:
        self._files = files
        self._path = path
        self._copy_path = copy_path(path)
        self.term = term
        self.voted_for = voted_for
        self.has_copy = False
        """Whether `store` needs no space. It is false only if the disk was full at the start, and
        a released version had used the directory last."""

    @classmethod
    def open(cls, files: Files, path: Path) -> VoteFile:
        """Read the files, or create them with term 0 and no vote.

        If this raises a StorageError, the node must not start, because it may have lost its vote.
        """
        try:
            if path.name not in files.names(path.parent):
                replace_file(files, path, _encode(0, None))
                vote = cls(files, path, 0, None)
            else:
                source, data = newest_vote_file(files, path)
                vote = cls(files, path, *read_vote(source, data))
                vote._renew(source, data)
        except OSError as error:
            raise sync_failed(path, error) from error
        vote.ensure_copy()
        return vote

    def _renew(self, source: Path, data: bytes) -> None:
        """Write both files again, because peers are about to rely on a vote that may be only in the
        page cache. The source comes first, so that it is durable if the other file is torn."""
        renew_file(self._files, source, data, beside=self._copy_path)
        other = self._copy_path if source == self._path else self._path
        if other.name in self._files.names(other.parent):
            try:
                renew_file(self._files, other, data, beside=self._copy_path)
            except NoSpace:
                if other == self._path or read_file(self._files, other):
                    raise
                return  # A released version has left an empty temporary file, which has no block.
            self.has_copy = True

    def ensure_copy(self) -> None:
        """Create the copy if it is missing and there is space. If this raises SyncFailed, the node
        must stop."""
        if self.has_copy:
            return
        try:
            replace_file(self._files, self._copy_path, _encode(self.term, self.voted_for))
        except NoSpace:
            return
        except OSError as error:
            raise sync_failed(self._copy_path, error) from error
        self.has_copy = True

    def store(self, term: int, voted_for: str | None) -> None:
        """Block until the term and vote are durable. If this raises SyncFailed, the node must
        stop."""
        assert term >= self.term, f"term {term} is older than the stored {self.term}"
        assert term > self.term or self.voted_for in (None, voted_for), (
            f"the vote of term {term} was given to {self.voted_for}, not to {voted_for}"
        )
        if self._copy_path.name not in self._files.names(self._path.parent):
            self.has_copy = False  # An operator has removed what looked like a temporary file.
        self.ensure_copy()
        if not self.has_copy:
            raise sync_failed(self._copy_path, NoSpace())
        record = _encode(term, voted_for)
        for path in (self._path, self._copy_path):
            try:
                self._files.overwrite(path, record)
            except OSError as error:
                raise sync_failed(path, error) from error
        self.term = term
        self.voted_for = voted_for


def copy_path(path: Path) -> Path:
    """Return the path of a vote file's copy."""
    return temporary_path(path)


def newest_vote_file(files: Files, path: Path) -> tuple[Path, bytes]:
    """Return the path and content of the file that counts: the vote file or its copy.

    If neither is readable, it is the vote file, which `read_vote` then rejects.
    """
    names = files.names(path.parent)
    found = [(x, read_file(files, x)) for x in (path, copy_path(path)) if x.name in names]

    def recency(file: tuple[Path, bytes]) -> tuple[int, bool]:
        """Rank a file by its term, and then by whether it has a vote. A damaged one is lowest."""
        try:
            term, voted_for = read_vote(*file)
        except CorruptRecord:
            return -1, False
        return term, voted_for is not None

    return max(found, key=recency)


def read_vote(path: Path, data: bytes) -> tuple[int, str | None]:
    """Decode (term, voted_for); raise CorruptRecord or UnsupportedFormat if that fails."""
    record = read_sole_record(path, data, VOTE, "the stored vote")
    return record.term, msgspec.msgpack.decode(record.body, type=_Vote).voted_for


def _encode(term: int, voted_for: str | None) -> bytes:
    padding = bytes(max(_NAME_BYTES + 2 - len(msgspec.msgpack.encode(voted_for)), 0))
    body = msgspec.msgpack.encode(_Vote(voted_for, padding))
    return encode_record(0, VOTE, DATA_FORMAT_VERSION, term, body=body)
