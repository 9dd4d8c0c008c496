"""The layout that snapshots and backups share: a header, metadata, chunks and an end record.

Each record's checksums are seeded by the previous record, so no record can be missing, duplicated,
moved or taken from another file. Chunks with a key come last, in ascending order, and
`chunk_index.py` looks them up.
"""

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
