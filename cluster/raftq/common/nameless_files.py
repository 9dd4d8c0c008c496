"""Files without a name, which a process shares with the processes that it starts."""

import os
import sys
from contextlib import suppress


def nameless_file(label: str) -> int | None:
    """Return the descriptor of a new file, or None if the system cannot provide one."""
    if sys.platform == "linux":  # Prefer memory: a container may have no writable directory.
        with suppress(OSError, AttributeError):  # The kernel or this Python build may lack memfd.
            return os.memfd_create(label)
    import tempfile  # The import is slow, and every client loads this module.

    with suppress(OSError), tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
    return None
