"""Inspects and signals the processes that a test has started. This needs Linux.

A process can exit at any time after it was listed, so every function tolerates that.
"""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

_WAIT_SECONDS = 60
_EXITED = {b"Z", b"X", b""}
_STOPPED = {b"T", *_EXITED}


def _read(pid, name):
    """Return a file of a process in /proc, which is empty if the process has exited."""
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return b""


def _threads(pid):
    try:
        return os.listdir(f"/proc/{pid}/task")
    except FileNotFoundError, ProcessLookupError:
        return []


def _state(pid, name):
    return _read(pid, name).rpartition(b") ")[2][:1]


def children_of(pid):
    """Return the children of all threads of a process, including zombies."""
    threads = _threads(pid)
    return [int(x) for thread in threads for x in _read(pid, f"task/{thread}/children").split()]


def descendants(pid):
    """Return a process and all processes below it."""
    return [pid, *(each for child in children_of(pid) for each in descendants(child))]


def command_line(pid):
    return _read(pid, "cmdline").replace(b"\0", b" ").decode()


def cpu_seconds(pid):
    """Return the CPU time of a process, including that of the children that it has waited for."""
    fields = _read(pid, "stat").rpartition(b") ")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def exists(pid):
    """Return whether a process exists, even as a zombie."""
    return bool(_read(pid, "stat"))


def is_running(pid):
    """Return whether a process exists and is not a zombie."""
    return _state(pid, "stat") not in (b"", b"Z")


def _wait_for_threads(pids, states):
    """Wait until every thread of the processes is in one of the states."""
    deadline = time.monotonic() + _WAIT_SECONDS
    for pid in pids:
        while others := {_state(pid, f"task/{x}/stat") for x in _threads(pid)} - states:
            assert time.monotonic() < deadline, f"process {pid} still has the states {others}"
            time.sleep(0.001)


def signal_all(pids, number):
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def suspend(*pids):
    """Send SIGSTOP to processes, and wait until they have stopped.

    The kernel gives the signal to one thread. The others continue until that one is scheduled,
    which takes a while on a busy machine.
    """
    signal_all(pids, signal.SIGSTOP)
    _wait_for_threads(pids, _STOPPED)


def kill_tree(process):
    """Kill a `Popen` and all processes below it, and wait until every one of them has exited.

    A killed process keeps its connections until its last thread has exited, which takes a while
    on a busy machine. Until then, a node can lease a task to it.
    """
    if process.poll() is not None:
        return
    pids = [process.pid]
    for pid in pids:
        suspend(pid)  # It cannot start or replace a child after they have been listed.
        pids += children_of(pid)
    signal_all(reversed(pids), signal.SIGKILL)
    _wait_for_threads(pids, _EXITED)
    process.wait()
