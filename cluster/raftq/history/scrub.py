"""Removes the bytes of erased rows from the history's files.

Deleting a row is not enough, even with `secure_delete`. The WAL keeps old versions of pages, and
SQLite leaves copies of rows in the unused space of a page when it moves them to another. `VACUUM`
would block the history and need twice its size in free space, so a *pass* instead empties the WAL
and overwrites the unused bytes of every page with zeros, as SQLite's own `scrub.c` does in a copy.
It changes no byte that SQLite reads, so it is safe next to readers and after a crash at any point.

Source: https://www.sqlite.org/fileformat2.html; docs/decisions/erasure.md.
"""

import os
import sqlite3
import time
import weakref
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from struct import error as struct_error
from struct import unpack_from
from typing import Final

from raftq.history import erasure
from raftq.history.database import FILE_NAME, Damaged, pragma

_PAGES_PER_STEP: Final = 1_024
_PAUSE_FACTOR: Final = 20
"""The pause after a pass, as a multiple of the time that it took."""
_PAUSE_SECONDS_MAX: Final = 300.0
_CHECK_SECONDS: Final = 0.2
_READERS_WAIT_MS: Final = 600
"""How long a step waits for readers, which is longer than one page of a search takes."""
_BUSY_PAUSE_SECONDS: Final = 2.0
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_LOCK_OFFSET: Final = 2**30
"""SQLite never uses the page at this offset."""
_ROOT, _FREE, _FIRST_OVERFLOW, _LATER_OVERFLOW, _BTREE = range(1, 6)
"""The kinds of page in the pointer map."""
_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = 2, 5, 10, 13


class Scrubber:
    """Runs a pass after each erasure, in steps between the writes."""

    def __init__(self, db: sqlite3.Connection, directory: Path) -> None:
        self._db = db
        self._directory = directory
        self._descriptor: int | None = None
        self._pass: Iterator[bool] | None = None
        self._step_at = self._pause_seconds = 0.0

    def step(self) -> bool:
        """Take one step if one is due, and return whether one was."""
        began_at = time.monotonic()
        if began_at < self._step_at:
            return False
        self._step_at = began_at + _CHECK_SECONDS
        if self._pass is None:
            if not erasure.needs_scrub(self._db):
                return False
            self._pass, self._pause_seconds = self._run(), 0.0
        has_progressed = next(self._pass, None)  # A pass that has raised yields nothing more.
        now = time.monotonic()
        if has_progressed is False:
            self._step_at = now + _BUSY_PAUSE_SECONDS
            return False
        self._pause_seconds += _PAUSE_FACTOR * (now - began_at)
        self._step_at = 0.0
        if has_progressed is None:
            self._pass, self._step_at = None, now + min(self._pause_seconds, _PAUSE_SECONDS_MAX)
        return True

    def _run(self) -> Iterator[bool]:
        """Yield after each step whether it made progress, which a long read can prevent.

        A write between two steps can carry unused bytes into a page that is already clean. All
        written pages are in the WAL, so each step also cleans those.
        """
        db, directory = self._db, self._directory
        (directory / "damaged.sqlite").unlink(missing_ok=True)
        if self._descriptor is None:
            # Closing any descriptor of the file would release SQLite's POSIX locks on it.
            self._descriptor = os.open(directory / FILE_NAME, os.O_RDWR)
            weakref.finalize(self, os.close, self._descriptor)
        erasure.begin_scrub(db)
        page_bytes = pragma(db, "page_size")
        with _setting(db, "wal_autocheckpoint", 0):
            left, written = pragma(db, "page_count"), set[int]()
            while left:
                written.update(_pages_in_wal(directory / f"{FILE_NAME}-wal", page_bytes))
                with _setting(db, "busy_timeout", _READERS_WAIT_MS):
                    (is_busy, *_) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
                if not is_busy:
                    db.execute("PRAGMA shrink_memory")  # Cached pages would be written back.
                    file = _DatabaseFile(self._descriptor, page_bytes)
                    last, left = left, max(left - _PAGES_PER_STEP, 0)
                    for number in sorted(written.union(range(left + 1, last + 1))):
                        file.clean(number)
                    written.clear()
                if left:
                    yield not is_busy
        os.fsync(self._descriptor)
        erasure.end_scrub(db)


@contextmanager
def _setting(db: sqlite3.Connection, name: str, value: int) -> Generator[None]:
    before = pragma(db, name)
    db.execute(f"PRAGMA {name} = {value}")
    try:
        yield
    finally:
        with suppress(sqlite3.ProgrammingError):  # The store may have been closed during a pass.
            db.execute(f"PRAGMA {name} = {before}")


def _pages_in_wal(path: Path, page_bytes: int) -> Iterator[int]:
    with path.open("rb", buffering=0) as wal:
        size, frame_bytes = os.fstat(wal.fileno()).st_size, _FRAME_HEADER_BYTES + page_bytes
        for offset in range(_WAL_HEADER_BYTES, size, frame_bytes):
            yield int.from_bytes(os.pread(wal.fileno(), 4, offset))


class _DatabaseFile:
    """A database whose WAL is empty. It must not be used after the next checkpoint."""

    def __init__(self, descriptor: int, page_bytes: int) -> None:
        self._descriptor = descriptor
        self._page_bytes = page_bytes
        self._maps: dict[int, bytes] = {}
        header = os.pread(descriptor, 100, 0)
        if not any(header[52:56]):
            raise Damaged("it has no pointer map")
        self._usable_bytes = page_bytes - header[20]
        self._count = int.from_bytes(header[28:32])
        trunk = int.from_bytes(header[32:36])
        self._trunks: dict[int, int] = {}
        """The number of bytes in use of each page that lists free pages."""
        while trunk and trunk not in self._trunks:
            head = os.pread(descriptor, 8, (trunk - 1) * page_bytes)
            self._trunks[trunk] = 8 + 4 * int.from_bytes(head[4:])
            trunk = int.from_bytes(head[:4])

    def _read(self, number: int) -> bytes:
        return os.pread(self._descriptor, self._usable_bytes, (number - 1) * self._page_bytes)

    def _kind_and_parent(self, number: int) -> tuple[int, int]:
        """Look up a page in SQLite's pointer map. Return (0, 0) if the page has no entry."""
        lock_page = _LOCK_OFFSET // self._page_bytes + 1
        # From page 2 on, each map page has a 5-byte entry for each page up to the next map page.
        map_page = number - (number - 2) % (self._usable_bytes // 5 + 1)
        if map_page == lock_page:  # SQLite skips the page that it uses for locks.
            map_page += 1
        has_entry = 1 < map_page < number <= self._count and number != lock_page
        if not has_entry:
            return 0, 0
        if map_page not in self._maps:
            self._maps[map_page] = self._read(map_page)
        return unpack_from(">BI", self._maps[map_page], 5 * (number - map_page - 1))

    def clean(self, number: int) -> None:
        kind, parent = self._kind_and_parent(number)
        if not kind:
            return
        page = self._read(number)
        try:
            start, end = self._unused(number, page, kind, parent)
        except IndexError, struct_error:
            raise Damaged(f"page {number} is malformed") from None
        zeros = bytes(max(end - start, 0))
        if page[start:end] != zeros:
            os.pwrite(self._descriptor, zeros, (number - 1) * self._page_bytes + start)

    def _unused(self, number: int, page: bytes, kind: int, parent: int) -> tuple[int, int]:
        """Return the start and end of a page's unused bytes, given its entry in the pointer map.

        The holes between its rows (cells) are omitted, because `secure_delete` has zeroed them.
        """
        if kind == _FREE and not parent:  # All is unused, except a trunk page's list of free pages.
            return self._trunks.get(number, 0), len(page)
        if kind in (_ROOT, _BTREE):  # The gap lies between the 2-byte pointers and the cells.
            pointers_at, cell_count = _cell_pointers(page)
            pointers_end, cells_start = pointers_at + 2 * cell_count, int.from_bytes(page[5:7])
            if pointers_end <= cells_start <= len(page):
                return pointers_end, cells_start
        elif kind in (_FIRST_OVERFLOW, _LATER_OVERFLOW):  # A large row fills all but its last page.
            is_last = not any(page[:4])  # These bytes are the number of the next page.
            return (4 + self._last_part_bytes(number), len(page)) if is_last else (0, 0)
        raise Damaged(f"page {number} does not match the pointer map")

    def _last_part_bytes(self, number: int) -> int:
        """Return how much of a row is in its last overflow page, by walking back to its cell."""
        first_page, pages = number, 1
        kind, parent = self._kind_and_parent(first_page)
        while kind == _LATER_OVERFLOW and pages < self._count:  # The bound stops a damaged cycle.
            first_page, pages = parent, pages + 1
            kind, parent = self._kind_and_parent(first_page)
        if kind == _FIRST_OVERFLOW:
            capacity = self._usable_bytes - 4  # Each page begins with the number of the next.
            rest = _overflows(self._read(parent)).get(first_page, 0) - (pages - 1) * capacity
            if 0 < rest <= capacity:
                return rest
        raise Damaged(f"overflow page {number} belongs to no row")


def _cell_pointers(page: bytes) -> tuple[int, int]:
    """Return the offset and the number of the cell pointers of a b-tree page."""
    if page[0] not in (_INDEX_INTERIOR, _TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF):
        raise Damaged("a page of a b-tree has an unknown type")
    return 8 if page[0] in (_INDEX_LEAF, _TABLE_LEAF) else 12, int.from_bytes(page[3:5])


def _overflows(page: bytes) -> dict[int, int]:
    """Map the first overflow page of each cell (row) in a b-tree page to its overflowing bytes."""
    pointers_at, count = _cell_pointers(page)
    usable, is_table = len(page), page[0] == _TABLE_LEAF
    # The file format defines these bounds on the part of a payload that stays in its cell.
    local_max = usable - 35 if is_table else (usable - 12) * 64 // 255 - 23
    local_min = (usable - 12) * 32 // 255 - 23
    overflow_bytes: dict[int, int] = {}
    for cell in unpack_from(f">{count}H", page, pointers_at):
        child_pointer_bytes = 4 if page[0] == _INDEX_INTERIOR else 0
        size, at = _varint(page, cell + child_pointer_bytes)
        if size > local_max:
            if is_table:
                _rowid, at = _varint(page, at)
            local = local_min + (size - local_min) % (usable - 4)
            if local > local_max:
                local = local_min
            first_overflow_page = int.from_bytes(page[at + local : at + local + 4])
            overflow_bytes[first_overflow_page] = size - local
    return overflow_bytes


def _varint(page: bytes, at: int) -> tuple[int, int]:
    """Decode SQLite's varint (7 bits a byte, 8 in the ninth). Also return the offset after it."""
    value = 0
    for offset in range(at, at + 8):
        value = value << 7 | page[offset] & 0x7F
        if page[offset] < 0x80:
            return value, offset + 1
    return value << 8 | page[at + 8], at + 9
