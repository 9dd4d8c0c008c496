"""Forks nodes from a process that has already imported them, which saves 80% of their start time.

They are real processes, but share one `hash` seed. `tests/conftest.py` enables this.
"""

import gc
import multiprocessing
import os
import signal
import subprocess
import sys
from contextlib import suppress

from raftq.local_cluster import NODE_PROGRAM, NodeProcess

_start_fresh = NodeProcess.start
_context = multiprocessing.get_context("forkserver")
_context.set_forkserver_preload(["raftq.node.main", __name__])


def start(node):
    """Stand in for `NodeProcess.start`."""
    command, plain = node.command(), [sys.executable, *NODE_PROGRAM]
    if command[: len(plain)] == plain:
        node.log.touch()
        node.process = ForkedNode(command[len(plain) :], node.environment(), node.log)
    else:
        _start_fresh(node)


class ForkedNode:
    """The subset of `Popen` that `NodeProcess` uses."""

    def __init__(self, *arguments):
        self._process = _context.Process(target=_be_node, args=arguments, daemon=True)
        self._process.start()
        self.pid = self._process.pid

    def poll(self):
        return self._process.exitcode

    returncode = property(poll)

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.poll() is None:
            raise subprocess.TimeoutExpired("raftqd", timeout)
        return self.poll()

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def _be_node(arguments, environment, log):
    from raftq.node.main import main

    gc.freeze()  # A collection would copy every page.
    os.setsid()
    with log.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["raftqd", *arguments]
    main()
