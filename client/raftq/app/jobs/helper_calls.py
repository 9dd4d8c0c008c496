"""The calls that an attempt makes in other threads, such as steps and `asyncio.to_thread`.

Cancelling the wait for such a call does not stop its thread. The calls are therefore registered
while they run, so that a worker can wait for those of an attempt, and interrupt them.
"""

import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeAlias

from raftq.app.jobs.run_control import RunControl, current_run
from raftq.client.interrupts import Callers, clear_in_thread, interrupt_thread
from raftq.client.transport.forks import after_fork
from raftq.common import started_programs
from raftq.common.started_programs import Program

Call: TypeAlias = tuple[Callable[..., object], Sequence[object], Mapping[str, object]]
"""A function with its arguments."""
running_calls: Final[set[HelperCall]] = set()
after_fork(running_calls.clear)


def _call_function(work: Call) -> object:
    """Only what this frame calls is interrupted."""
    function, args, kwargs = work
    return function(*args, **kwargs)


CALLERS: Final = (_call_function.__code__,)


def calls_of(control: RunControl) -> list[HelperCall]:
    """Return the calls that are running for an attempt."""
    return [call for call in running_calls.copy() if call.owner and call.owner._control is control]


class HelperCall:
    """One call in another thread, which belongs to the attempt that creates this object.

    Args:
        kind: The exception with which `interrupt` stops the function.
        callers: It is raised in the code that these functions call; see `interrupt_thread`.
    """

    def __init__(self, kind: type[BaseException], callers: Callers = CALLERS) -> None:
        self.owner: Final = current_run.get()
        self._kind = kind
        self._callers = callers
        self._lock = threading.Lock()
        """Ensures that an interrupt reaches only this call, and not the thread's next one."""
        self.thread: threading.Thread | None = None
        """The thread, while it is calling the function."""
        self._started_at = 0.0
        self._earlier_pids: list[int] = []
        """The subprocesses that the thread's previous calls started too recently for their start
        time to distinguish them."""
        self.is_abandoned = False
        """Whether the caller has stopped waiting. The function then no longer starts."""
        self._was_interrupted = False

    def call(self, work: Call) -> object:
        """Call the function in this thread."""
        try:
            self._enable_interrupts()
            try:
                return _call_function(work)
            finally:
                self._disable_interrupts()
        except self._kind:  # It may have arrived just after the function had ended.
            self._disable_interrupts()
            raise

    def _enable_interrupts(self) -> None:
        """Register this thread as the one to interrupt, or raise if the call is abandoned."""
        with self._lock:
            running_calls.add(self)  # This precedes the check, which an abandonment may follow.
            if self.is_abandoned:
                raise self._kind
            self.thread, self._started_at = threading.current_thread(), time.monotonic()

    def _disable_interrupts(self) -> None:
        with self._lock:
            self.thread = None
            running_calls.discard(self)
            if self._was_interrupted:
                clear_in_thread(threading.get_ident())

    def interrupt(self) -> list[Program] | None:
        """Return the subprocesses that were asked to exit, or None if this must be retried."""
        with self._lock:
            thread = self.thread
            if thread is None or thread.ident is None or thread.native_id is None:
                return []
            if self._was_interrupted:
                return []
            if not interrupt_thread(thread.ident, self._kind, self._callers):
                return None
            self._was_interrupted = True
            seconds = time.monotonic() - self._started_at
            programs = started_programs.started_by_thread(thread.native_id, seconds)
        earlier = started_programs.with_descendants(self._earlier_pids)
        programs = [program for program in programs if program not in earlier]
        # Subprocesses are signalled second, or the function would treat their exit as a result.
        started_programs.send(programs, signal.SIGTERM)
        return programs
