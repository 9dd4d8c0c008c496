"""A watchdog that removes the nodes of a test session that was killed.

`python -m raftq.testing.watch DIRECTORY PID…` reads stdin until it is closed. Unless the session
wrote `ENDED`, it then kills the nodes and deletes the directory.
"""

import os
import shutil
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq.local_cluster import NODE_PROGRAM

ENDED: Final = "ended"
"""What the session writes after it has stopped its nodes."""
_PROCESSES: Final = Path("/proc")


def main(arguments: Sequence[str]) -> None:
    directory, *first = arguments
    if sys.stdin.read() == ENDED:
        return
    for process in _nodes(directory) if _PROCESSES.is_dir() else map(int, first):
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process, signal.SIGKILL)
    shutil.rmtree(directory, ignore_errors=True)


def _nodes(directory: str) -> list[int]:
    """Return the pids of the nodes whose data is in a directory, including restarted ones.

    They are found by their command lines, because pids are reused.
    """
    found: list[int] = []
    for file in _PROCESSES.glob("[0-9]*/cmdline"):
        with suppress(OSError):
            words = file.read_bytes().decode(errors="replace").split("\0")
            if NODE_PROGRAM[-1] in words and any(
                word.startswith(f"{directory}/") for word in words
            ):
                found.append(int(file.parent.name))
    return found


if __name__ == "__main__":
    main(sys.argv[1:])
