"""Limits nodes to a share of a core: `python -m …throttle SHARE PID…`.

The throttle stops a node, with its children, when they have used more CPU time than their share,
and continues them when they have caught up. It runs in a process of its own, so that it also
continues them if the benchmark is killed.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing.connection import wait
from typing import Final

from raftq.common.interpreter import module_command
from raftq.local_cluster import interrupts_held, raise_keyboard_interrupts
from raftq.selftest.bench import machine

_CHECK_SECONDS: Final = 0.003
_SAVED_SECONDS: Final = 0.1
"""An idle node saves up its share for at most this long, as in a period of a cgroup's quota."""
_STOPPED_SECONDS_MAX: Final = 0.2
"""After a late check, a node repays its debt in parts, because a long stop causes an election."""
_LIST_CHILDREN_SECONDS: Final = 0.25


class CpuMeter:
    """Adds up the CPU time of a node and its children, more precisely than /proc's clock ticks."""

    def __init__(self, node: int) -> None:
        self.processes = [node]
        self._seconds: dict[int, float] = {}
        self.list_children()

    def list_children(self) -> None:
        self.processes[1:] = machine.all_children(self.processes[0])

    def seconds(self) -> float:
        for process in self.processes:
            with suppress(OSError):  # A process that has exited keeps its last reading.
                # This is the clock that `clock_getcpuclockid` returns, which Python does not wrap.
                clock_id = (~process << 3) | 2
                self._seconds[process] = time.clock_gettime(clock_id)
        return sum(self._seconds.values())


class _ThrottledNode:
    def __init__(self, node: int, share: float) -> None:
        self._meter = CpuMeter(node)
        self._share = share
        self._credit_seconds = 0.0
        self._used_seconds = self._meter.seconds()
        self._checked_at = self._listed_at = time.monotonic()
        self._stopped_at: float | None = None

    def check(self, now: float) -> None:
        used = self._meter.seconds()
        credit = self._credit_seconds + (now - self._checked_at) * self._share
        self._credit_seconds = min(credit - used + self._used_seconds, _SAVED_SECONDS * self._share)
        self._used_seconds, self._checked_at = used, now
        if self._stopped_at is not None:
            if self._credit_seconds >= 0 or now - self._stopped_at >= _STOPPED_SECONDS_MAX:
                self.resume()
            return
        if now - self._listed_at >= _LIST_CHILDREN_SECONDS:
            self._meter.list_children()
            self._listed_at = now
        if self._credit_seconds < 0:
            self._stopped_at = now
            self._send(signal.SIGSTOP)

    def resume(self) -> None:
        self._send(signal.SIGCONT)
        self._stopped_at = None

    def _send(self, signal_number: signal.Signals) -> None:
        for process in self._meter.processes:
            with suppress(ProcessLookupError):
                os.kill(process, signal_number)


@contextmanager
def throttled(nodes: Sequence[int], share: float) -> Generator[None]:
    """Limit each of these processes, which the caller has started, to `share` of a core."""
    command = [*module_command(__name__), str(share), *map(str, nodes)]
    with interrupts_held():
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )
    with process:
        assert process.stdout is not None
        try:
            if not process.stdout.readline():
                raise RuntimeError("the throttle did not start; its message is above")
            yield
        finally:
            if has_failed := process.poll() is not None:
                for node in nodes:
                    _ThrottledNode(node, share).resume()
            # It continues the nodes when its input ends. After Ctrl-C, `with` waits only 0.25 s.
            process.communicate()
        if has_failed:
            raise RuntimeError("the run is invalid: the throttle exited early")


def main() -> None:
    raise_keyboard_interrupts()
    nodes = [_ThrottledNode(int(each), float(sys.argv[1])) for each in sys.argv[2:]]
    print("ready", flush=True)
    try:
        while not wait([sys.stdin.fileno()], _CHECK_SECONDS):
            now = time.monotonic()
            for node in nodes:
                node.check(now)
    finally:
        for node in nodes:
            node.resume()


if __name__ == "__main__":
    main()
