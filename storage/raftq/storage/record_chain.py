"""The layout that snapshots and backups share: a header, metadata, chunks and an end record.

Each record's checksums are seeded by the previous record, so no record can be missing, duplicated,
moved or taken from another file. Chunks with a key come last, in ascending order, and `ChunkIndex`
looks them up.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

import msgspec

from raftq.protocol.errors import CorruptRecord
from raftq.protocol.limits import KIB, MIB
from raftq.storage.files import Files, ReadableFile
from raftq.storage.record import (
    HEAD_BYTES,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    SNAPSHOT_META,
    Record,
    check_format,
    checksum_of,
    encode_record,
    read_head,
    read_record,
)

Meta = TypeVar("Meta")
_WRITE_BYTES: Final = 1 * MIB
_READ_BYTES: Final = 512 * KIB
"""A window that stays in the CPU's cache is verified a third faster than one of 4 MiB."""


class KeyedChunk(NamedTuple):
    """A chunk that covers the keys from `key`, which is at least 1, up to the next chunk's key."""

    key: int
    body: bytes


Chunk: TypeAlias = bytes | KeyedChunk


class ChainFormat(NamedTuple, Generic[Meta]):
    """Encodes and reads one kind of file. Its fields distinguish snapshots from backups."""

    name: str
    header: bytes
    """The tag of the first record."""
    readable: Collection[int]
    meta_type: type[Meta]
    damaged: Callable[[Path, int, str], CorruptRecord]
    """Builds the error from (path, offset, problem)."""

    def encode(
        self, version: int, index: int, term: int, meta: Meta, chunks: Iterable[Chunk]
    ) -> Iterator[bytes]:
        """Yield a file's bytes in pieces of about 1 MiB, so that small chunks share a write."""
        assert version in self.readable, f"{self.name} format {version} is not readable"
        header = encode_record(0, self.header, 0, version)
        body = msgspec.msgpack.encode(meta)
        first = encode_record(checksum_of(header), SNAPSHOT_META, index, term, body=body)
        seed, count = checksum_of(first), 0
        buffer = [header, first]
        buffered_bytes = len(header) + len(first)
        for count, chunk in enumerate(chunks, 1):
            key, body = (0, chunk) if isinstance(chunk, bytes) else chunk
            record = encode_record(seed, SNAPSHOT_CHUNK, count, key, body=body)
            seed = checksum_of(record)
            buffer.append(record)
            buffered_bytes += len(record)
            if buffered_bytes >= _WRITE_BYTES:
                yield b"".join(buffer)
                buffer.clear()
                buffered_bytes = 0
        buffer.append(encode_record(seed, SNAPSHOT_END, count, 0))
        yield b"".join(buffer)

    def read(self, files: Files, path: Path) -> Iterator[Record]:
        """Yield the metadata record and each chunk, verifying the whole file.

        Raises:
            CorruptRecord: A record is corrupt or missing, or data follows the end.
            UnsupportedFormat: Another version of raftq wrote the file.
        """
        with closing(files.open_read(path)) as file:
            yield from self.read_open(file, path)

    def read_open(self, file: ReadableFile, path: Path) -> Iterator[Record]:
        """Like `read`, but for an open file. `path` is only used in errors."""
        chain, offset = IncomingChain(self, path), 0
        while part := file.read_at(offset, _READ_BYTES):
            offset += len(part)
            yield from chain.add(part)
        if not chain.is_complete:
            raise chain.unreadable()
        chain.finish()

    def verify(self, files: Files, path: Path) -> None:
        """Read a whole file, only to raise the errors of `read`."""
        for _ in self.read(files, path):
            pass

    def decode_meta(self, path: Path, record: Record) -> Meta:
        """Decode the metadata record, or raise CorruptRecord."""
        try:
            return msgspec.msgpack.decode(record.body, type=self.meta_type)
        except msgspec.MsgspecError as error:
            raise self.damaged(path, record.offset, str(error)) from None


class IncomingChain:
    """Verifies a file that arrives in parts, from a disk or a peer, and needs little memory.

    Its methods raise the errors of `ChainFormat.read`.
    """

    def __init__(self, kind: ChainFormat[Any], path: Path) -> None:
        self._kind = kind
        self._path = path
        self._count = 0
        self._seed = 0
        """The seed of the next record."""
        self._end = 0
        self.is_complete = False
        self._parts: list[bytes] = []
        """The bytes after the last whole record."""
        self._missing_bytes = HEAD_BYTES
        """How many more bytes complete the next header or record."""

    def add(self, part: bytes) -> Iterator[Record]:
        """Yield the metadata and chunks that a part completes. Read all before the next call."""
        self._parts.append(part)
        self._missing_bytes -= len(part)
        if self._missing_bytes > 0:
            return
        data, position = b"".join(self._parts), 0
        while position + (length := self._next_length(data, position)) <= len(data):
            record = read_record(data, position, self._seed)
            if record is None:
                raise self.unreadable()
            position += length
            record = record._replace(offset=self._end, end=self._end + length)
            if self._accept(record):
                yield record
        rest = data[position:]
        self._parts, self._missing_bytes = [rest], length - len(rest)

    def _next_length(self, data: bytes, position: int) -> int:
        """Return the bytes needed at `position`: the record's length, or first a whole header."""
        if len(data) - position < HEAD_BYTES:
            return HEAD_BYTES
        if self.is_complete:  # No data may follow the end record.
            raise self._wrong_end()
        head = read_head(data, position, self._seed)
        if head is None:
            raise self.unreadable()
        return head.length

    def finish(self) -> None:
        """Check that the file ends with its end record."""
        if not self.is_complete or any(self._parts):
            raise self._wrong_end()

    def _accept(self, record: Record) -> bool:
        """Check that a record may come next, and return whether it is the metadata or a chunk."""
        kind, position = self._kind, self._count
        self._count, self._seed, self._end = position + 1, record.checksum, record.end
        if position == 0:
            if record.tag != kind.header:
                raise kind.damaged(self._path, 0, f"this is not a {kind.name}")
            check_format(self._path, record.term, kind.readable)
            return False
        if position == 1 and record.tag != SNAPSHOT_META:
            raise kind.damaged(self._path, record.offset, f"the {kind.name} has no description")
        self.is_complete = record.tag == SNAPSHOT_END
        if self.is_complete and record.number != position - 2:
            raise self._wrong_end()
        return not self.is_complete

    def unreadable(self) -> CorruptRecord:
        return self._kind.damaged(self._path, self._end, "a record is unreadable")

    def _wrong_end(self) -> CorruptRecord:
        problem = f"the {self._kind.name} does not end where it should"
        return self._kind.damaged(self._path, self._end, problem)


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
