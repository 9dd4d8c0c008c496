"""Detects when the coroutines of one run are *idle*: all of them are waiting for something.

It looks for the run's callbacks among those that the event loop is about to call. asyncio has no
public way to do that. Waiting for a fixed number of iterations instead would cost more than a
step's request, and would be too short for deeply nested coroutines.
"""

import asyncio
from collections import deque
from typing import Final
from weakref import ref

from raftq.app.durable.run.asyncio_internals import newest_contexts, ready_handles
from raftq.app.jobs.run_control import RunControl, current_run

_CHECKS_MAX: Final = 100
"""After this many event-loop iterations, a coroutine that spins counts as idle."""
_CHECKS_WITHOUT_INSPECTION: Final = 20
"""The iterations to wait on a loop such as uvloop, whose ready callbacks cannot be inspected. They
let an outcome propagate through nested `gather` calls and task groups."""


class IdleDetector:
    """Finds out whether the event loop is about to continue any coroutine of one run.

    Args:
        control: Identifies the run, because other tasks' callbacks are on the same loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, control: RunControl) -> None:
        self._ready_callbacks: Final = ready_handles(loop)
        self._control: Final = control
        self._check_count_since_idle = 0
        self._last_callback_before_wake_up: ref[asyncio.Handle] | None = None
        """The newest callback when the run was last woken. The older ones are not its own."""

    def on_wake_up(self) -> None:
        """Remember the end of the loop's queue, just before an idle run continues.

        An idle run has no callbacks in that queue, so `check` need only search the later ones.
        """
        callbacks = self._ready_callbacks
        self._last_callback_before_wake_up = ref(callbacks[-1]) if callbacks else None

    def check(self) -> bool:
        """Return whether the run is idle. If not, call this again in the next loop iteration.

        The calls are counted, and after enough of them the run is assumed to be idle.
        """
        self._check_count_since_idle += 1
        if (
            self._ready_callbacks is None
        ):  # The loop's callbacks cannot be inspected, as with uvloop.
            is_idle = self._check_count_since_idle > _CHECKS_WITHOUT_INSPECTION
        else:
            # A coroutine that loops on `asyncio.sleep(0)` always has a callback, so limit the wait.
            is_spinning = self._check_count_since_idle > _CHECKS_MAX
            is_idle = is_spinning or not self._has_callback_of_run(self._ready_callbacks)
        if is_idle:
            self._check_count_since_idle = 0
            self._last_callback_before_wake_up = None
        return is_idle

    def _has_callback_of_run(self, ready: deque[asyncio.Handle]) -> bool:
        """Return whether the loop has a callback of this run, scheduled since the run was woken."""
        weak_boundary = self._last_callback_before_wake_up
        boundary = None if weak_boundary is None else weak_boundary()
        for context in newest_contexts(ready, after=boundary):
            run = context.get(current_run)
            if run is not None and run._control is self._control:
                return True
        return False
