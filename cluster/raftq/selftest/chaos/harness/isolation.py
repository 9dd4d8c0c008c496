"""Isolates a chaos run in namespaces that the kernel removes with the process.

The run re-executes itself under `unshare` with its own PID, mount and network namespaces. Its
children, mounts, loop devices and network devices exist only there, so even SIGKILL leaves nothing
behind.
"""

import os
import shutil
import subprocess
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from raftq.common.interpreter import module_command
from raftq.common.libc import die_with

_INSIDE: Final = "RAFTQ_CHAOS_INSIDE"

_TOOLS: Final = ("unshare", "nsenter", "ip", "ss", "mount", "umount", "mkfs.ext4")

_DEVICES: Final = (Path("/dev/net/tun"), Path("/dev/loop-control"))

NAMED_NAMESPACES: Final = Path("/run/netns")

_UNSHARE: Final = (
    "unshare",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount",
    "--mount-proc",
    "--net",
    "--propagation",
    "private",
)


def why_not_isolated() -> str | None:
    """Return why this process cannot make namespaces and disks, or None if it can."""
    if os.geteuid() != 0:
        return "namespaces and mounts need root"
    missing = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if missing:
        return f"not installed: {', '.join(missing)}"
    for device in _DEVICES:
        if not device.exists():
            return f"this system has no {device}"
    tried = subprocess.run([*_UNSHARE, "true"], capture_output=True, text=True, check=False)
    if tried.returncode != 0:
        return f"unshare fails: {tried.stderr.strip()}"
    return None


def directory_inside() -> Path | None:
    """Return the run's directory if this is the re-executed process."""
    directory = os.environ.get(_INSIDE)
    return None if directory is None else Path(directory)


def run_inside(arguments: Sequence[str], directory: Path) -> int:
    """Re-execute this program in new namespaces, and return its exit status."""
    command = [*_UNSHARE, *module_command("raftq.selftest.chaos"), *arguments]
    environment = {**os.environ, _INSIDE: str(directory)}
    process = subprocess.Popen(command, env=environment, preexec_fn=partial(die_with, os.getpid()))
    try:
        while True:
            try:
                return process.wait()
            except KeyboardInterrupt:
                continue  # The child also received the signal, and exits by itself.
    finally:
        process.kill()  # This also kills everything inside the namespaces.
        process.wait()


def prepare() -> None:
    NAMED_NAMESPACES.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "tmpfs", "tmpfs", str(NAMED_NAMESPACES))
    run("ip", "link", "set", "lo", "up")


def run(*command: str) -> None:
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {ended.stderr.strip() or ended.stdout.strip()}")
