"""An in-memory disk that loses exactly what was not synced.

The fault model is:

- A **file** has visible content and durable content, and `sync` makes the visible content durable.
  A crash keeps none, all or a random part of the unsynced bytes. A random part is a prefix in which
  any page may be zeros, because pages reach a disk in any order.
- A **directory change** (create, rename or remove) is durable after `sync_directory`; syncing the
  file is not enough. A crash keeps any subset of the unsynced changes, each atomically.
- A **failed sync** loses its pages, as on Linux. They remain readable until the crash and are zeros
  after it, even if later syncs succeed. Only a copy in another file can become durable. A failed
  directory sync loses its changes, but a later change can make the name durable.
- **Padding** is a run of zeros at the end of a file. Adding or removing it is durable after `sync`.
- A **lying sync** succeeds without making anything durable.
- A **full disk** accepts the part of a write that fits, then raises `NoSpace`.
- **Overwriting** a file that is not empty needs no space. Until its sync succeeds, a crash leaves
  either size, and the old or the new bytes in each page. After a failed sync the old ones stay.
- A **power cut** can occur before any step. Each written byte, sync and directory change is one
  step. A **killed process** loses nothing: reopen its files on the same disk.
- Synced bytes change only through `flip_bit`, and synced files vanish only through `lose`.

All randomness comes from the `random.Random` that the caller passes.
"""

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from random import Random
from typing import Final, TypeAlias

from raftq.storage.files import NoSpace

_ENDLESS: Final = 2**62


class Keep(Enum):
    """How much unsynced data survives a crash."""

    NOTHING = "nothing"
    EVERYTHING = "everything"


class PowerCut(Exception):
    """Raised at a power cut. `MemoryFiles.crash` then returns the disk after the reboot."""


@dataclass(slots=True, eq=False)
class _Inode:
    content: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    padded_to: int = 0
    durable_padded_to: int = 0
    is_overwritten: bool = False
    """Whether bytes have been changed in place, and not synced yet."""


@dataclass(frozen=True, slots=True)
class _NameChange:
    removed: Path | None
    added: Path | None
    inode: _Inode

    def apply(self, names: dict[Path, _Inode]) -> None:
        if self.removed is not None:
            names.pop(self.removed, None)
        if self.added is not None:
            names[self.added] = self.inode


class MemoryReadableFile:
    descriptor = -1

    def __init__(self, inode: _Inode) -> None:
        self._inode = inode

    def read_at(self, offset: int, size: int) -> bytes:
        found = bytes(self._inode.content[offset : offset + size])
        return found.ljust(min(size, self._inode.padded_to - offset), b"\0")

    def close(self) -> None:
        """Do nothing."""


class MemoryFile:
    def __init__(self, disk: MemoryFiles, path: Path, inode: _Inode) -> None:
        self._disk = disk
        self._path = path
        self._inode = inode

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append the bytes, or as many as fit before the power cut or the end of the disk."""
        fitting = len(data)
        if self._disk.capacity_bytes is not None:
            fitting = min(fitting, self._disk.free_bytes(self._path.parent))
        steps = self._disk.take_steps(fitting)
        self._inode.content += data[:steps]
        if steps < fitting:
            raise PowerCut
        if fitting < len(data):
            raise NoSpace(fitting)

    def pad(self, size: int) -> None:
        self._disk.step()
        self._inode.padded_to = size and len(self._inode.content) + size

    def sync(self) -> None:
        self._disk.step()
        durable, content = self._inode.durable, self._inode.content
        try:
            self._disk.before_sync(self._path)
        except OSError:
            durable += bytes(len(content) - len(durable))
            raise
        if not self._disk.is_lying(self._path):
            durable += content[len(durable) :]
            self._inode.durable_padded_to = self._inode.padded_to

    def close(self) -> None:
        """Do nothing: closing makes nothing durable."""


Kept: TypeAlias = Keep | Random
"""What survives a crash. A `Random` selects a random part."""


class MemoryFiles:
    """An in-memory `Files`. Directories exist implicitly.

    `page_bytes` is the unit in which unsynced bytes persist out of order.
    """

    def __init__(self, page_bytes: int = 16) -> None:
        self.page_bytes = page_bytes
        self.steps = 0
        """The number of written bytes, syncs and directory changes so far."""
        self.steps_max: int | None = None
        """The power is cut after this many steps, unless it is None."""
        self.capacity_bytes: int | None = None
        self.before_sync: Callable[[Path], None] = lambda _: None
        """Called with the path of each sync. It may block or raise OSError."""
        self.is_lying: Callable[[Path], bool] = lambda _: False
        """Decides whether a sync silently does nothing."""
        self._names: dict[Path, _Inode] = {}
        self._durable_names: dict[Path, _Inode] = {}
        self._changes: dict[Path, list[_NameChange]] = {}

    def open_append(self, path: Path) -> MemoryFile:
        if path not in self._names:
            self._change(path.parent, _NameChange(None, path, _Inode()))
        return MemoryFile(self, path, self._names[path])

    def open_read(self, path: Path) -> MemoryReadableFile:
        return MemoryReadableFile(self._inode(path))

    def overwrite(self, path: Path, content: bytes) -> None:
        inode = self._inode(path)
        if not inode.content and self.free_bytes(path.parent) < len(content):
            raise NoSpace
        steps = self.take_steps(len(content))
        inode.content[:steps] = content[:steps]
        inode.is_overwritten = True
        self.step()
        del inode.content[len(content) :]
        inode.padded_to = 0
        self.step()
        try:
            self.before_sync(path)
        except OSError:
            inode.is_overwritten = False
            raise
        if not self.is_lying(path):
            inode.durable = bytearray(content)
            inode.durable_padded_to, inode.is_overwritten = 0, False

    def read(self, path: Path) -> bytes:
        return bytes(self._inode(path).content)

    def names(self, directory: Path) -> list[str]:
        return sorted(path.name for path in list(self._names) if path.parent == directory)

    def rename(self, old: Path, new: Path) -> None:
        assert old.parent == new.parent, "only renames within a directory are modelled"
        self._change(old.parent, _NameChange(old, new, self._inode(old)))

    def remove(self, path: Path) -> None:
        self._change(path.parent, _NameChange(path, None, self._inode(path)))

    def sync_directory(self, directory: Path) -> None:
        self.step()
        try:
            self.before_sync(directory)
        except OSError:
            self._changes.pop(directory, None)
            raise
        if not self.is_lying(directory):
            for change in self._changes.pop(directory, []):
                change.apply(self._durable_names)

    def free_bytes(self, directory: Path) -> int:
        if self.capacity_bytes is None:
            return _ENDLESS
        return max(self.capacity_bytes - self.used_bytes(), 0)

    def crash(self, keep: Kept) -> MemoryFiles:
        """Return a new, fault-free disk with the content that survives a crash.

        This disk is unchanged, so one run can be tested with several outcomes.
        """
        names = dict(self._durable_names)
        for changes in self._changes.values():
            for change in changes:
                if keep is Keep.EVERYTHING or (isinstance(keep, Random) and keep.random() < 0.5):
                    change.apply(names)
        after = MemoryFiles(self.page_bytes)
        for path, inode in names.items():
            after.put(path, self._surviving_bytes(inode, keep))
            is_kept = keep is Keep.EVERYTHING
            if isinstance(keep, Random) and inode.padded_to != inode.durable_padded_to:
                is_kept = keep.random() < 0.5
            survivor = after._inode(path)
            survivor.padded_to = inode.padded_to if is_kept else inode.durable_padded_to
            survivor.durable_padded_to = survivor.padded_to
        return after

    def _surviving_bytes(self, inode: _Inode, keep: Kept) -> bytes:
        content, durable = bytes(inode.content), bytes(inode.durable)
        if keep is Keep.NOTHING:
            return durable
        if keep is Keep.EVERYTHING:
            return content if inode.is_overwritten else durable + content[len(durable) :]
        if inode.is_overwritten:
            return self._torn(durable, content, keep)
        start, end = len(durable), keep.randint(len(durable), max(len(durable), len(content)))
        survived = bytearray(durable + content[start:end])
        if keep.random() < 0.5:
            for page in range(start - start % self.page_bytes, end, self.page_bytes):
                first, last = max(page, start), min(page + self.page_bytes, end)
                if keep.random() < 0.5:
                    survived[first:last] = bytes(last - first)
        return bytes(survived)

    def _torn(self, old: bytes, new: bytes, random: Random) -> bytes:
        """Return an interrupted overwrite's result: either size, and each page old or new."""
        size = len(random.choice((old, new)))
        # Bytes beyond the new end stay as they were until the file is truncated.
        versions = (old.ljust(size, b"\0"), new + old[len(new) :])
        pages = range(0, size, self.page_bytes)
        return b"".join(random.choice(versions)[at : at + self.page_bytes] for at in pages)[:size]

    def flip_bit(self, path: Path, bit: int) -> None:
        inode = self._inode(path)
        inode.content[bit // 8] ^= 1 << bit % 8
        if bit // 8 < len(inode.durable):
            inode.durable[bit // 8] ^= 1 << bit % 8

    def lose(self, path: Path) -> None:
        """Remove a file durably, as an operator who frees space might."""
        for change in self._changes.pop(path.parent, []):
            change.apply(self._durable_names)
        del self._names[path]
        self._durable_names.pop(path, None)

    def put(self, path: Path, content: bytes) -> None:
        inode = _Inode(bytearray(content), bytearray(content))
        self._names[path] = self._durable_names[path] = inode

    def used_bytes(self) -> int:
        return sum(len(inode.content) for inode in self._names.values())

    def step(self) -> None:
        """Take one step, or raise `PowerCut`."""
        if self.take_steps(1) == 0:
            raise PowerCut

    def take_steps(self, wanted: int) -> int:
        """Take up to `wanted` steps before the power cut, and return how many were taken."""
        taken = wanted if self.steps_max is None else min(wanted, self.steps_max - self.steps)
        self.steps += taken
        return taken

    def _inode(self, path: Path) -> _Inode:
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))
        return self._names[path]

    def _change(self, directory: Path, change: _NameChange) -> None:
        self.step()
        change.apply(self._names)
        self._changes.setdefault(directory, []).append(change)
