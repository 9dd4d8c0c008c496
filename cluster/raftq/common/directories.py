"""Durable changes to directories, for code outside the storage layer."""

import errno
import os
import sys
from pathlib import Path


def sync_directory(directory: Path) -> None:
    if sys.platform == "win32":  # Python cannot open a directory there.
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_name(path: Path) -> None:
    """Make a new name durable, unless its directory is unreadable or does not support fsync."""
    try:
        sync_directory(path.parent)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EINVAL, errno.ENOTSUP):
            raise


def create_directory(path: Path, mode: int = 0o777) -> None:
    """Durably create a directory and its parents. It may exist from an interrupted attempt."""
    missing_parents = [parent for parent in path.parents if not parent.exists()]
    path.mkdir(mode, parents=True, exist_ok=True)
    for directory in (path, *missing_parents):
        sync_name(directory)
