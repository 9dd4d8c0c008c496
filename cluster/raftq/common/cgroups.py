"""Finds the Linux control groups that limit this process."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def cgroup_directories(system: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and its ancestors, for cgroup v1 and v2."""
    with suppress(OSError):
        for line in (system / "proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)  # Only cgroup v1 lists controllers.
            if not controllers or controller in controllers.split(","):
                root = system / "sys/fs/cgroup" / (controller if controllers else "")
                own = Path(group.lstrip("/"))
                # Inside a container the path may be the host's, and then only the root exists.
                yield from (root / directory for directory in (own, *own.parents))
