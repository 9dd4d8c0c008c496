"""Keeps the temporary files of the tests in memory.

On a disk that parallel tests share, an fsync sometimes takes over a second. A node treats that as
a stalled disk: it rejects writes and gives up its leadership, in the middle of an unrelated test.
No test needs a real disk, because a killed process keeps its page cache and power losses are
simulated. The soak test and `raftq chaos` do use the disk.
"""

import os
import shutil
import tempfile
from pathlib import Path

_DIRECTORY = Path("/dev/shm")
_FREE_BYTES_MIN = 8 * 2**30


def use_for_temporary_files():
    """Point `TMPDIR` at the RAM disk, unless it is already set or the RAM disk is unsuitable."""
    if "TMPDIR" not in os.environ and _is_suitable():
        os.environ["TMPDIR"] = tempfile.tempdir = str(_DIRECTORY)


def _is_suitable():
    """Containers often have a small RAM disk, on which programs cannot be executed."""
    if not os.access(_DIRECTORY, os.W_OK):
        return False
    disk = os.statvfs(_DIRECTORY)
    return disk.f_bavail * disk.f_frsize >= _FREE_BYTES_MIN and not disk.f_flag & os.ST_NOEXEC


def release(directory):
    """Delete a directory if it occupies memory."""
    if Path(tempfile.gettempdir()) == _DIRECTORY and directory.is_relative_to(_DIRECTORY):
        shutil.rmtree(directory, ignore_errors=True)
