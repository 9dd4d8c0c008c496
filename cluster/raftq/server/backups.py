"""Online backups, which a child process writes from the state at one log index.

The child is always killed and reaped, however the backup ends. If its copy of the state would not
fit into memory, the node writes a temporary file instead. `http.backup` streams the result.
"""

import asyncio
import fcntl
import logging
import os
import shutil
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final

from tornado.iostream import PipeIOStream, StreamClosedError

from raftq.consensus.background.forked_child import ForkedChild
from raftq.consensus.contract import Replica, ReplicaView
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, DiskFull, NotReady, RateLimited
from raftq.protocol.fields import Consistency
from raftq.server.service import Service
from raftq.storage.backups import BackupMeta, encode_backup
from raftq.storage.files import RealFiles, check_journal_reserve

_log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.01


class BackupFailed(Exception):
    """The backup is incomplete, because its process exited early or it timed out."""


def backup_meta(
    machine: Machine, view: ReplicaView, *, taken_at_ms: int, raftq_version: str
) -> BackupMeta:
    """Return the metadata of a backup of the current state. `view` must be of the same moment."""
    assert machine.cluster_id is not None, "a cluster without an identity has nothing to back up"
    return BackupMeta(
        index=view.applied_index,
        term=view.term,
        state_hash=machine.state_hash,
        cluster_id=machine.cluster_id,
        node=view.node,
        taken_at_ms=taken_at_ms,
        raftq_version=raftq_version,
    )


class BackupChild(ForkedChild):
    """A forked child that writes one backup into a pipe, while the node keeps serving.

    The child sees the state as of the fork. With a pipe, a backup needs no space on a disk that may
    be nearly full, and a slow client slows down only the child.
    """

    def __init__(self, machine: Machine, meta: BackupMeta) -> None:
        super().__init__()
        self.output, writer = os.pipe()
        """The descriptor from which the backup is read. The caller closes it."""
        if sys.platform == "linux":
            with suppress(OSError):  # A larger pipe only saves context switches.
                fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, limits.BACKUP_PIPE_BYTES)

        def job() -> None:
            with os.fdopen(writer, "wb", closefd=False) as pipe:
                for piece in encode_backup(meta, dump_chunks(machine), machine.format_version):
                    pipe.write(piece)
                    pipe.flush()

        try:
            self.start(job, [writer, *machine.payloads.descriptors()])
        except BaseException:
            os.close(self.output)
            raise
        finally:
            os.close(writer)


class SpooledBackup:
    """Blocks the node while it writes a backup into a file, from which a thread then feeds a pipe.

    Raises:
        DiskFull: The file does not fit into `directory`.
    """

    def __init__(self, machine: Machine, meta: BackupMeta, directory: Path) -> None:
        _log.warning("backup_blocks", extra={"reason": "a copy of the state would not fit"})
        with ExitStack() as on_failure:
            try:
                spool = on_failure.enter_context(tempfile.TemporaryFile(dir=directory))
                for piece in encode_backup(meta, dump_chunks(machine), machine.format_version):
                    check_journal_reserve(RealFiles(), directory / "backup", len(piece))
                    spool.write(piece)
                spool.seek(0)
                self.output, writer = os.pipe()
            except OSError as error:
                raise DiskFull(
                    f"this node is too short of memory to stream a backup, and cannot write it to "
                    f"its disk first ({error.strerror}): free some space, or add memory",
                    retry_after_ms=limits.RETRY_AFTER_MS,
                ) from None
            on_failure.pop_all()
        self._has_succeeded = False
        self._thread = threading.Thread(target=self._feed, args=(spool, writer), daemon=True)
        self._thread.start()

    def _feed(self, spool: IO[bytes], writer: int) -> None:
        with suppress(OSError), spool, os.fdopen(writer, "wb") as pipe:
            shutil.copyfileobj(spool, pipe)
            pipe.flush()
            self._has_succeeded = True

    def poll(self) -> bool | None:
        return None if self._thread.is_alive() else self._has_succeeded

    def kill(self) -> None:
        """Do nothing, because the thread ends when the caller closes `output`."""


class Backups:
    """Runs one backup at a time, because each may double the node's memory use."""

    def __init__(
        self, replica: Replica, service: Service, version: str, *, wall_ms: Callable[[], int]
    ) -> None:
        self.replica = replica
        self.service = service
        self.wall_ms = wall_ms
        self.version = version
        self.spool_directory: Callable[[], Path | None] = lambda: None
        """Returns where to write a backup first if a child's copy would not fit, and otherwise
        None."""
        self._running: Backup | None = None

    async def begin(self, consistency: Consistency, deadline: float) -> Backup:
        """Start a backup of this node's state machine. The caller must call `end` on the result.

        Args:
            consistency: A linearizable backup contains every write acknowledged before this call. A
                stale one contacts no other node and works without a quorum.
            deadline: The event-loop time until which this node may wait for those writes.

        Raises:
            RateLimited: Another backup is running.
            DiskFull: Neither the memory nor the disk can hold a copy of the state.
            NoLeader, NotReady: This node did not catch up in time.
        """
        loop = asyncio.get_running_loop()
        if consistency is Consistency.LINEARIZABLE:
            await self.service.catch_up(deadline)
        await self.replica.between_entries()
        if self._running is not None:
            raise RateLimited(
                "this node is already taking a backup; use another node, or try again later",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )
        machine, view = self.replica.machine, self.replica.view()
        if machine.cluster_id is None:
            raise NotReady("this node belongs to no cluster yet: there is nothing to back up")
        meta = backup_meta(machine, view, taken_at_ms=self.wall_ms(), raftq_version=self.version)
        directory = self.spool_directory()
        child = (
            BackupChild(machine, meta)
            if directory is None
            else SpooledBackup(machine, meta, directory)
        )
        ends_at = loop.time() + limits.BACKUP_TIMEOUT_MS / 1_000
        self._running = Backup(meta, child, ends_at, self._on_end)
        _log.info("backup_started", extra={"index": meta.index, "state_hash": meta.state_hash})
        return self._running

    def _on_end(self) -> None:
        self._running = None

    async def stop(self) -> None:
        if self._running is not None:
            await self._running.end()


class Backup:
    def __init__(
        self,
        meta: BackupMeta,
        child: BackupChild | SpooledBackup,
        ends_at: float,
        on_end: Callable[[], None],
    ) -> None:
        self.meta: Final = meta
        self._child = child
        self._ends_at = ends_at
        self._on_end = on_end
        self._pipe = PipeIOStream(child.output, max_buffer_size=2 * limits.BACKUP_PIECE_BYTES)
        self._reaping: asyncio.Task[bool] | None = None

    async def read(self) -> bytes:
        """Return the next chunk, or `b""` at the end. Raise `BackupFailed` if it is incomplete."""
        if asyncio.get_running_loop().time() >= self._ends_at:
            raise BackupFailed(f"the backup took longer than {limits.BACKUP_TIMEOUT_MS} ms")
        try:
            return await self._pipe.read_bytes(limits.BACKUP_PIECE_BYTES, partial=True)
        except StreamClosedError:
            if await self._reaped():
                return b""
        raise BackupFailed("the backup process exited early; see the node's stderr")

    def cancel(self) -> None:
        self._child.kill()
        self._pipe.close()

    async def end(self) -> None:
        """Abort the backup if it is still running, and wait for the child to exit."""
        self.cancel()
        await self._reaped()

    async def _reaped(self) -> bool:
        """Wait for the child to exit, and return whether it wrote the whole backup."""
        if self._reaping is None:
            self._reaping = asyncio.ensure_future(self._reap())
        return await asyncio.shield(self._reaping)

    async def _reap(self) -> bool:
        # The child of a large node takes a while to free its memory, so do not block on it.
        try:
            while (succeeded := self._child.poll()) is None:
                await asyncio.sleep(_POLL_SECONDS)
        except CorruptRecord as error:
            # The corrupt payload has not been requested yet. The node stops when it is.
            _log.critical("backup_met_damage", exc_info=error)
            succeeded = False
        self._on_end()
        return succeeded
