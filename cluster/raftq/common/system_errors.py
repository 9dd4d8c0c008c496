"""Adds advice to errors of the operating system."""

import errno
import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_ADVICE: Final = {
    errno.ENOSPC: "free some space on that disk; no file in a data directory is safe to remove",
    errno.EDQUOT: "raise this user's disk quota",
    errno.EROFS: "mount the volume for writing; `dmesg` shows whether an error made it read-only",
    errno.EIO: "the disk is failing; check `dmesg`",
    errno.EMFILE: "allow more open files (`ulimit -n`, LimitNOFILE)",
    errno.ENFILE: "the whole machine has too many open files (fs.file-max)",
    errno.ENOMEM: "give it more memory",
}


def explained(error: OSError, directory: Path | None = None) -> str:
    """Return an error message with advice; `directory` is one that this user should own."""
    if isinstance(error, PermissionError) and isinstance(error.filename, str | Path):
        return _permission_advice(
            Path(error.filename).absolute(), directory and directory.absolute()
        )
    advice = _ADVICE.get(error.errno or 0)
    return f"{error}: {advice}" if advice else str(error)


def _permission_advice(path: Path, directory: Path | None) -> str:
    if sys.platform == "win32":
        return f"this process may not use {path}, or another program has it open"
    existing = next(each for each in (path, *path.parents) if os.path.exists(each))
    owner, user = _user(existing.stat().st_uid), _user(os.geteuid())
    if owner == user:
        return f"{user} may not use {path}: `chmod u+rwX {shlex.quote(str(existing))}`"
    text = f"{existing} belongs to {owner}, and this process of {user} may not use it"
    if directory is None or not path.is_relative_to(directory):
        return text
    command = "chown -R" if existing.is_relative_to(directory) else "install -d -m 700 -o"
    return f"{text}; as root: `{command} {user} {shlex.quote(str(directory))}`"


def _user(number: int) -> str:
    if sys.platform != "win32":
        import pwd

        with suppress(KeyError):  # Users of containers often have no name.
            return pwd.getpwuid(number).pw_name
    return str(number)
