"""The history process: `python -m raftq.history.process SOCKET PARENT KEPT_MS BYTES DIRECTORY`.

It is a process because SQLite takes the GIL for every row, which would stall a node's event loop
from a thread. Requests arrive on a socket and start in order, so a read sees all earlier batches.
Long reads run on threads. The process exits when the node closes the socket or dies.
"""

import fcntl
import gc
import os
import select
import signal
import socket
import sqlite3
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NoReturn

import msgspec
from msgspec import Raw, Struct

from raftq.common.libc import die_with, find_trim, use_one_arena
from raftq.history import (
    database,
    feeds,
    integrity,
    statistics,
    tasks,
    timelines,
    transfer,
    workflows,
)
from raftq.history.messages import (
    FRAME_HEAD,
    AddNote,
    Answer,
    Batch,
    CheckFile,
    CloseGaps,
    GetFailures,
    GetFeed,
    GetNotes,
    GetOutcome,
    GetPage,
    GetResults,
    GetSlowdowns,
    GetStatus,
    HistoryStatus,
    Refilled,
    Request,
    RowPage,
    encode,
    framed,
)
from raftq.history.store import DamagedPage, DiskNearlyFull, Store
from raftq.protocol.history import (
    ErrorsCall,
    HistogramsCall,
    HistoryRead,
    RecordCall,
    ScheduleRunsCall,
    SearchCall,
    SortedStatisticsCall,
    StatisticsCall,
    WorkflowCall,
    WorkflowsCall,
)

_READERS: Final = 2
_NICENESS: Final = 5
"""The queue has priority, but a busy host must not starve the history."""
_IDLE_MS: Final = 2_000
_TRIM_SECONDS: Final = 5.0
"""How often freed pages are released. glibc would keep those of the largest request."""
_LONG_READS: Final = HistoryRead | GetFailures | GetSlowdowns | GetPage | GetNotes


class _Numbered(Struct, array_like=True):
    number: int
    request: Request


_decode_request: Final = msgspec.msgpack.Decoder(_Numbered).decode


class HistoryServer:
    def __init__(self, link: socket.socket, directory: Path, store: Store) -> None:
        self._link = link
        self._directory = directory
        self._store = store
        self._sending = threading.Lock()
        self._readers = ThreadPoolExecutor(_READERS)
        self._checker = integrity.Checker(directory, self._exit_if_damaged)
        self._problem = ""

    def serve(self) -> None:
        self._checker.start()
        try:
            self._serve()
        finally:
            self._checker.stop()

    def _serve(self) -> None:
        poller = select.poll()
        poller.register(self._link, select.POLLIN)
        trim, trim_at = find_trim(), 0.0
        while True:
            if trim is not None and time.monotonic() >= trim_at:
                gc.collect()  # Only a full collection empties Python's lists of freed tuples.
                trim(0)
                trim_at = time.monotonic() + _TRIM_SECONDS
            is_cleaning = self._clean()
            if poller.poll(0 if is_cleaning else _IDLE_MS):
                (size,) = FRAME_HEAD.unpack(self._receive(FRAME_HEAD.size))
                numbered = _decode_request(self._receive(size))
                if isinstance(numbered.request, _LONG_READS):
                    self._readers.submit(self._answer, numbered, self._read)
                else:
                    self._answer(numbered, self._execute)

    def _receive(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            part = self._link.recv(size - len(data), socket.MSG_WAITALL)
            if not part:
                raise ConnectionError("the node has closed the socket")
            data += part
        return data

    def _clean(self) -> bool:
        try:
            return self._store.clean()
        except Exception as error:
            self._suspect_damage(error)
            return False  # The next write reports a problem with the disk.

    def _answer(self, numbered: _Numbered, execute: Callable[[Request], object]) -> None:
        body, failure = None, ""
        try:
            body = execute(numbered.request)
        except Exception as error:  # The node reports it, and keeps running.
            self._suspect_damage(error)
            failure = _describe(error)
        if isinstance(numbered.request, Batch):
            self._problem = failure
        status = msgspec.structs.replace(
            self._store.status,
            problem=self._problem,
            capacity_bytes=self._store.capacity_bytes,
            is_disk_short=self._store.is_disk_short,
        )
        body = Raw(encode(body))  # This frees the objects before the frame is built.
        with self._sending:
            self._link.sendall(framed(Answer(numbered.number, status, body, failure)))

    def _suspect_damage(self, error: Exception) -> None:
        """Damage can cause any exception, but so can a bug, so the file is checked first."""
        self._exit_if_damaged(error)
        if not isinstance(error, DiskNearlyFull | DamagedPage):
            self._checker.request()

    def _exit_if_damaged(self, error: Exception) -> None:
        if database.is_damage(error):
            self._sending.acquire()
            _give_up(self._link, self._directory, error)

    def _execute(self, request: Request) -> object:
        store = self._store
        match request:
            case Batch():
                store.write(request)
            case RowPage():
                store.merge(request)
            case CloseGaps():
                store.close_gaps(request)
            case Refilled():
                store.close_cut(request)
            case AddNote():
                store.add_note(request)
            case CheckFile():
                self._checker.request()
            case GetStatus(sync=True):
                store.sync()
            case GetOutcome():
                return tasks.outcome(store.db, request)
            case GetFeed():
                return feeds.read(store.db, request)
            case GetResults():
                return tasks.results(store.db, request)
            case _:
                pass
        return None

    def _read(self, request: Request) -> object:
        with closing(database.open_for_reading(self._directory)) as db:
            db.execute("BEGIN")
            return read(db, request, self._store.now_ms)


def read(db: sqlite3.Connection, request: Request, now_ms: int) -> object:
    match request:
        case SearchCall():
            return tasks.search(db, request)
        case RecordCall():
            return timelines.with_timeline(db, request, tasks.record(db, request))
        case StatisticsCall() | SortedStatisticsCall():
            return statistics.statistics(db, request, now_ms)
        case HistogramsCall():
            return statistics.histograms(db, request, now_ms)
        case GetSlowdowns():
            return statistics.slowdowns(db, request.now_ms)
        case ErrorsCall():
            return statistics.errors(db, request, now_ms)
        case WorkflowsCall():
            return workflows.workflows(db, request)
        case WorkflowCall():
            return workflows.workflow(db, request)
        case ScheduleRunsCall():
            return workflows.schedule_runs(db, request)
        case GetFailures():
            runs = [workflows.runs_for_findings(db, name) for name in request.schedules]
            return statistics.failures(db, request.since_ms), runs
        case GetPage():
            page = transfer.read_page(db, request, database.read_status(db).through)
            integrity.check_page(page)
            return page
        case GetNotes():
            query = "SELECT content FROM notes WHERE topic = ? ORDER BY rowid"
            return [content for (content,) in db.execute(query, (request.topic,))]
        case _:
            raise TypeError(f"{type(request).__name__} is not a read")


def _describe(error: Exception) -> str:
    is_expected = isinstance(error, sqlite3.Error | OSError | database.NewerFormat)
    return str(error) if is_expected else repr(error)


def _give_up(link: socket.socket, directory: Path, error: Exception) -> NoReturn:
    """Report why the process exits. The node starts another, which replaces a damaged file."""
    reason = _describe(error)
    with suppress(OSError):
        if database.is_damage(error):
            database.set_aside(directory)
            reason = f"its file was damaged ({reason}) and is now damaged.sqlite"
        link.sendall(framed(Answer(0, HistoryStatus(), Raw(encode(None)), reason)))
    os._exit(1)


def main() -> None:
    descriptor, parent, kept_ms, bytes_max, path = sys.argv[1:]
    die_with(int(parent))
    link, directory = socket.socket(fileno=int(descriptor)), Path(path)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)  # A stopping node still writes its last records.
    os.nice(_NICENESS)
    use_one_arena()
    gc.freeze()
    gc.set_threshold(100_000)
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        # The process of a node that was killed may still be finishing a transaction.
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX)
        store = Store(directory, int(kept_ms), int(bytes_max))
    except Exception as error:
        _give_up(link, directory, error)
    with suppress(ConnectionError):
        HistoryServer(link, directory, store).serve()
    with suppress(sqlite3.Error):
        store.db.close()
    os._exit(0)  # Searches that are still running have no caller any more.


if __name__ == "__main__":
    main()
