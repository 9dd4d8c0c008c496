"""A killed program holds no connection that could receive the tasks of the next test."""

import signal
import socket
import subprocess
import sys

from tests.support.processes import kill_tree

CHILD_WITH_CONNECTION = """
import os, sys, threading, time
if os.fork() == 0:
    os.setsid()
    ballast = b"x" * 200_000_000  # The kernel frees the memory before it closes the files.
    threading.Thread(target=time.sleep, args=(60,)).start()
    os.write(int(sys.argv[1]), b"!")
time.sleep(60)
"""


def test_connections_of_a_child_are_closed_when_its_tree_has_been_killed():
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            command = [sys.executable, "-c", CHILD_WITH_CONNECTION, str(theirs.fileno())]
            program = subprocess.Popen(command, pass_fds=[theirs.fileno()])
        assert ours.recv(1) == b"!"
        kill_tree(program)
        assert ours.recv(1, socket.MSG_DONTWAIT) == b""
    assert program.returncode == -signal.SIGKILL
