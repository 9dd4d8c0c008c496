"""The simulated disk of one host.

`raftq.selftest.memory_files` defines what survives a crash. This module adds:

- Each sync has a random **latency**, which a slow disk multiplies. A sync on the event loop blocks
  the process, and a background sync (the journal's) does not.
- A **hung disk** completes no sync until it recovers, and fails none.
- A **bad disk** fails the next sync, or all of them, with EIO. The process exits. Its successor may
  run on the same kernel, where the lost pages are still readable.
- A **full disk** raises `NoSpace`. Before that, the node sees that its reserve is used up.
- **Files can vanish** while the node is down.
- A process can be killed, or lose power, **between any two steps** of a file operation. Each
  written byte is a step. A dead process changes nothing.
- **Bit rot** flips a synced bit, whether or not the node is running.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final, Protocol, TypeVar

from raftq.selftest.memory_files import Kept, MemoryFiles, PowerCut
from raftq.selftest.simulation.environment.event_loop import ProcessKilled, SimProcess, World
from raftq.selftest.simulation.environment.goals import Goal
from raftq.storage.files import ReadableFile, WritableFile

T = TypeVar("T")
PAGE_BYTES: Final = 512


class SimDisk:
    """One host's disk. `sync_seconds` is the mean latency of a sync."""

    @staticmethod
    def lies_about(_path: Path) -> bool:
        """Return whether a sync of this path does nothing. Mutations replace this method."""
        return False

    def __init__(self, world: World, machine: str, sync_seconds: float = 0.001) -> None:
        self.world = world
        self.random = world.rng(f"disk {machine}")
        self.sync_seconds = sync_seconds
        self.slowness = 1.0
        self.hangs_until = 0.0
        self.syncs_to_fail = 0
        self.fails: Callable[[Path], bool] = lambda _: True
        """Selects the paths to which `syncs_to_fail` applies."""
        self.on_failed_sync: Callable[[DiskUser], None] = lambda _: None
        self.is_full = False
        self.on_power_cut: Callable[[], None] = lambda: None
        self.has_rotted = False
        """Whether a bit was flipped or a file was removed. Only then may the node report damage."""
        self._mount(MemoryFiles(PAGE_BYTES))

    def rot(self, path: Path, bit: int) -> None:
        self.has_rotted = True
        self.files.flip_bit(path, bit)
        self.world.reach(Goal.FAULT, Goal.DAMAGED_FILE)

    def lose(self, paths: Iterable[Path]) -> None:
        self.has_rotted = True
        for path in paths:
            self.files.lose(path)
            self.world.reach(Goal.FAULT, Goal.DAMAGED_FILE)

    def _mount(self, files: MemoryFiles) -> None:
        self.files = files
        self.files.before_sync = self._before_sync
        self.files.is_lying = self.lies_about

    def _before_sync(self, path: Path) -> None:
        if self.syncs_to_fail and self.fails(path):
            self.syncs_to_fail -= 1
            self.world.reach(Goal.FAILED_SYNC)
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def hang(self, seconds: float) -> None:
        self.hangs_until = self.world.now + seconds
        self.world.reach(Goal.FAULT)

    def sync_latency(self, spent: float = 0.0) -> float:
        """Return the next sync's latency. `spent` is how long the process has blocked so far in
        this event-loop iteration."""
        latency = self.slowness * self.sync_seconds * (0.3 + self.random.expovariate(1.4))
        return max(self.hangs_until - self.world.now - spent, 0.0) + latency

    def cut_in(self, steps: int) -> None:
        """Cut the power after `steps` more steps, by calling `on_power_cut`."""
        self.files.steps_max = self.files.steps + steps

    def uncut(self) -> None:
        """Cancel a pending power cut."""
        self.files.steps_max = None

    def lose_power(self, keep: Kept) -> None:
        self._mount(self.files.crash(keep))

    def wipe(self) -> None:
        self.has_rotted = False
        self._mount(MemoryFiles(PAGE_BYTES))


class DiskUser(Protocol):
    is_alive: bool
    spent: float


class ProcessFiles:
    """One process's view of a disk. It implements `Files`."""

    def __init__(self, disk: SimDisk, process: DiskUser) -> None:
        self._disk = disk
        self._process = process
        self._is_background = False

    def in_background(self, job: Callable[[], None]) -> None:
        """Run a job as if on another thread, so that its syncs do not block the process."""
        self._is_background = True
        try:
            job()
        finally:
            self._is_background = False

    def do(self, step: Callable[[], T], *, syncs: bool = False) -> T:
        """Perform one file operation, or raise `ProcessKilled`."""
        if not self._process.is_alive:
            raise ProcessKilled
        if syncs and not self._is_background:
            self._process.spent += self._disk.sync_latency(self._process.spent)
        try:
            return step()
        except PowerCut:
            self._disk.on_power_cut()
            raise ProcessKilled from None
        except OSError:
            if syncs:
                self._disk.world.reach(Goal.FAULT)
                self._disk.on_failed_sync(self._process)
            raise

    def open_append(self, path: Path) -> WritableFile:
        return _File(self, self.do(lambda: self._disk.files.open_append(path)))

    def open_read(self, path: Path) -> ReadableFile:
        return self._disk.files.open_read(path)

    def overwrite(self, path: Path, content: bytes) -> None:
        self.do(lambda: self._disk.files.overwrite(path, content), syncs=True)

    def names(self, directory: Path) -> list[str]:
        return self._disk.files.names(directory)

    def rename(self, old: Path, new: Path) -> None:
        self.do(lambda: self._disk.files.rename(old, new))

    def remove(self, path: Path) -> None:
        self.do(lambda: self._disk.files.remove(path))

    def sync_directory(self, directory: Path) -> None:
        self.do(lambda: self._disk.files.sync_directory(directory), syncs=True)

    def free_bytes(self, directory: Path) -> int:
        return self._disk.files.free_bytes(directory)


class _File:
    def __init__(self, files: ProcessFiles, file: WritableFile) -> None:
        self._files = files
        self._file = file

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._files.do(lambda: self._file.write(data))

    def pad(self, size: int) -> None:
        self._files.do(lambda: self._file.pad(size))

    def sync(self) -> None:
        self._files.do(self._file.sync, syncs=True)

    def close(self) -> None:
        self._file.close()


class SimOffload:
    """A `BackgroundRunner` for the journal's syncs in a simulated process."""

    def __init__(self, disk: SimDisk, process: SimProcess, files: ProcessFiles) -> None:
        self._disk = disk
        self._process = process
        self._files = files

    def __call__(self, job: Callable[[], None], block_seconds: float = 0.0) -> asyncio.Future[None]:
        """Start a job, block for it up to the given time, and return a future for its result."""
        future: asyncio.Future[None] = self._process.create_future()
        latency = self._disk.sync_latency()
        if block_seconds > 0:
            self._process.spent += min(latency, block_seconds)
        if latency <= block_seconds:
            self._run(job, future, lambda resolve: resolve())
            if not self._process.is_alive:
                raise ProcessKilled
        else:
            later = latency - block_seconds
            self._disk.world.after(later, lambda: self._run(job, future, self._process.call_soon))
        return future

    def _run(
        self,
        job: Callable[[], None],
        future: asyncio.Future[None],
        dispatch: Callable[[Callable[[], None]], object],
    ) -> None:
        if not self._process.is_alive:
            return
        try:
            self._files.in_background(job)
        except ProcessKilled:
            return
        except Exception as error:
            dispatch(partial(future.set_exception, error))
        else:
            dispatch(partial(future.set_result, None))
