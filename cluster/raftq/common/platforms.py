"""Rejects on Windows what needs `fork`, Unix signals or Unix file locks, such as nodes and workers.

Code that only differs on Windows compares `sys.platform` itself, which type checkers understand.
"""

import sys


def not_on_windows(subject: str) -> str:
    """Return the message for something that Windows cannot run, such as "`raftq worker`"."""
    return f"{subject} does not run on Windows; run it in WSL or Docker"


def require_posix(subject: str) -> None:
    """Raise NotImplementedError on Windows. Call this before importing what `subject` needs."""
    if sys.platform == "win32":
        raise NotImplementedError(not_on_windows(subject))
