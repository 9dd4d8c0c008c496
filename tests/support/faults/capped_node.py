"""Runs a node with a memory limit: `capped_node.py ulimit|cgroup|enforced MIB FLAGS...`.

With `cgroup`, the node only reads the limit from a file, and `CappedCluster` measures what a cgroup
would be charged. `enforced` creates a real cgroup, which needs root and cgroup v1. Its data
directory must then be on a disk, because a cgroup is charged for the files of a tmpfs.
"""

import os
import re
import resource
import runpy
import sys
import zlib
from pathlib import Path

from raftq.node import resource_watch


def enforced_cgroup(data_directory):
    """Return the cgroup for a node, which is a child of this process's cgroup."""
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())[1]
    name = f"raftq-{zlib.crc32(data_directory.encode()):08x}"
    return Path("/sys/fs/cgroup/memory", own, name)


if __name__ == "__main__":
    kind, limit_bytes = sys.argv.pop(1), int(sys.argv.pop(1)) << 20
    data_directory = sys.argv[sys.argv.index("--data-dir") + 1]
    if kind == "ulimit":
        resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, limit_bytes))
    elif kind == "enforced":
        (cgroup := enforced_cgroup(data_directory)).mkdir(exist_ok=True)
        (cgroup / "memory.limit_in_bytes").write_text(str(limit_bytes))
        (cgroup / "cgroup.procs").write_text(str(os.getpid()))
    else:
        limit_file = Path(data_directory + ".memory.max")
        limit_file.write_text(str(limit_bytes))
        resource_watch._cgroup_limit_files = lambda _: [limit_file]
    del sys.path[0]  # The modules next to this one would hide others of the same name.
    runpy.run_module("raftq.node.main", run_name="__main__")
