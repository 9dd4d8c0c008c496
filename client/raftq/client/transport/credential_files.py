"""Rereads a client's files on a background thread, and keeps the last usable content of a CA file.

Any file operation can block indefinitely, for example on an NFS mount whose server is down. This
module is imported only by clients that have such files.
"""

import _thread
import asyncio
import logging
import math
import os
import ssl
import stat
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias, cast

from raftq.client.transport.clock import monotonic
from raftq.common.tls import client_context

_log = logging.getLogger(__name__)
READ_SECONDS_MAX = 1.0
"""How long a new connection waits for the files before it uses their previous content."""
_POLL_SECONDS_MIN: Final = 0.001
_POLL_SECONDS_MAX: Final = 0.02
_CA_FILES_MAX: Final = 64
_PEM_HEADER: Final = b"-----BEGIN CERTIFICATE-----"

_Version: TypeAlias = bytes | tuple[int, int]
"""The content of a regular file, or the device and inode of a pipe."""


class BackgroundReader:
    """Runs a function that reads files, on at most one thread at a time. Thread-safe.

    Callers poll instead of being notified. That works on any event loop, under gevent and after a
    fork, and a thread that hangs holds no lock and no reference to a loop.
    """

    def __init__(self) -> None:
        self._running: dict[int, list[float]] = {}
        """When the read in progress began, by process id, because threads do not survive a fork."""
        self._started = 0
        self._finished = 0
        self._finished_at = -math.inf
        self._reported = 0
        """The number of the latest read that was logged as slow."""

    async def wait(self, read: Callable[[], None]) -> None:
        """Wait until a call of `read` that began after this call has finished, or is too slow."""
        for seconds in self._pauses(read):
            await asyncio.sleep(seconds)

    def wait_blocking(self, read: Callable[[], None]) -> None:
        for seconds in self._pauses(read):
            time.sleep(seconds)

    def start_if_older(self, read: Callable[[], None], seconds: float) -> None:
        if monotonic() - self._finished_at >= seconds:
            self._start(read)

    def _pauses(self, read: Callable[[], None]) -> Iterator[float]:
        # A read that is already in progress may have missed the latest change.
        wanted, pause = self._started + 1, _POLL_SECONDS_MIN
        while self._finished < wanted:
            if monotonic() - self._start(read) >= READ_SECONDS_MAX and self._finished < wanted:
                if self._reported != self._started:
                    self._reported = self._started
                    _log.warning(
                        "the token, URL or CA file could not be read within %g s, so new "
                        "connections use its previous content; check its file system",
                        READ_SECONDS_MAX,
                    )
                return
            yield pause
            pause = min(2 * pause, _POLL_SECONDS_MAX)

    def _start(self, read: Callable[[], None]) -> float:
        """Start a read unless one is in progress, and return when the current one began."""
        process, claim = os.getpid(), [monotonic()]
        try:
            current = self._running.setdefault(process, claim)
            if current is claim:
                self._started += 1
                _thread_starter()(self._run, (read, process, self._started))
        except BaseException as error:
            if self._running.get(process) is claim:
                self._running.pop(process, None)
            if not isinstance(error, RuntimeError):
                raise
            return -math.inf  # The system has no more threads, or the interpreter is exiting.
        return current[0]

    def _run(self, read: Callable[[], None], process: int, number: int) -> None:
        try:
            read()
        finally:
            self._finished, self._finished_at = number, monotonic()
            self._running.pop(process, None)


def _thread_starter() -> Callable[..., object]:
    """Return the function that starts an OS thread, which the interpreter does not wait for.

    A monkey patch would start a greenlet instead, whose read would block the whole program.
    """
    if (gevent := sys.modules.get("gevent.monkey")) and gevent.is_module_patched("threading"):
        return cast("Callable[..., object]", gevent.get_original("_thread", "start_new_thread"))
    if (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        return cast("Callable[..., object]", eventlet.original("_thread").start_new_thread)
    return _thread.start_new_thread


class _LoadedCa(NamedTuple):
    version: _Version | None
    """What was last loaded, or None if the file must be loaded again."""
    context: ssl.SSLContext
    problem: str = ""
    """Why the file is unusable now, so that `context` is from an earlier version."""


class CaFile:
    """A CA file and its SSL context, which all clients of a process share.

    They must share it, because an App creates a client for each event loop and `backup take
    --every` one for each backup, possibly while the file is being replaced.

    Raises:
        OSError: The file cannot be read, or contains no certificate.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._loaded = _LoadedCa(_version_of(path), client_context(path))
        self._logged_problem = ""

    @classmethod
    def at(cls, path: Path) -> CaFile:
        """Return the shared object of an absolute path, with the file's current content."""
        if (file := _ca_files.get(path)) is not None:
            file.reload(may_read_pipe=True)
            file.log_problem()
            return file
        for oldest in list(_ca_files)[: 1 - _CA_FILES_MAX]:
            _ca_files.pop(oldest, None)
        return _ca_files.setdefault(path, cls(path))

    @property
    def context(self) -> ssl.SSLContext:
        return self._loaded.context

    def reload(self, *, may_read_pipe: bool = False) -> ssl.SSLContext:
        """Return the context of the file's current content, or the last one if that is unusable.

        It compares the content, because timestamps miss quick changes and swapped symlinks. A new
        context replaces the old one, because OpenSSL cannot remove a CA from a context.
        """
        loaded = self._loaded
        was_pipe = isinstance(loaded.version, tuple)
        if was_pipe and not may_read_pipe:
            return loaded.context
        try:
            version = _version_of(self.path)
        except OSError as error:
            if not was_pipe:  # The descriptor of a pipe may be closed once it was read.
                self._loaded = _LoadedCa(None, loaded.context, error.strerror or str(error))
            return loaded.context
        if version != loaded.version and (may_read_pipe or isinstance(version, bytes)):
            loaded = self._loaded = self._load(version, loaded.context)
        return loaded.context

    def _load(self, version: _Version, previous: ssl.SSLContext) -> _LoadedCa:
        invalid = _LoadedCa(version, previous, "it is empty, incomplete or not in PEM format")
        if isinstance(version, bytes) and _ends_within_header(version):
            return invalid
        try:
            # `cadata` would reject what `cafile` accepts, such as comments that are not ASCII.
            loaded = _LoadedCa(version, client_context(self.path))
        except ssl.SSLError:
            loaded = invalid
        except OSError as error:
            return _LoadedCa(None, previous, error.strerror or str(error))
        try:
            is_stable = _version_of(self.path) == version
        except OSError:
            is_stable = False
        return loaded if is_stable else loaded._replace(version=None)

    def log_problem(self) -> None:
        """Log once that the file is unusable. `reload` does not log, as it runs on a raw thread."""
        problem = self._loaded.problem
        if problem and problem != self._logged_problem:
            text = "the CA file %s cannot be used (%s), so its previous CAs are still trusted"
            _log.warning(text, self.path, problem)
        self._logged_problem = problem


_ca_files: Final[dict[Path, CaFile]] = {}


def _version_of(path: Path) -> _Version:
    status = path.stat()
    return path.read_bytes() if stat.S_ISREG(status.st_mode) else (status.st_dev, status.st_ino)


def _ends_within_header(content: bytes) -> bool:
    """Return whether a file ends in a partial BEGIN line, which OpenSSL takes for a comment."""
    last_line = content.rpartition(b"\n")[2]
    return bool(last_line) and _PEM_HEADER.startswith(last_line)
