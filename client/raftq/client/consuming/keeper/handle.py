"""The worker's side of the lease keeper: it fills the table, and starts and stops the process."""

import asyncio
import json
import logging
import mmap
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO, ClassVar, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.keeper import process
from raftq.client.consuming.keeper.process import END, FIRST_SLOT, HEARTBEAT, TABLE_BYTES
from raftq.client.groups import shared_views
from raftq.client.transport.urls import FileToken, FollowedUrl
from raftq.common.debugger_internals import without_debugger
from raftq.common.interpreter import module_command
from raftq.common.nameless_files import nameless_file
from raftq.common.platforms import not_on_windows

_log = logging.getLogger(__name__)
SILENT_SECONDS: Final = 60.0
"""A worker process that is blocked for this long is killed by its supervisor, or by the keeper if
the supervisor has died."""
BLOCKED_SECONDS_MAX: Final = 3_600.0
"""Any other process loses its leases once it has been blocked for this long."""
_RESTART_SECONDS: Final = 5.0
_shared: Final = WeakKeyDictionary[AsyncClient, dict[float, "LeaseKeeper"]]()


def table_file(inherited: int | None = None) -> BinaryIO | None:
    """Open the file for a table, which is new unless it is `inherited`. Return None on failure."""
    descriptor = inherited or nameless_file("raftq-leases")
    return None if descriptor is None else os.fdopen(descriptor, "r+b")


class LeftLeases(NamedTuple):
    """The leases of a process that has died, and the arguments of a client for their cluster."""

    tokens: list[int]
    connection: dict[str, Any]


def left_leases(file: BinaryIO) -> LeftLeases | None:
    """Read the table of a process that has exited. Return None if it held no lease."""
    if os.fstat(file.fileno()).st_size <= TABLE_BYTES:
        return None
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as shared:
        with memoryview(shared) as content, content[:TABLE_BYTES].cast("Q") as table:
            tokens = sorted(process.tokens_in(table))
        if not tokens:
            return None
        return LeftLeases(tokens, process.connection_of(json.loads(shared[TABLE_BYTES:])))


class LeaseKeeper:
    """The leases that a helper process renews while this process is blocked.

    Use it on the client's event loop. The helper starts with the first lease. Without
    `connection`, which holds the arguments of a `Client`, this class does nothing.
    """

    supervisor_pid: ClassVar[int | None] = None
    """The process that supervises this one. Defaults to the parent of a `multiprocessing` child."""
    supervisor_file: ClassVar[int | None] = None
    """The file in which that supervisor expects the table. The first keeper to start takes it."""

    def __init__(
        self, connection: dict[str, object] | None = None, lease_seconds: float = 0
    ) -> None:
        self._connection = connection
        self._followed_url: Callable[[], FollowedUrl | None] = lambda: None
        """Returns how far the client has followed its URL file since it was created."""
        self._lease_seconds = lease_seconds
        self._users = 0
        self._table: memoryview | None = None
        self._slots: dict[int, int] = {}
        """The index in the table of each token."""
        self._free: list[int] = []

    @classmethod
    def of(cls, client: AsyncClient, lease_seconds: float) -> LeaseKeeper:
        """Return the keeper that all users of a client with this lease duration share."""
        made = cls(client._connection_arguments, lease_seconds)
        if client._cluster_route is not None:
            made._followed_url = client._cluster_route.credentials.followed_url
        return _shared.setdefault(client, {}).setdefault(lease_seconds, made)

    @contextmanager
    def running(self) -> Generator[None]:
        """Let the helper run during the block. The last user to leave stops it."""
        self._users += 1
        pid = os.getpid()  # A forked child leaves the block when it collects its parent's tasks.
        try:
            yield
        finally:
            self._users -= 1
            if not self._users and self._table is not None and pid == os.getpid():
                self._stop()

    def hold(self, token: int) -> None:
        if self._table is None and self._connection is not None and self._users:
            self._start()
        if (table := self._table) is None or token in self._slots:
            return
        if self._free:
            slot = self._free.pop()
        elif (slot := table[END]) < len(table):
            table[END] = slot + 2
        else:
            return
        self._slots[token] = slot
        table[slot] = token

    def record_ack(self, token: int) -> None:
        """Let the helper send an ack if this process cannot. Any thread may call this."""
        table, slot = self._table, self._slots.get(token)
        if table is not None and slot is not None:
            # The slot may have been reused meanwhile, so this writes the token and not a flag.
            table[slot + 1] = token

    def release(self, token: int) -> None:
        """Remove a lease whose outcome is recorded, or that was lost."""
        if (slot := self._slots.pop(token, None)) is not None and self._table is not None:
            self._table[slot] = self._table[slot + 1] = 0
            self._free.append(slot)

    def _start(self) -> None:
        token = self._connection and self._connection["token"]
        self._views_fd = shared_views.descriptor()
        self._settings: dict[str, object] = {
            "worker": os.getpid(),
            "supervisor": self.supervisor_pid or _multiprocessing_parent(),
            "orphan_seconds": max(SILENT_SECONDS, 2 * self._lease_seconds),
            "blocked_seconds": max(BLOCKED_SECONDS_MAX, 2 * self._lease_seconds),
            "lease_seconds": self._lease_seconds,
            "connection": self._connection,
            "token_file": (token.path, token.hosts) if isinstance(token, FileToken) else None,
            "file_address_map": token.address_map if isinstance(token, FileToken) else "",
            "followed_url": self._followed_url(),
            "views": self._views_fd,
            "path": [str(each) for each in sys.path],
        }
        self._loop = asyncio.get_running_loop()
        try:
            inherited, LeaseKeeper.supervisor_file = self.supervisor_file, None
            if (file := table_file(inherited)) is None:
                raise OSError("no temporary file can be created")
            self._file = file
            self._write_settings(self._settings)
            table = memoryview(mmap.mmap(self._file.fileno(), TABLE_BYTES)).cast("Q")
            table[END] = FIRST_SLOT
            _lock(self._file.fileno())
            self._spawn()
        except (OSError, TypeError) as error:  # gevent raises TypeError outside its main thread.
            self._connection = None
            _log.warning(
                "cannot start the lease keeper (%s); a task that blocks this process for longer "
                "than its lease will run again",
                error,
            )
        else:
            self._table = table
            self._beat(table, self._loop.time())

    def _write_settings(self, settings: dict[str, object]) -> None:
        """Replace the settings in one write. Spaces cover the rest of longer ones."""
        previous_bytes = self._file.seek(0, os.SEEK_END) - TABLE_BYTES
        self._file.seek(TABLE_BYTES)
        self._file.write(json.dumps(settings).encode().ljust(previous_bytes))
        self._file.flush()
        self._settings = settings

    def _spawn(self) -> None:
        self._spawned_at = self._loop.time()
        is_python = os.path.basename(sys.executable).lower().startswith(("python", "pypy"))
        if getattr(sys, "frozen", False) or not is_python:
            raise OSError("this program is frozen, or embeds Python")
        command = [sys.executable, "-P", process.__file__]
        if not os.path.isfile(process.__file__):  # raftq is imported from a zip file.
            command = module_command(process.__name__, safe_path=True)
        with without_debugger():
            self._helper = subprocess.Popen(
                command,
                stdin=self._file,
                stdout=subprocess.DEVNULL,
                pass_fds=[*filter(None, [self._views_fd])],
            )

    def _beat(self, table: memoryview, previous_at: float) -> None:
        table[HEARTBEAT] += 1
        now = self._loop.time()
        interval = process.heartbeat_seconds(self._lease_seconds)
        self._timer = self._loop.call_later(interval, self._beat, table, now)
        if (followed := self._followed_url()) != self._settings["followed_url"]:
            with suppress(OSError):  # The next heartbeat tries again.
                self._write_settings({**self._settings, "followed_url": followed})
        if now - previous_at > self._lease_seconds:
            _log.warning("process_blocked", extra={"seconds": round(now - previous_at, 1)})
        if now - self._spawned_at > _RESTART_SECONDS and self._helper.poll() is not None:
            _log.warning("lease_keeper_exited", extra={"status": self._helper.returncode})
            try:
                self._spawn()
            except OSError as error:
                _log.warning("lease_keeper_not_started", extra={"error": str(error)})

    def _stop(self) -> None:
        self._table, self._slots, self._free = None, {}, []
        self._timer.cancel()
        self._file.close()
        self._helper.kill()
        self._helper.wait()


def _lock(descriptor: int) -> None:
    if sys.platform == "win32":
        raise OSError(not_on_windows("it"))
    import fcntl

    fcntl.lockf(descriptor, fcntl.LOCK_EX)


def _multiprocessing_parent() -> int | None:
    """Return the pid of the process that started this one, for example Dramatiq's main process."""
    parent = multiprocessing.parent_process()
    return None if parent is None else parent.pid
