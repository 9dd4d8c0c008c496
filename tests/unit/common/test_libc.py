"""The C functions that raftq calls have the effect that it expects."""

import signal
import subprocess
import sys

import pytest

from raftq.common.libc import find_trim

PROGRAM = """
import ctypes, os
from raftq.common import libc

libc.die_with(os.getppid())
number = ctypes.c_int()
ctypes.CDLL(None).prctl(2, ctypes.byref(number))  # PR_GET_PDEATHSIG
print(number.value, libc.free_pool_bytes() > 0)
"""


@pytest.mark.only_if(sys.platform == "linux", reason="it needs prctl")
def test_kernel_accepts_the_death_signal_and_python_reports_its_pools():
    printed = subprocess.check_output([sys.executable, "-E", "-c", PROGRAM], text=True)
    assert printed.split() == [str(signal.SIGKILL.value), "True"]


THREADED_PROGRAM = """
import sys, threading
from pathlib import Path
from raftq.common import libc

def resident_kib():
    libc.find_trim()(0)
    return int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])

def allocate(size=8 * 2**20):
    for _ in range(2):  # glibc maps the first block on its own, and then raises its thresholds.
        b"x" * size

if sys.argv[1] == "shared":
    libc.use_one_arena()
before = resident_kib()
thread = threading.Thread(target=allocate)
thread.start()
thread.join()
print(resident_kib() - before)
"""


@pytest.mark.only_if(find_trim() is not None, reason="it needs glibc")
def test_memory_that_a_thread_has_freed_is_released_only_from_a_shared_arena():
    def kept_kib(arena):
        return int(subprocess.check_output([sys.executable, "-c", THREADED_PROGRAM, arena]))

    assert kept_kib("shared") < 1_024 < kept_kib("own")
