"""Describes the machine, and reads the CPU, memory and disk usage of processes."""

import os
import platform
import sys
import tempfile
import time
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Final

_PACKAGES: Final = ("raftq", "tornado", "pysyncobj", "msgpack", "msgspec")
_SYNCS: Final = 100
_SYNC_BYTES: Final = b"x" * 4_096


def describe_machine(directory: Path) -> dict[str, object]:
    return {
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "processor": _first_value("/proc/cpuinfo", "model name") or platform.machine(),
        "cores": os.cpu_count(),
        "memory": _first_value("/proc/meminfo", "MemTotal"),
        "file_system": _file_system(directory),
        "fdatasync_ms": round(sync_ms(directory), 3),
        "load_before": round(os.getloadavg()[0], 2),
        "began_at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "python": platform.python_version(),
        **{package: version(package) for package in _PACKAGES},
    }


def sync_ms(directory: Path) -> float:
    """Return the median time to append and sync 4 KiB."""
    if sys.platform != "linux":
        raise NotImplementedError("`raftq bench` needs Linux")
    times: list[float] = []
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(_SYNCS):
            file.write(_SYNC_BYTES)
            began_at = time.perf_counter()
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - began_at) * 1_000)
    return median(times)


def _first_value(path: str, key: str) -> str:
    for line in Path(path).read_text().splitlines():
        name, _, value = line.partition(":")
        if name.strip() == key:
            return value.strip()
    return ""


def _file_system(directory: Path) -> str:
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    # A later mount hides an earlier one at the same path.
    kinds = {place.replace("\\040", " "): kind for _, place, kind, *_ in mounts}
    return kinds[max(filter(directory.resolve().is_relative_to, kinds), key=len)]


MB: Final = 1_000_000
_CLOCK_TICKS: Final = os.sysconf("SC_CLK_TCK")
_BLOCK_BYTES: Final = 512
"""The unit of `st_blocks`, regardless of the file system's block size."""


def is_supported() -> bool:
    return Path("/proc/self/stat").exists()


def cpu_seconds(process: int) -> float:
    """Return the CPU time of a process and its reaped children."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return sum(int(ticks) for ticks in fields[11:15]) / _CLOCK_TICKS


def waiting_seconds(process: int) -> float:
    """Return how long a process has been runnable without a core, or 0 if that is unknown."""
    with suppress(FileNotFoundError):
        return int(Path(f"/proc/{process}/schedstat").read_text().split()[1]) / 1e9
    return 0.0


def memory_bytes(process: int) -> tuple[int, int]:
    """Return the current and peak resident memory of a process."""
    sizes = [_first_value(f"/proc/{process}/status", name) for name in ("VmRSS", "VmHWM")]
    current, peak = (int(size.split()[0]) * 1_024 for size in sizes)
    return current, peak


def family_cpu_seconds(node: int) -> float:
    """Return the CPU time of a node, including its history process."""
    return sum(map(cpu_seconds, (node, *children_of(node, is_history=True))))


def family_memory_bytes(node: int) -> int:
    return sum(memory_bytes(pid)[0] for pid in (node, *children_of(node, is_history=True)))


def has_children(process: int) -> bool:
    """Return whether a node has a child other than its history process."""
    return bool(children_of(process, is_history=False))


def all_children(node: int) -> list[int]:
    return children_of(node, is_history=True) + children_of(node, is_history=False)


def children_of(process: int, *, is_history: bool) -> list[int]:
    """Return either a node's history processes, or all its other children."""
    children: list[int] = []
    with suppress(FileNotFoundError, ProcessLookupError):
        for child in Path(f"/proc/{process}/task/{process}/children").read_text().split():
            with suppress(OSError):  # A child that has just exited must not hide the others.
                if (b"raftq.history" in Path(f"/proc/{child}/cmdline").read_bytes()) == is_history:
                    children.append(int(child))
    return children


def disk_bytes(directory: Path) -> int:
    blocks = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # The file was replaced after it was listed.
            if path.is_file():
                blocks += path.stat().st_blocks
    return blocks * _BLOCK_BYTES
