"""Measures the memory of a worker process or a child process."""

import os
import resource
import sys


def memory_bytes() -> int:
    """Return this process's resident memory, or its peak on a system without /proc."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1_024
