"""Prints a report on a node's files: `python -m raftq.storage.inspect PATH [--json]`.

It reads with the same functions as recovery, so both reach the same verdict. It changes nothing and
takes no lock, so it is safe to use on a running node.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from raftq.protocol.errors import CorruptRecord, StorageError
from raftq.storage.backups import BACKUP, is_backup
from raftq.storage.data_dir import (
    IDENTITY_NAME,
    JOURNAL_NAME,
    SNAPSHOTS_NAME,
    VOTE_NAME,
    read_identity,
)
from raftq.storage.files import Files, RealFiles, read_file
from raftq.storage.record import ENTRY, HEAD_BYTES, RESET, SYNCED, TRUNCATE
from raftq.storage.recovery import ReplayedLog, segment_sequences
from raftq.storage.segment import (
    EXTENT_NAME,
    SegmentScan,
    decode_extent,
    scan_segment,
    segment_sequence,
)
from raftq.storage.snapshots import SNAPSHOT
from raftq.storage.vote import copy_path, newest_vote_file, read_vote

_SNAPSHOT_SUFFIX: Final = ".snapshot"
_RECORD_WORDS: Final = {ENTRY: "entries", TRUNCATE: "truncations", RESET: "resets", SYNCED: "marks"}

_KIND_OF_NAME: Final = {VOTE_NAME: "vote", IDENTITY_NAME: "identity", EXTENT_NAME: "extent"}

Details: TypeAlias = dict[str, int | str | list[str] | None]


class FileReport(msgspec.Struct, omit_defaults=True):
    """The report on one file. `error` is set if the file is damaged."""

    path: str
    kind: str
    bytes: int
    details: Details = msgspec.field(default={}, name="facts")
    error: str = ""
    error_offset: int | None = None


def inspect_path(path: Path, files: Files | None = None) -> list[FileReport]:
    """Report on a data directory, one of its subdirectories, or a single file.

    Raises:
        OSError: The path cannot be read.
        ValueError: The path contains no raftq files.
    """
    files = files or RealFiles()
    if not path.is_dir():
        return [_inspect_file(files, path, ReplayedLog())]
    directories = [path, path / JOURNAL_NAME, path / SNAPSHOTS_NAME]
    reports: list[FileReport] = []
    for directory in directories:
        if directory.is_dir():
            log = ReplayedLog()
            paths = [directory / name for name in files.names(directory)]
            reports += [_inspect_file(files, p, log) for p in paths if _kind(p) is not None]
            reports += _missing_segments(files, directory)
    if not reports:
        raise ValueError(f"{path} contains no raftq files")
    return reports


def _kind(path: Path) -> str | None:
    if segment_sequence(path.name) is not None:
        return "segment"
    if path.suffix == _SNAPSHOT_SUFFIX:
        return "snapshot"
    return _KIND_OF_NAME.get(path.name)


def _inspect_file(files: Files, path: Path, log: ReplayedLog) -> FileReport:
    kind = _kind(path) or ("backup" if is_backup(files, path) else None)
    if kind is None:
        raise ValueError(
            f"{path} is not a raftq file: expected a data directory, a *.segment, a "
            f"*{_SNAPSHOT_SUFFIX}, {VOTE_NAME}, {IDENTITY_NAME} or a backup"
        )
    report = FileReport(str(path), kind, 0)
    try:
        if kind in ("snapshot", "backup"):
            report.details, report.bytes = _chain_details(files, path, kind)
            return report
        if kind == "segment":
            _add_segment_details(report.details, path, _scan(files, path, report), log)
            return report
        data = read_file(files, path)
        report.bytes = len(data)
        if kind == "vote":
            report.details = _vote_details(files, path)
        elif kind == "extent":
            extent = decode_extent(path, data)
            report.details = {"first_segment": extent.first, "last_segment": extent.last}
        else:
            identity = read_identity(path, data)
            report.details = msgspec.json.decode(msgspec.json.encode(identity))
    except StorageError as error:
        offset = error.facts.get("offset")
        report.error = error.message
        report.error_offset = offset if isinstance(offset, int) else None
        log.locations.next_index = log.path = None  # The contents of a damaged segment are unknown.
    return report


def _scan(files: Files, path: Path, report: FileReport) -> SegmentScan:
    """Scan a segment, and record its size. Damage counts only if it is found twice.

    A running node replaces the zeros at the end, so one read can see zeros before newer records.
    """
    suspect: object = None
    while True:
        data = read_file(files, path)
        report.bytes = len(data)
        later = [name for name in files.names(path.parent) if name > path.name]
        try:
            return scan_segment(path, data, is_last=all(segment_sequence(x) is None for x in later))
        except CorruptRecord as error:
            if error.facts.get("offset") == suspect:
                raise
            suspect = error.facts.get("offset")


def _add_segment_details(details: Details, path: Path, scan: SegmentScan, log: ReplayedLog) -> None:
    entries = [record for record in scan.records if record.tag == ENTRY]
    details["first_index"] = min((e.number for e in entries), default=0)
    details["last_index"] = max((e.number for e in entries), default=0)
    details["first_term"] = min((e.term for e in entries), default=0)
    details["last_term"] = max((e.term for e in entries), default=0)
    for tag, words in _RECORD_WORDS.items():
        details[words] = sum(record.tag == tag for record in scan.records)
    details["torn_bytes"] = scan.torn_bytes
    log.replay(path, segment_sequence(path.name) or 0, scan)


def _vote_details(files: Files, path: Path) -> Details:
    """Return the vote with which a node would start, and name a file that the start repairs."""
    term, voted_for = read_vote(*newest_vote_file(files, path))
    details: Details = {"term": term, "voted_for": voted_for}
    for file in (path, copy_path(path)):
        try:
            read_vote(file, read_file(files, file))
        except CorruptRecord:
            details["unreadable_copy"] = file.name
        except FileNotFoundError:
            pass  # Released versions keep no copy.
    return details


def _chain_details(files: Files, path: Path, kind: str) -> tuple[Details, int]:
    """Verify a snapshot or a backup; return its details with chunk counts, and the file's size."""
    file_format = BACKUP if kind == "backup" else SNAPSHOT
    records = file_format.read(files, path)
    last = next(records)  # The metadata record precedes the chunks.
    details: Details = msgspec.structs.asdict(file_format.decode_meta(path, last))
    if kind == "snapshot":
        del details["last_command"], details["previous_command"], details["configuration"]
    chunks, chunk_bytes = 0, 0
    for last in records:
        chunks += 1
        chunk_bytes += len(last.body)
    file_bytes = last.end + HEAD_BYTES  # `records` omits the end record, which is only a header.
    return details | {"chunks": chunks, "chunk_bytes": chunk_bytes}, file_bytes


def _missing_segments(files: Files, directory: Path) -> list[FileReport]:
    try:
        segment_sequences(files, directory)
    except CorruptRecord as error:
        path = str(error.facts["path"])
        return [FileReport(path, "segment", 0, error=error.message, error_offset=0)]
    return []


# ---------------------------------------------------------------- the command


def main(arguments: Sequence[str] | None = None, output: Callable[[str], None] = print) -> int:
    """Print the report, and return exit status 1 if anything is damaged or unreadable."""
    parser = argparse.ArgumentParser(
        prog="python -m raftq.storage.inspect",
        description="Show the contents of a data directory or one of its files. This is read-only.",
    )
    parser.add_argument("path", type=Path)
    parser.add_argument("--json", action="store_true", help="print a JSON array of reports")
    options = parser.parse_args(arguments)
    try:
        reports = inspect_path(options.path)
    except (OSError, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    if options.json:
        output(msgspec.json.format(msgspec.json.encode(reports)).decode())
    else:
        for report in reports:
            output(_text(report))
    return 1 if any(report.error for report in reports) else 0


def _text(report: FileReport) -> str:
    lines = [f"{report.path}: {report.kind}, {report.bytes} bytes"]
    details = [
        f"{name.replace('_', ' ')} {_format_value(value)}" for name, value in report.details.items()
    ]
    if details:
        lines.append(f"    {', '.join(details)}")
    if report.error:
        where = "" if report.error_offset is None else f" at byte {report.error_offset}"
        lines.append(f"    DAMAGED{where}: {report.error}")
    return "\n".join(lines)


def _format_value(value: int | str | list[str] | None) -> str:
    if isinstance(value, list):
        return "/".join(value)
    return "none" if value is None else str(value)


if __name__ == "__main__":
    sys.exit(main())
