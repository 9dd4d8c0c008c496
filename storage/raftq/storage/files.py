"""The file operations on which all of storage is built.

A file's contents are durable only after `sync`, and its name only after `sync_directory`.
`raftq.selftest.memory_files` is a second implementation, which loses exactly what was not synced.
"""

import errno
import fcntl
import os
import shutil
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread, stack_size
from typing import BinaryIO, Final, Protocol

from raftq.protocol import limits
from raftq.protocol.limits import MIB

_FILE_MODE: Final = 0o600
_READ_BYTES: Final = 64 * MIB
"""The size of one read. Most files fit, so they need no concatenation."""
_READ_AHEAD_BYTES: Final = 32 * MIB
"""About 100 ms of a fast snapshot transfer."""
SYNC_INTERVAL_BYTES: Final = 8 * MIB
"""Large files are synced at this interval, because the journal's fsync waits for all pending
writes: 140 to 170 ms after a 250 MB snapshot that is synced only at its end, and 25 to 30 ms with
this interval."""
_NO_SPACE_ERRORS: Final = frozenset({errno.ENOSPC, errno.EDQUOT})


class NoSpace(OSError):
    """The disk is full. Unlike after a failed sync, nothing is lost, so a retry is safe."""

    def __init__(self, written_bytes: int = 0, code: int | None = errno.ENOSPC) -> None:
        super().__init__(code, os.strerror(code or errno.ENOSPC))
        self.written_bytes = written_bytes
        """How many bytes of an append are in the file."""


class WritableFile(Protocol):
    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append all bytes, or raise NoSpace after those that fit.

        After any other OSError, any prefix of them may be in the file.
        """
        ...

    def pad(self, size: int) -> None:
        """Write zeros after the last written byte, which later writes replace. Size 0 removes them.

        Syncing a write that replaces zeros is faster, because the file's size does not change.
        """
        ...

    def sync(self) -> None:
        """Block until every byte written so far is durable (fdatasync)."""
        ...

    def close(self) -> None:
        """Close the file without syncing it."""
        ...


class ReadableFile(Protocol):
    """A file open for random reads. It stays readable after it is unlinked."""

    @property
    def descriptor(self) -> int:
        """The file descriptor for a child to inherit, or -1 if there is none."""
        ...

    def read_at(self, offset: int, size: int) -> bytes:
        """Return `size` bytes from `offset`, or fewer at the end of the file."""
        ...

    def close(self) -> None: ...


class Files(Protocol):
    """A file system. Its methods raise OSError, and syncing may block for a long time."""

    def open_append(self, path: Path) -> WritableFile:
        """Open a file for appending, creating an empty one if it is missing."""
        ...

    def open_read(self, path: Path) -> ReadableFile: ...

    def overwrite(self, path: Path, content: bytes) -> None:
        """Replace the content of an existing file in place, and block until it is durable.

        This needs no space if the content fits into the file's blocks. It is not atomic: a crash
        can leave any mixture of the old and the new bytes.
        """
        ...

    def names(self, directory: Path) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def rename(self, old: Path, new: Path) -> None:
        """Atomically rename a file, replacing the target. It is durable after `sync_directory`."""
        ...

    def remove(self, path: Path) -> None:
        """Remove a file. The removal is durable after `sync_directory`."""
        ...

    def sync_directory(self, directory: Path) -> None:
        """Block until the names in a directory are durable."""
        ...

    def free_bytes(self, directory: Path) -> int:
        """Return the space available to this process on the directory's disk."""
        ...


def sync_descriptor(descriptor: int, *, names: bool = False) -> None:
    """Sync a file, or a directory if `names` is true.

    On macOS only `F_FULLFSYNC` flushes the disk's own cache; see its fsync(2).
    """
    if sys.platform == "darwin":
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    elif names:
        os.fsync(descriptor)
    else:
        os.fdatasync(descriptor)


class _RealFile:
    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes | bytearray | memoryview) -> None:
        written = 0
        try:
            written = os.write(self._descriptor, data)
            while written < len(data):  # The disk is nearly full, or the data exceeds 2 GiB.
                written += os.write(self._descriptor, memoryview(data)[written:])
        except OSError as error:
            if is_no_space(error):
                raise NoSpace(written, error.errno) from error
            raise

    def pad(self, size: int) -> None:
        end = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        if size:
            os.pwrite(self._descriptor, bytes(size), end)
        else:
            os.ftruncate(self._descriptor, end)

    def sync(self) -> None:
        sync_descriptor(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


class _RealReadableFile:
    __slots__ = ("descriptor",)

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def read_at(self, offset: int, size: int) -> bytes:
        data = os.pread(self.descriptor, size, offset)
        while len(data) < size and (
            more := os.pread(self.descriptor, size - len(data), offset + len(data))
        ):
            data += more  # Linux returns at most 2 GiB per call.
        return data

    def close(self) -> None:
        if os.fstat(self.descriptor).st_nlink or not _close_in_background(self.descriptor):
            os.close(self.descriptor)


def _close_in_background(descriptor: int) -> bool:
    """Close an unlinked file on a new thread; return False if no thread can be started.

    Closing frees the file's blocks at 0.3 ms per MB, so a replaced snapshot of 300 MB would block
    the event loop for 100 ms.
    """
    usual_bytes = stack_size(256 * 1024)  # Each default stack takes 8 MiB of `ulimit -d`.
    try:
        Thread(target=os.close, args=(descriptor,), name="raftq-close", daemon=True).start()
    except RuntimeError:
        return False
    finally:
        stack_size(usual_bytes)
    return True


class RealFiles:
    """The operating system's file system. It is thread-safe."""

    def open_append(self, path: Path) -> WritableFile:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, _FILE_MODE)
        os.lseek(descriptor, 0, os.SEEK_END)  # O_APPEND would write after the zeros of `pad`.
        return _RealFile(descriptor)

    def open_read(self, path: Path) -> ReadableFile:
        return _RealReadableFile(os.open(path, os.O_RDONLY))

    def overwrite(self, path: Path, content: bytes) -> None:
        with closing(_RealFile(os.open(path, os.O_WRONLY))) as file:  # O_TRUNC would free blocks.
            file.write(content)
            file.pad(0)
            file.sync()

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))

    def rename(self, old: Path, new: Path) -> None:
        os.replace(old, new)

    def remove(self, path: Path) -> None:
        os.unlink(path)

    def sync_directory(self, directory: Path) -> None:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_descriptor(descriptor, names=True)
        finally:
            os.close(descriptor)

    def free_bytes(self, directory: Path) -> int:
        return shutil.disk_usage(directory).free


def is_no_space(error: OSError) -> bool:
    """Return whether an error means that the disk is full, or that a quota is used up."""
    return error.errno in _NO_SPACE_ERRORS


def read_file(files: Files, path: Path) -> bytes:
    with closing(files.open_read(path)) as file:
        parts: list[bytes] = []
        offset = 0
        while part := file.read_at(offset, _READ_BYTES):
            parts.append(part)
            offset += len(part)
        return b"".join(parts)


def read_ahead(file: BinaryIO, size: int) -> None:
    """Ask the kernel to cache bytes that a sequential reader reaches later. This is only a hint.

    The kernel's own read-ahead is too short to keep a slow read from blocking the event loop. Call
    this after each read, because Linux limits the size of one request.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            offset = file.tell() + _READ_AHEAD_BYTES
            os.posix_fadvise(file.fileno(), offset, size, os.POSIX_FADV_WILLNEED)


def temporary_path(path: Path) -> Path:
    """Return the path to which a file's next content is written before it is renamed."""
    return path.with_name(path.name + ".new")


def check_journal_reserve(files: Files, path: Path, size: int) -> None:
    """Raise OSError (ENOSPC) if writing `size` bytes would use the journal's reserve.

    Every large write is checked here. A node that cannot write its journal acknowledges no
    entries, which stops the cluster if another node is already down.
    """
    if files.free_bytes(path.parent) - size < limits.JOURNAL_RESERVE_BYTES:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def write_large(files: Files, path: Path, parts: Iterable[bytes]) -> Path:
    """Like `write_temporary`, but leave the journal's reserve of disk space free."""

    def checked_parts() -> Iterator[bytes]:
        for part in parts:
            check_journal_reserve(files, path, len(part))
            yield part

    return write_temporary(files, path, checked_parts())


def write_temporary(files: Files, path: Path, parts: Iterable[bytes]) -> Path:
    """Write and sync a file under its temporary path, and return that path.

    The name is not durable yet. If this raises OSError, the partial file has been removed.
    """
    temporary = temporary_path(path)
    if temporary.name in files.names(path.parent):
        files.remove(temporary)  # It is left from an earlier attempt.
    file = files.open_append(temporary)
    unsynced_bytes = 0
    try:
        for part in parts:
            if unsynced_bytes and unsynced_bytes + len(part) > SYNC_INTERVAL_BYTES:
                file.sync()
                unsynced_bytes = 0
            file.write(part)
            unsynced_bytes += len(part)
        file.sync()
    except OSError:
        with suppress(OSError):
            files.remove(temporary)  # It may occupy all the space that the disk had left.
        raise
    finally:
        file.close()
    return temporary


def replace_file(files: Files, path: Path, content: bytes, *, beside: Path | None = None) -> None:
    """Replace a small file atomically, so that a crash leaves either the old or the new content.

    The temporary file is that of `beside`, which defaults to `path`. If this raises NoSpace, the
    file is unchanged.
    """
    try:
        temporary = write_temporary(files, beside or path, [content])
        files.rename(temporary, path)
    except OSError as error:
        if is_no_space(error):
            raise NoSpace(code=error.errno) from error
        raise
    files.sync_directory(path.parent)


def renew_file(files: Files, path: Path, content: bytes, *, beside: Path | None = None) -> None:
    """Make an existing file durable by rewriting it: fsync skips pages whose earlier sync failed.

    A full disk has no space for a copy, so the file is then written in place. That cannot tear it
    if `content` is its present content, or a prefix of that.
    """
    try:
        replace_file(files, path, content, beside=beside)
    except NoSpace:
        files.overwrite(path, content)
        files.sync_directory(path.parent)
