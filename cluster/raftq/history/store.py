"""The writing side of a history: transactions, gaps and the size limit.

The rows and the log index that they reach are committed together. After any crash, the history is
therefore complete up to that index, and skips the entries that the node replays up to it.
"""

import shutil
import sqlite3
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
from msgspec import structs

from raftq.history import erasure, retention, transfer
from raftq.history.database import (
    FILE_NAME,
    Damaged,
    open_for_writing,
    pragma,
    read_status,
    write_status,
)
from raftq.history.gaps import remaining_gaps
from raftq.history.integrity import check_page
from raftq.history.messages import (
    AddNote,
    Batch,
    Change,
    CloseGaps,
    Cut,
    EntryChanges,
    Erasure,
    HistoryStatus,
    IndexGap,
    Refilled,
    Result,
    RowPage,
)
from raftq.history.scrub import Scrubber
from raftq.history.statistics import RELEASES_KEPT_MS
from raftq.history.trimming import SizeLimit, Trimmer
from raftq.history.writer import Writer
from raftq.protocol import limits

_GAPS_MAX: Final = 100
_SIZE_BYTES_MIN: Final = limits.MIB
_TRIM_WORK_BYTES_MAX: Final = 16 * limits.MIB
"""A history that is only slightly too large continues with the next batch after this much."""
_CLEANING_SECONDS_MIN: Final = 2.0
_CLEANING_SHARE: Final = 0.01
"""The share of the time that removing old records may take."""
_decode_entries: Final = msgspec.msgpack.Decoder(list[EntryChanges]).decode


class DiskNearlyFull(OSError):
    """The remaining disk space is reserved for the queue."""

    def __init__(self) -> None:
        super().__init__("the disk is nearly full, and the rest is reserved for the queue")


class DamagedPage(sqlite3.DataError):
    """A page comes from a damaged history whose version of raftq did not check it."""


class Store:
    """An open history. A method that raises has added no records."""

    def __init__(self, directory: Path, kept_ms: int, bytes_max: int) -> None:
        self.db = open_for_writing(directory)
        try:
            self.status: HistoryStatus = read_status(self.db)
        except BaseException:
            self.db.close()
            raise
        self.now_ms = 0
        self._directory = directory
        self._kept_ms = kept_ms
        self._bytes_max = bytes_max
        self._trimmer = Trimmer(self.db)
        self._reserve_bytes = self._floor_bytes = 0
        self.capacity_bytes = bytes_max
        self.is_disk_short = False
        self._history_ms: dict[str, int] | None = None
        self._cleaning: Iterator[None] | None = None
        self._clean_at = 0.0
        self._scrubber = Scrubber(self.db, directory)

    @contextmanager
    def _transaction(self) -> Generator[HistoryStatus]:
        """Yield a copy of the status, which replaces it if the transaction commits."""
        status = structs.replace(self.status, gaps=list(self.status.gaps))
        self.db.execute("BEGIN IMMEDIATE")
        try:
            yield status
            status.size_bytes = self._size_bytes()
            if status != self.status:
                write_status(self.db, status)
            self.db.execute("COMMIT")
        except BaseException:
            self._cleaning = None
            if self.db.in_transaction:
                self.db.execute("ROLLBACK")
            raise
        self.status = status

    def _size_bytes(self) -> int:
        used_pages = pragma(self.db, "page_count") - pragma(self.db, "freelist_count")
        return used_pages * pragma(self.db, "page_size")

    def write(self, batch: Batch) -> None:
        """Record the entries of a batch that are new, after a gap if earlier ones are missing."""
        self.now_ms, self._reserve_bytes = batch.now_ms, batch.reserve_bytes
        self._floor_bytes = batch.reserve_bytes if batch.floor_bytes is None else batch.floor_bytes
        if batch.history_ms is not None:
            self._history_ms, self._cleaning = batch.history_ms, None
        try:
            self._make_space()
        except DiskNearlyFull:
            self._write_only_removals(batch)
            raise
        if batch.through <= self.status.through:
            return
        with self._transaction() as status:
            if status.statistics_lost_until_ms is None:
                status.statistics_lost_until_ms = _statistics_lost_until_ms(status)
                status.upgraded_at_ms = status.through_ms
            if batch.after > status.through:
                from_ms = min(status.through_ms, batch.after_ms)
                _add_gap(status, IndexGap(status.through, batch.after, from_ms, batch.after_ms))
            has_gaps = bool(status.gaps) or status.cut.until_ms > self.now_ms
            writer = Writer(self.db, has_gaps=has_gaps)
            for entry in _entries_after(batch, status.through):
                writer.add(entry)
            writer.finish()
            status.through, status.through_ms = batch.through, batch.through_ms

    def _write_only_removals(self, batch: Batch) -> None:
        """Apply only the erasures of a batch that is dropped, as peers may never resend them."""
        entries = _entries_after(batch, self.status.through)
        with self._transaction():
            writer = Writer(self.db, has_gaps=False)
            for entry in entries:
                writer.add(structs.replace(entry, changes=[*filter(_is_removal, entry.changes)]))
            writer.finish()

    def merge(self, page: RowPage) -> None:
        try:
            check_page(page)
        except Damaged as error:  # That would replace this file, which is intact.
            raise DamagedPage(f"the rows to copy are damaged: {error}") from None
        self._make_space()
        if self.is_disk_short:  # The peer keeps these rows, so they must not use the reserve.
            raise DiskNearlyFull
        with self._transaction():
            writer = Writer(self.db, has_gaps=True)
            transfer.merge_page(self.db, writer, page)
            writer.finish()

    def close_gaps(self, copied: CloseGaps) -> None:
        with self._transaction() as status:
            erasure.request_scrub(self.db)  # The copy may have removed the result of a task.
            gaps, status.gaps = status.gaps, []
            for gap in gaps:
                if gap.after == copied.after:
                    status.gaps += remaining_gaps(gap, copied.source, copied.through)
                    if gap.from_ms <= copied.source.trimmed_until_ms:
                        trimmed_ms = min(copied.source.trimmed_until_ms, gap.until_ms)
                        status.trimmed_until_ms = max(status.trimmed_until_ms, trimmed_ms)
                    if gap.from_ms <= copied.source.results_cut_at_ms:
                        _inherit_cut(status, gap, copied.source)
                    lost_until_ms = min(_statistics_lost_until_ms(copied.source), gap.until_ms)
                    if lost_until_ms > max(gap.from_ms, _statistics_lost_until_ms(status)):
                        status.statistics_lost_until_ms = lost_until_ms
                else:
                    status.gaps.append(gap)

    def close_cut(self, copied: Refilled) -> None:
        """Lack only what the source lacks too, unless more was removed during the copy."""
        before, source = copied.before, copied.source
        with self._transaction() as status:
            erasure.request_scrub(self.db)
            if status.history_id != before.history_id:
                return
            if (status.results_cut_at_ms, status.cut) == (before.results_cut_at_ms, before.cut):
                status.stored_cut = status.cut.narrowed(source.cut)
                status.results_cut_at_ms = min(status.results_cut_at_ms, source.results_cut_at_ms)
                if status.trimmed_to_bytes == before.trimmed_to_bytes:
                    status.trimmed_until_ms = min(status.trimmed_until_ms, source.trimmed_until_ms)

    def add_note(self, note: AddNote) -> None:
        with self._transaction():
            replaced = self.db.executemany(
                "DELETE FROM notes WHERE rowid = "
                "(SELECT rowid FROM notes WHERE topic = ? AND content = ? ORDER BY rowid LIMIT 1)",
                [(note.topic, content) for content in note.replaces],
            )
            self.db.execute("INSERT INTO notes VALUES (?, ?)", (note.topic, note.content))
            if replaced.rowcount > 0:
                return  # The topic has not grown, and counting its notes is slow.
            self.db.execute(
                "DELETE FROM notes WHERE topic = ? AND rowid <= "
                "(SELECT rowid FROM notes WHERE topic = ? ORDER BY rowid DESC LIMIT 1 OFFSET ?)",
                (note.topic, note.topic, note.count_max),
            )

    def sync(self) -> None:
        """Make all commits durable. Only a commit that writes something syncs the file."""
        self.db.execute("PRAGMA synchronous = FULL")
        try:
            self.db.execute(f"PRAGMA user_version = {pragma(self.db, 'user_version')}")
        finally:
            self.db.execute("PRAGMA synchronous = NORMAL")

    def _make_space(self) -> None:
        """Trim the history to its limit, which is lower if the queue needs the disk.

        Readable results may stay in the disk's reserve. That makes the node reject new tasks, and
        they are removed only at the floor, below which it could not finish the accepted ones.
        """
        file_bytes = pragma(self.db, "page_count") * pragma(self.db, "page_size")
        # A vacuum shortens the file only at the next checkpoint.
        own_bytes = max(file_bytes, (self._directory / FILE_NAME).stat().st_size)
        usable_bytes = own_bytes + shutil.disk_usage(self._directory).free
        above_reserve, above_floor = (
            usable_bytes - left_bytes for left_bytes in (self._reserve_bytes, self._floor_bytes)
        )
        self.capacity_bytes = max(min(self._bytes_max, above_reserve), _SIZE_BYTES_MIN)
        is_minimal = self._trim(max(min(self._bytes_max, above_floor), _SIZE_BYTES_MIN))
        size_bytes = self.status.size_bytes
        self.is_disk_short = above_reserve < (size_bytes if is_minimal else _SIZE_BYTES_MIN)
        needs_disk = above_reserve < self._bytes_max
        slack_bytes = _SIZE_BYTES_MIN if needs_disk else max(self._bytes_max // 16, _SIZE_BYTES_MIN)
        if file_bytes > max(self.capacity_bytes, size_bytes) + slack_bytes:
            self.db.executescript("PRAGMA incremental_vacuum(4096); PRAGMA wal_checkpoint")
        if above_floor < _SIZE_BYTES_MIN:
            raise DiskNearlyFull

    def _trim(self, with_results_bytes: int) -> bool:
        """Trim to the capacity. Return whether that fails because only results are left."""
        pause_at_bytes = self._trimmer.work_bytes + _TRIM_WORK_BYTES_MAX
        while (size_bytes := self.status.size_bytes) > self.capacity_bytes:
            is_long = self._trimmer.work_bytes >= pause_at_bytes
            if is_long and size_bytes < with_results_bytes * 17 // 16:
                return self.is_disk_short  # Reads and writes must not wait for a long search.
            limit = SizeLimit(
                self.capacity_bytes,
                cuts_results=size_bytes > with_results_bytes,
                is_of_disk=with_results_bytes < self._bytes_max,
            )
            with self._transaction() as status:
                if not self._trimmer.step(status, self.now_ms, limit):
                    return True
        return False

    def clean(self) -> bool:
        """Take one step in removing erased bytes or old records, and return whether one was due."""
        if self._scrubber.step():
            return True
        began_at = time.monotonic()
        if self._cleaning is None:
            if began_at < self._clean_at or self._history_ms is None:
                return False
            self._clean_at = began_at + _CLEANING_SECONDS_MIN
            self._cleaning = retention.remove_old(
                self.db, self.now_ms, self._kept_ms, self._history_ms
            )
        with self._transaction():
            if next(self._cleaning, True):
                self._cleaning = None
        # The pause is bounded, so that a large removal does not delay the next one for hours.
        pause_seconds = (time.monotonic() - began_at) / _CLEANING_SHARE
        self._clean_at = min(self._clean_at + pause_seconds, began_at + 600)
        return True


def _statistics_lost_until_ms(status: HistoryStatus) -> int:
    """Account for the shorter retention if a released version has written the history."""
    if status.statistics_lost_until_ms is not None:
        return status.statistics_lost_until_ms
    return max(status.through_ms - RELEASES_KEPT_MS, 0)


def _inherit_cut(status: HistoryStatus, gap: IndexGap, source: HistoryStatus) -> None:
    """Record that a gap was filled from a history which may have removed results of it."""
    copied = source.cut.narrowed(Cut(source.cut.until_ms, gap.until_ms, gap.through))
    status.stored_cut = status.cut.widened(copied)
    status.results_cut_at_ms = max(status.results_cut_at_ms, source.results_cut_at_ms)


def _is_removal(change: Change) -> bool:
    return isinstance(change, Erasure) or (isinstance(change, Result) and change.value is None)


def _entries_after(batch: Batch, index: int) -> list[EntryChanges]:
    try:
        return [entry for entry in _decode_entries(batch.entries) if entry.index > index]
    except msgspec.DecodeError as error:
        raise ValueError(f"malformed batch: {error}") from None


def _add_gap(status: HistoryStatus, gap: IndexGap) -> None:
    status.gaps.append(gap)
    if len(status.gaps) > _GAPS_MAX:
        first, second = status.gaps[:2]
        status.gaps[:2] = [IndexGap(first.after, second.through, first.from_ms, second.until_ms)]
