"""A small file system for each node, which can lose power and fill up.

A power cut is the file system's shutdown ioctl without a log flush. Nothing in the page cache
reaches the image after that, and synced data is present at the next mount.
"""

import errno
import fcntl
import os
import struct
import sys
import time
from pathlib import Path
from typing import Final

from raftq.protocol.limits import MIB
from raftq.selftest.chaos.harness.isolation import run

_SHUTDOWN: Final = 0x8004587D

_NO_LOG_FLUSH: Final = 2

_DISK_BYTES: Final = 768 * MIB
"""The image is sparse, and more than twice the reserve below which a node rejects enqueues."""

_BUSY_SECONDS: Final = 10.0

_FORMAT: Final = ("-q", "-F", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard")


class LoopDisk:
    """An ext4 file system in a new image file, mounted at a new directory."""

    def __init__(self, image: Path, directory: Path) -> None:
        self._image = image
        self.directory = directory
        self._ballast = directory / "ballast"
        directory.mkdir(parents=True)
        with image.open("wb") as file:
            file.truncate(_DISK_BYTES)
        run("mkfs.ext4", *_FORMAT, str(image))
        self.mount()

    def mount(self) -> None:
        run("mount", "-o", "loop", str(self._image), str(self.directory))

    def cut_power(self) -> None:
        """Block all writes. Stop processes with open files before this, and kill them after."""
        descriptor = os.open(self.directory, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def unmount(self) -> None:
        """Unmount the disk, retrying while files are still open."""
        deadline = time.monotonic() + _BUSY_SECONDS
        while True:
            try:
                run("umount", str(self.directory))
            except RuntimeError as error:
                if time.monotonic() > deadline:
                    raise OSError(errno.EBUSY, str(error)) from None
                time.sleep(0.02)
            else:
                return

    def fill(self, left_bytes: int) -> None:
        if sys.platform != "linux":
            raise NotImplementedError("file systems in loop devices need Linux")
        self.free()
        space = os.statvfs(self.directory)
        wanted = space.f_bavail * space.f_frsize - left_bytes
        descriptor = os.open(self._ballast, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)
        try:
            # Allocate slightly less, because a large file needs metadata blocks.
            os.posix_fallocate(descriptor, 0, wanted if left_bytes else wanted - MIB)
            while left_bytes == 0:
                os.write(descriptor, bytes(space.f_frsize))
                os.fdatasync(descriptor)  # Space is only certain to be allocated after a sync.
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
        finally:
            os.close(descriptor)

    def free(self) -> None:
        self._ballast.unlink(missing_ok=True)
