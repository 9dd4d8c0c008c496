"""Runs programs in new processes, which see the same platform as this one."""

import subprocess
import sys


def python(*arguments, code=0):
    """Return the standard output and error of a program, which must exit with `code`."""
    ended = subprocess.run(
        [sys.executable, *arguments], input=b"", capture_output=True, timeout=120, check=False
    )
    output = (ended.stdout + ended.stderr).decode().replace("\r\n", "\n")
    assert ended.returncode == code, output
    return output


def raftq(*arguments, code=0):
    return python("-m", "raftq", *arguments, code=code)
