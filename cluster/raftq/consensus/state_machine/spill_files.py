"""Holds large parts of the state in files while memory is short; see `core.tasks.spill`.

The files only extend this process's memory. They are never synced, and the next process deletes
them, because the log and the snapshot have the same bytes.
"""

import asyncio
import os
import shutil
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from google_crc32c import value as crc32c

from raftq.consensus.background.forked_child import ForkedChild
from raftq.core.tasks.spill import Blob
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord

_SWEEP_SECONDS: Final = 1.0
_REMOVALS_PER_ITERATION: Final = 100
_RESERVED_INODES: Final = 10_000
"""Small files can use up a disk's inodes long before its space, and the journal needs some too."""


class StateTooLarge(Exception):
    """Memory became short during a load that had kept much in memory which it could spill."""


@dataclass(eq=False, repr=False, slots=True)
class _SpilledFile:
    owner: SpillFiles
    number: int
    size_bytes: int
    crc: int

    def __len__(self) -> int:
        return self.size_bytes

    def __bytes__(self) -> bytes:
        return self.owner.read(self)

    def __del__(self) -> None:
        self.owner.unused.append(self.number)


class SpillFiles:
    """Keeps one file for each blob, so that the file system reclaims its space.

    Args:
        directory: It is created for the first file.
        spare_disk_bytes: Returns how much more may be written.
        on_damage: Stops the node.
    """

    def __init__(
        self,
        *,
        directory: Path,
        memory_is_short: Callable[[], bool],
        spare_disk_bytes: Callable[[], int],
        on_damage: Callable[[CorruptRecord], None],
    ) -> None:
        self.directory = directory
        self.memory_is_short = memory_is_short
        self.spare_disk_bytes = spare_disk_bytes
        self.on_damage = on_damage

        self.unused: deque[int] = deque()
        """The numbers of the files to which the state no longer refers."""
        self._last_number = 0
        self._last_inherited: dict[int, int] = {}
        """By forked child, the newest file that it may read."""
        self._unspilled_bytes = 0
        self._is_forced = False
        self._pid = os.getpid()

    def remove_all(self) -> None:
        """Remove the files of an earlier process. Call this before the first `store`."""
        shutil.rmtree(self.directory, ignore_errors=True)

    def store(self, data: bytes) -> Blob:
        """Write bytes to a file if memory is short. If the disk is full too, return them."""
        # Even measuring can fail. An error would reject the command on this replica alone.
        with suppress(OSError):
            is_needed = self._is_forced or self.memory_is_short()
            if is_needed and len(data) <= self.spare_disk_bytes():
                return self._write(data)
        self._unspilled_bytes += len(data)
        return data

    def _write(self, data: bytes) -> Blob:
        disk = os.statvfs(self.directory.parent)
        if disk.f_files and disk.f_favail <= _RESERVED_INODES:  # Btrfs has no such limit.
            return data
        if not os.path.isdir(self.directory):
            self.directory.mkdir(mode=0o700)
        self._last_number += 1
        # This exists first, so that a partly written file is removed too.
        spilled = _SpilledFile(self, self._last_number, len(data), crc32c(data))
        with open(self._path(spilled.number), "wb") as file:
            file.write(data)
        return spilled

    def read(self, spilled: _SpilledFile) -> bytes:
        path, problem = self._path(spilled.number), "its checksum is wrong"
        try:
            with open(path, "rb") as file:
                data = file.read(spilled.size_bytes)
            if crc32c(data) == spilled.crc:
                return data
        except OSError as error:
            problem = error.strerror or str(error)
        damage = CorruptRecord(
            f"cannot read the temporary file {path} ({problem}): fix the cause and start this "
            "node again, which recreates the file",
            path=path,
        )
        if os.getpid() != self._pid:
            raise damage  # A forked child reports it through its exit status.
        self.on_damage(damage)
        # The state machine turns any other error into a rejection, and would then diverge.
        raise MemoryError(damage.message)

    def watch_load(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield a snapshot's chunks, and raise `StateTooLarge` if it needs a `forced` load."""
        self._unspilled_bytes = 0
        for chunk in chunks:
            if self._unspilled_bytes > limits.WORKING_ROOM_BYTES and self.memory_is_short():
                raise StateTooLarge
            yield chunk

    @contextmanager
    def forced(self) -> Generator[None]:
        """Spill during a block, even if memory is not short yet."""
        self._is_forced = True
        try:
            yield
        finally:
            self._is_forced = False

    async def run(self) -> None:
        """Remove unused files until cancelled."""
        while True:
            await asyncio.sleep(_SWEEP_SECONDS)
            await self.remove_unused()

    async def remove_unused(self) -> None:
        """Remove the files that neither this process nor a forked child can read any more."""
        known = self._last_inherited
        self._last_inherited = {
            pid: known.get(pid, self._last_number) for pid in ForkedChild.running
        }
        last_inherited = max(self._last_inherited.values(), default=0)
        # A child that starts during this loop does not refer to the files that are unused now.
        for count in range(1, len(self.unused) + 1):
            if (number := self.unused.popleft()) <= last_inherited:
                self.unused.append(number)
            else:
                with suppress(OSError):  # Its creation may have failed.
                    os.unlink(self._path(number))
            if count % _REMOVALS_PER_ITERATION == 0:
                await asyncio.sleep(0)

    def _path(self, number: int) -> str:
        return f"{self.directory}/{number}"
