"""Take a backup of all groups into a directory of its own, and delete the oldest ones."""

import fcntl
import shutil
import subprocess
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from raftq.common.directories import sync_directory

_NAME_FORMAT: Final = "%Y-%m-%dT%H%M%SZ"
_NAME_PATTERN: Final = "????-??-??T??????Z"


def take_backup(root: Path, keep: int, options: Sequence[str]) -> int:
    """Run `raftq backup` with `options`, and return its exit status.

    Only a complete backup is named after its time and displaces an older one. If some groups
    failed, the files of the others stay in `incomplete` until a later run saves something.
    """
    running, incomplete = root / "running", root / "incomplete"
    with (root / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"raftq: another backup is being written to {root}", file=sys.stderr)
            return 1
        _remove(running)
        running.mkdir()
        name = datetime.now(UTC).strftime(_NAME_FORMAT)
        file = running / "raftq.backup"
        command = [sys.executable, "-m", "raftq", "backup", "take", str(file), *options]
        status = subprocess.run(command, check=False).returncode
        if file.exists():
            _remove(incomplete)
            running.rename(incomplete if status else root / name)
            sync_directory(root)
        if status == 0:
            # The new backup is excluded, because it is not the newest if the clock was set back.
            others = [path for path in root.glob(_NAME_PATTERN) if path.name != name]
            for path in sorted(others, reverse=True)[keep - 1 :]:
                _remove(path)
            print(f"saved {root / name}")
        return status


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory)
