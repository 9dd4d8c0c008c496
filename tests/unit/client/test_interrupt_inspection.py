"""Reading the stack of another thread is safe."""

import subprocess
import sys
import threading
import time

import pytest

from raftq.client.interrupts import interrupt_thread

PROGRAM = """
import gc, queue, threading
from raftq.client.interrupts import interrupt_thread, thread_traceback

requests, replies = queue.SimpleQueue(), queue.SimpleQueue()

def wait_at(depth):
    if depth:
        return wait_at(depth - 1)
    replies.put(None)
    return requests.get()

def work(depth=0):
    while True:
        depth = wait_at(depth)

def move_to(depth):
    requests.put(depth)
    replies.get()

def unwind(*_):
    # A finalizer that closes a file lets other threads run in the same way.
    if threading.get_ident() != thread.ident:
        gc.callbacks.clear()
        move_to(0)

thread = threading.Thread(target=work, daemon=True)
thread.start()
replies.get()
gc.freeze()
for allocations in range(1, 30):
    move_to(500)  # The memory of so deep a stack is unmapped when it unwinds.
    gc.set_threshold(allocations)
    gc.collect()
    gc.callbacks.append(unwind)
    assert {inspection}
    gc.callbacks.clear()
"""


@pytest.mark.parametrize(
    "inspection",
    [
        "not interrupt_thread(thread.ident, KeyError, ())",
        "'work' in thread_traceback(thread.ident)",
    ],
    ids=["interrupt", "traceback"],
)
def test_thread_that_returns_during_a_collection_does_not_crash_the_process(inspection):
    command = [sys.executable, "-X", "faulthandler", "-c", PROGRAM.format(inspection=inspection)]
    subprocess.run(command, check=True, timeout=60)


def test_an_interrupt_raises_its_exception_in_the_other_thread():
    deadline, interrupted = time.monotonic() + 10, threading.Event()

    def spin():
        while time.monotonic() < deadline:
            time.sleep(0.001)

    def caller():
        try:
            spin()
        except KeyError:
            interrupted.set()

    thread = threading.Thread(target=caller)
    thread.start()
    while thread.is_alive() and not interrupt_thread(thread.ident, KeyError, [caller.__code__]):
        pass
    thread.join()
    assert interrupted.is_set()
