"""The private parts of asyncio on which clients rely under gevent still have their effect."""

import subprocess
import sys
from types import ModuleType

from raftq.client.green_threads import keep_loop_to_this_greenlet

PROGRAM = """
from gevent import monkey; monkey.patch_all()
import asyncio, os, time
from raftq.client import Client
from raftq.common.asyncio_internals import running_loop

async def own_loop(_client):
    return asyncio.get_running_loop()

clients = [Client("127.0.0.1:1"), Client("127.0.0.1:1")]  # Neither ever connects.
loops = [client.run(own_loop) for client in clients]
assert loops[0] is not loops[1] and running_loop() is None

ran = []
loops[0].call_soon_threadsafe(ran.append, "the parent's callback")
if not os.fork():
    time.sleep(0.2)
    os._exit(len(ran))
assert os.wait()[1] == 0
clients[0].run(own_loop)
assert ran
"""


def test_a_loop_runs_only_in_its_own_greenlet_and_process():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


def test_a_loop_starts_while_another_thread_imports_greenlet(monkeypatch):
    monkeypatch.setitem(sys.modules, "greenlet", ModuleType("greenlet"))
    assert keep_loop_to_this_greenlet() is None
