"""Marks the frames of an application that is installed in `site-packages`, like its libraries.

The cluster has only the text of a traceback, and takes a frame in that directory for a library's.
A worker knows which packages define its tasks, and records their paths without the directory.
"""

import re
import sys
from typing import Final

_INSTALLED: Final = re.compile(r"(.*/(?:site|dist)-packages/)([^/]+/?)")
_packages: Final[dict[str, str]] = {}
"""Maps the start of a frame in such a package to its replacement."""


def add_package_of(module: str) -> None:
    """Count the top-level package of a module that defines a task as the application's code."""
    match = _INSTALLED.match(getattr(sys.modules.get(module), "__file__", None) or "")
    if match is not None and match[2] != "raftq/":
        _packages[f'File "{match[0]}'] = f'File "{match[2]}'


def with_own_paths(traceback: str) -> str:
    for installed, own in list(_packages.items()):  # Another thread may register a task.
        traceback = traceback.replace(installed, own)
    return traceback
