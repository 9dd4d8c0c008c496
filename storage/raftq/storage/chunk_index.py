"""Random access to the keyed chunks of a snapshot or backup. `record_chain.py` has the layout."""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

from raftq.protocol.errors import CorruptRecord
from raftq.storage.files import Files
from raftq.storage.record import (
    HEAD_BYTES,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    Record,
    read_head,
    read_record,
)
from raftq.storage.record_chain import ChainFormat

Meta = TypeVar("Meta")


class ChunkPositions:
    """Where the keyed chunks of one file are, in 20 bytes for each."""

    def __init__(self, kind: ChainFormat[Any], path: Path) -> None:
        self._kind = kind
        self._path = path
        self.keys: array[int] = array("Q")
        self.offsets: array[int] = array("Q")
        self.seeds: array[int] = array("I")
        self.end = 0
        self._seed = 0

    def add_record(self, record: Record) -> bool:
        """Index the file's next record if it is a keyed chunk, and return whether it is.

        A chunk's `term` field holds its key, or 0. Keyed chunks must come last. Each is indexed
        with the previous record's checksum, which is the seed needed to verify it.
        """
        seed, self._seed = self._seed, record.checksum
        if record.tag == SNAPSHOT_CHUNK and record.term:
            self.add(record.term, record.offset, record.end, seed)
            return True
        if self.keys:
            raise self._out_of_order(record.offset)
        return False

    def add(self, key: int, offset: int, end: int, seed: int) -> None:
        if self.keys and (key <= self.keys[-1] or offset != self.end):
            raise self._out_of_order(offset)
        self.keys.append(key)
        self.offsets.append(offset)
        self.seeds.append(seed)
        self.end = end

    def start_after(self, record: Record) -> bool:
        """Return whether the keyed chunks follow this record, whose checksum covers its file."""
        return bool(self.keys) and (self.offsets[0], self.seeds[0]) == (record.end, record.checksum)

    def _out_of_order(self, offset: int) -> CorruptRecord:
        return self._kind.damaged(self._path, offset, "the chunks are out of order")


class LoadedChain(NamedTuple, Generic[Meta]):
    meta: Meta
    chunks: Iterator[bytes]
    """The unkeyed chunks. The file is verified only once they have been read to the end."""
    keyed: ChunkIndex
    """Reads the keyed chunks after that. The caller must close it."""


class ChunkIndex:
    """An open snapshot or backup, with an index for random access to its keyed chunks.

    The file is held open, so it stays readable after another file replaces it. Every read is
    verified.
    """

    def __init__(self, kind: ChainFormat[Any], files: Files, path: Path) -> None:
        self._kind = kind
        self._path = path
        self._file = files.open_read(path)
        self._positions = ChunkPositions(kind, path)

    @property
    def descriptor(self) -> int:
        """The file descriptor, which a forked child must inherit."""
        return self._file.descriptor

    @property
    def keyed_bytes(self) -> int:
        positions = self._positions
        return positions.end - positions.offsets[0] if positions.offsets else 0

    def close(self) -> None:
        self._file.close()

    def load(self, verified: ChunkPositions | None = None) -> LoadedChain[Any]:
        """Start `read_all` and decode the metadata. If that fails, the file is closed."""
        try:
            records = self.read_all(verified)
            meta = self._kind.decode_meta(self._path, next(records))
        except BaseException:
            self.close()
            raise
        return LoadedChain(meta, (record.body for record in records), self)

    def read_all(self, verified: ChunkPositions | None = None) -> Iterator[Record]:
        """Yield the metadata record and the unkeyed chunks, verifying and indexing the whole file.

        Args:
            verified: The keyed chunks of a file that was just verified. They are not read again.
        """
        for record in self._kind.read_open(self._file, self._path):
            if not self._positions.add_record(record):
                yield record
                if verified is not None and verified.start_after(record):
                    self._positions = verified
                    return

    def read_heads(self) -> Iterator[None]:
        """Build the index from the record headers alone, yielding after each record.

        This is a cheap alternative to `read_all` for a file that was verified when it was written.
        """
        offset = seed = 0
        while True:
            head = read_head(self._read_at(offset, HEAD_BYTES), 0, seed)
            if head is None:
                raise self._kind.damaged(self._path, offset, "a record is unreadable")
            if head.tag == SNAPSHOT_END:
                return
            if head.tag == SNAPSHOT_CHUNK and head.term:
                self._positions.add(head.term, offset, offset + head.length, seed)
            offset, seed = offset + head.length, head.checksum
            yield

    def _read_at(self, offset: int, size: int) -> bytes:
        try:
            return self._file.read_at(offset, size)
        except OSError as error:
            raise self._kind.damaged(self._path, offset, str(error)) from error

    def position_of(self, key: int) -> int:
        """Return the position of the chunk that covers a key, or -1 if there is none."""
        return bisect_right(self._positions.keys, key) - 1

    def read(self, position: int) -> bytes:
        """Return a chunk. If this raises CorruptRecord, the node must stop."""
        chunks = self._positions
        offset, is_last = chunks.offsets[position], position + 1 == len(chunks.offsets)
        end = chunks.end if is_last else chunks.offsets[position + 1]
        data = self._read_at(offset, end - offset)
        record = read_record(data, 0, chunks.seeds[position])
        if record is None or record.end != end - offset or record.term != chunks.keys[position]:
            raise self._kind.damaged(self._path, offset, "a record is unreadable")
        return record.body
