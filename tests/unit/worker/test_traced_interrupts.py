"""Interrupting a task does not hang threads that a debugger, profiler or coverage tool traces."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys, threading
from raftq.client import interrupts

def call():
    return "called"

interrupts._is_safe_to_interrupt = lambda *_: True
lock, errors = threading.Lock(), []
lock.acquire()

def blocked():
    try:
        lock.acquire()
        call()
    except KeyError:
        errors.append("interrupted")

thread = threading.Thread(target=blocked)
sys.setswitchinterval(60)  # The thread keeps the GIL until it blocks.
thread.start()
sys.setswitchinterval(0.005)
assert interrupts.interrupt_thread(thread.ident, KeyError, ())
if sys.argv[1] == "withdrawn":
    interrupts.clear_in_thread(thread.ident)
sys.settrace(lambda *_: None)
print(call())
sys.settrace(None)
lock.release()
thread.join()
print(*errors)
"""


@pytest.mark.parametrize(("case", "raised"), [("pending", ["interrupted"]), ("withdrawn", [])])
def test_an_exception_that_is_not_raised_yet_blocks_no_traced_call(case, raised):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, case], text=True, timeout=60)
    assert output.split() == ["called", *raised]
