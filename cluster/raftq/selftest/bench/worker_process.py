"""Runs a worker process for measurement, without the supervisor of `raftq worker`."""

import os
import socket
import subprocess
import time
from collections.abc import Generator
from contextlib import contextmanager
from multiprocessing.connection import wait
from typing import Final

import msgspec

from raftq.common.interpreter import module_command
from raftq.local_cluster import interrupts_held
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision import link

_MODULE: Final = "raftq.worker.supervision.process"
_START_SECONDS: Final = 30.0
_STOP_SECONDS: Final = 30.0
_READ_BYTES: Final = 4_096


@contextmanager
def running_worker(settings: WorkerSettings, addresses: str) -> Generator[int]:
    """Start a worker process, yield its pid once it is ready, and drain it afterwards."""
    ours, its = socket.socketpair()
    words = [msgspec.json.encode(settings).decode(), str(its.fileno()), "bench"]
    with ours:
        with its, interrupts_held():
            process = subprocess.Popen(
                [*module_command(_MODULE), *words],
                stdin=subprocess.DEVNULL,
                pass_fds=[its.fileno()],
                env={**os.environ, "RAFTQ_ADDRESSES": addresses},
                start_new_session=True,  # As in `raftq worker`. It exits when `ours` is closed.
            )
        try:
            _wait_ready(ours)
            yield process.pid
            ours.sendall(link.DRAIN)
            if code := process.wait(_STOP_SECONDS):
                raise RuntimeError(f"the worker process exited with status {code}")
        except (subprocess.TimeoutExpired, BrokenPipeError):
            raise RuntimeError(
                "the worker process did not exit after it was asked to drain"
            ) from None
        finally:
            process.kill()
            process.wait()


def _wait_ready(process: socket.socket) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while True:
        readable = wait([process], max(deadline - time.monotonic(), 0.0))
        words = process.recv(_READ_BYTES) if readable else b""
        if not words:
            raise RuntimeError("the worker process did not become ready; its message is above")
        if link.READY in words:
            return
