"""Runs a node whose disk is completely full while the file `DATA_DIR.full` exists.

No file can be created or grow, which needs neither root nor a file system of its own.
"""

import errno
import os
import runpy
import sys
from pathlib import Path

from raftq.storage import files


def _simulate_full_disk(flag: Path) -> None:
    real_open, real_write, free_bytes = os.open, os.write, files.RealFiles.free_bytes

    def reject_if(needs_space: bool) -> None:
        if needs_space and flag.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    class System:
        """The `os` module as `raftq.storage.files` sees it."""

        def __getattr__(self, name):
            return getattr(os, name)

        def open(self, path, flags, *mode):
            reject_if(bool(flags & os.O_CREAT) and not path.exists())
            return real_open(path, flags, *mode)

        def write(self, descriptor, data):
            end = os.lseek(descriptor, 0, os.SEEK_CUR) + len(data)
            reject_if(end > os.fstat(descriptor).st_size)
            return real_write(descriptor, data)

        def pwrite(self, descriptor, data, offset):
            reject_if(offset + len(data) > os.fstat(descriptor).st_size)
            return os.pwrite(descriptor, data, offset)

    files.os = System()
    files.RealFiles.free_bytes = lambda *of: 0 if flag.exists() else free_bytes(*of)


if __name__ == "__main__":
    _simulate_full_disk(Path(sys.argv[sys.argv.index("--data-dir") + 1] + ".full"))
    del sys.path[0]  # The modules next to this one would hide others of the same name.
    runpy.run_module("raftq.node.main", run_name="__main__")
