"""Runs one job in a forked child process that dies with its parent.

The child first closes its inherited descriptors, because it must hold neither sockets nor the data
directory's lock. A child that outlived a killed node could rename its file over one that the node's
next process has written.
"""

import gc
import os
import signal
import traceback
import warnings
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import ClassVar, Final

from raftq.common.libc import die_with
from raftq.protocol.errors import CorruptRecord

_EXIT_CORRUPT: Final = 3


class ForkedChild:
    running: ClassVar[set[int]] = set()
    """The process ids of this process's forked children, until they are reaped."""

    def __init__(self) -> None:
        self._pid = 0

    def start(self, job: Callable[[], None], keep: Collection[int] = ()) -> None:
        """Fork and run the job. Only the standard descriptors and `keep` stay open in the child."""
        assert self._pid == 0, "one job at a time"
        parent = os.getpid()
        # With `-W error`, this warning would be raised after the fork, and the pid would be lost.
        warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning, __name__)
        was_enabled = gc.isenabled()
        gc.disable()  # A collection in the child would touch, and copy, every page.
        try:
            self._pid = os.fork()
            if self._pid == 0:
                _run_and_exit(job, keep, parent)
            self.running.add(self._pid)
        finally:
            if was_enabled:
                gc.enable()

    def poll(self) -> bool | None:
        """Return None while the child runs, else whether it succeeded.

        Raises:
            CorruptRecord: The child found damaged files, so this node must stop.
        """
        if self._pid == 0:
            return False
        pid, status = os.waitpid(self._pid, os.WNOHANG)
        if pid == 0:
            return None
        self._on_reaped()
        exit_code = os.waitstatus_to_exitcode(status)
        if exit_code == _EXIT_CORRUPT:
            raise CorruptRecord(
                "a file of this node is damaged; the preceding output of process "
                f"{pid} names the file and offset. Rebuild this node from its peers"
            )
        return exit_code == 0

    def kill(self) -> None:
        """Kill a running child. `poll` reaps it."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)

    def stop(self) -> None:
        """Kill and reap a running child; its unfinished file is removed at the next start."""
        if self._pid:
            self.kill()
            os.waitpid(self._pid, 0)
            self._on_reaped()

    def _on_reaped(self) -> None:
        self.running.discard(self._pid)
        self._pid = 0


Precondition = Callable[[Callable[[], None]], None]
"""Starts some work, and calls its argument when the job may start."""


class DelayedChild(ForkedChild):
    """Starts its job only after some work in the parent, but sees the state as of `start`."""

    def __init__(self, precondition: Precondition) -> None:
        super().__init__()
        self._precondition = precondition

    def start(self, job: Callable[[], None], keep: Collection[int] = ()) -> None:
        reader, writer = os.pipe()

        def wait_and_run() -> None:
            if not os.read(reader, 1):
                os._exit(1)  # A dying parent closes the pipe before this process is killed.
            job()

        def release() -> None:
            with suppress(BrokenPipeError):  # The child was stopped in the meantime.
                os.write(writer, b"\0")
            os.close(writer)

        try:
            super().start(wait_and_run, [*keep, reader])
        except BaseException:
            os.close(writer)
            raise
        finally:
            os.close(reader)
        self._precondition(release)


def _run_and_exit(job: Callable[[], None], keep: Collection[int], parent: int) -> None:
    """Run the job in the child, and exit without returning."""
    status = 1
    try:
        die_with(parent)
        kept = sorted({descriptor for descriptor in keep if descriptor > 2})
        for before, after in pairwise([2, *kept, os.sysconf("SC_OPEN_MAX")]):
            os.closerange(before + 1, after)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        os.nice(10)  # The node's own work has priority.
        with suppress(OSError):  # If memory runs out after all, Linux kills this process first.
            Path("/proc/self/oom_score_adj").write_text("1000")
        job()
        status = 0
    except BaseException as error:
        status = _EXIT_CORRUPT if isinstance(error, CorruptRecord) else 1
        traceback.print_exc()
    finally:
        os._exit(status)
