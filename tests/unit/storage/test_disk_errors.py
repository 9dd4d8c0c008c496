"""How storage handles failed and partial system calls."""

import errno
import os
import threading
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.protocol.errors import CorruptRecord, SyncFailed
from raftq.selftest.memory_files import MemoryFile, MemoryFiles
from raftq.storage.data_dir import locked_directory
from raftq.storage.files import NoSpace, RealFiles
from raftq.storage.journal import Journal
from raftq.storage.recovery import read_entries, read_log
from raftq.storage.snapshots import SnapshotStore

DIRECTORY = Path("/data")


def failing(code=errno.EIO):
    return Mock(side_effect=OSError(code, os.strerror(code)))


def sync(journal):
    while (job := journal.begin_sync()) is not None:
        job.run()
        journal.finish_sync(job)


@pytest.mark.parametrize(
    ("code", "written"), [(errno.ENOSPC, 5), (errno.EDQUOT, 5), (errno.EIO, None)]
)
def test_short_writes_continue_and_only_a_full_disk_reports_their_size(
    tmp_path, monkeypatch, code, written
):
    write = Mock(side_effect=[2, 3, OSError(code, "failed")])
    with (
        closing(RealFiles().open_append(tmp_path / "file")) as file,
        monkeypatch.context() as patch,
    ):
        patch.setattr(os, "write", write)
        with pytest.raises(OSError, match=f"Errno {code}") as raised:
            file.write(b"abcdef")
    assert [bytes(call.args[1]) for call in write.mock_calls] == [b"abcdef", b"cdef", b"f"]
    assert getattr(raised.value, "written_bytes", None) == written


def test_short_reads_continue(tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(b"abcdefghij")
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda file, size, at: pread(file, min(size, 2), at))
    with closing(RealFiles().open_read(tmp_path / "file")) as file:
        assert (file.read_at(1, 5), file.read_at(7, 9)) == (b"bcdef", b"hij")


def test_unlinked_file_is_closed_even_if_no_thread_can_start(tmp_path, monkeypatch):
    (path := tmp_path / "file").touch()
    file = RealFiles().open_read(path)
    path.unlink()
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
    monkeypatch.setattr(os, "close", close := Mock(wraps=os.close))
    file.close()
    close.assert_any_call(file.descriptor)


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_lock_tolerates_only_a_full_disk_and_is_released_after_an_error(
    tmp_path, monkeypatch, code
):
    monkeypatch.setattr(os, "pwrite", failing(code))
    for _ in range(2):
        outcome = pytest.raises(OSError, match="Errno 5") if code == errno.EIO else nullcontext()
        with outcome, locked_directory(tmp_path):
            pass


def test_failed_write_to_the_journal_is_never_retried(monkeypatch):
    journal = Journal.open(MemoryFiles(), DIRECTORY)
    journal.append(1, 1, b"entry")
    monkeypatch.setattr(MemoryFile, "write", write := failing())
    for _ in range(2):
        with pytest.raises(SyncFailed):
            journal.begin_sync()
    write.assert_called_once()
    with pytest.raises(SyncFailed):
        Journal.open(MemoryFiles(), DIRECTORY)


def test_offline_reader_yields_every_entry_or_reports_an_unreadable_segment():
    files, entries = MemoryFiles(), [(b"one", 7, 1), (b"two", 8, 2)]
    journal = Journal.open(files, DIRECTORY)
    assert not list(read_entries(files, DIRECTORY, read_log(files, DIRECTORY)))
    for command, index, term in entries:
        journal.append(index, term, command)
    sync(journal)
    log = read_log(files, DIRECTORY)
    assert list(read_entries(files, DIRECTORY, log)) == entries
    files.open_read = failing()
    with pytest.raises(CorruptRecord, match="entry 7"):
        next(read_entries(files, DIRECTORY, log))


def test_snapshot_that_cannot_be_received_is_fatal_unless_the_disk_is_full():
    files = MemoryFiles()
    received = SnapshotStore(files, DIRECTORY).received
    files.open_append = Mock(side_effect=NoSpace)
    received.begin()
    assert not received.is_arriving
    files.open_append = failing()
    with pytest.raises(SyncFailed):
        received.begin()
