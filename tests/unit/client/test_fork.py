"""A blocking client remains the parent's after a fork."""

import subprocess

import pytest
from tests.support.strict_python import STRICT_PYTHON, problems

REJECTED = """
import os, warnings
from raftq.client import Client, InvalidRequest

async def nothing(_): pass

client = Client("127.0.0.1:1", timeout="100ms")
with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)  # Newer Pythons warn of threads.
    child = os.fork()
if child == 0:
    try:
        client.cluster()
    except InvalidRequest as error:
        print(error)
    client.close()
else:
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    client.run(nothing)
    client.close()
"""
BUSY = """
import os, signal, threading, warnings
from raftq.client import Client

warnings.simplefilter("ignore", DeprecationWarning)
client = Client("127.0.0.1:1")
is_done = False

def make_tasks():
    while not is_done:
        client.new_task(b"")

thread = threading.Thread(target=make_tasks)
thread.start()
for _ in range(30):
    child = os.fork()
    if child == 0:
        signal.alarm(5)
        client.new_task(b"")
        os._exit(0)
    if os.waitpid(child, 0)[1]:
        print("a child waits for a thread of its parent")
        break
is_done = True
thread.join()
client.close()
"""
IDS = """
import os
from raftq.client.transport.task_ids import TaskIds

ids = TaskIds(lambda: 1)
ids.new()
if os.fork():
    os.wait()
print(ids.new().hex())
"""


def run(program: str) -> str:
    """Run a program that must emit no warnings, and return its output."""
    ended = subprocess.run(
        [*STRICT_PYTHON, "-c", program],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (ended.returncode, problems(ended.stderr)) == (0, "")
    return ended.stdout


def test_forked_child_is_rejected_and_does_not_disturb_the_parent() -> None:
    assert run(REJECTED) == "this client was created before a fork; create one in each process\n"


@pytest.mark.slow
def test_forked_child_can_create_tasks_regardless_of_the_parents_threads() -> None:
    assert run(BUSY) == ""


def test_parent_and_child_generate_different_ids_in_the_same_millisecond() -> None:
    in_child, in_parent = run(IDS).split()
    assert in_child != in_parent
