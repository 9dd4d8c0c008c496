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
        self._check_count = 0
        """The calls of `check` since it last returned True."""
        self._newest_skipped_callback: ref[asyncio.Handle] | None = None
        """This callback and the older ones in the loop's queue do not belong to the run. The
        reference is weak, so that a callback is not kept alive after the loop has called it."""

    def skip_queued_callbacks_in_next_check(self) -> None:
        """Make `check` faster, by letting it skip the callbacks that are in the loop's queue now.

        Call this only while all of the run's coroutines are waiting. All of the queued callbacks
        then belong to other tasks.
        """
        callbacks = self._ready_callbacks
        self._newest_skipped_callback = ref(callbacks[-1]) if callbacks else None

    def check(self) -> bool:
        """Return whether all of the run's coroutines are waiting for something.

        After False, call this again in the next event-loop iteration. The calls are counted, and
        after enough of them the coroutines are assumed to be waiting.
        """
        self._check_count += 1
        if self._ready_callbacks is None:  # A loop such as uvloop hides its queue of callbacks.
            are_all_waiting = self._check_count > _CHECKS_WITHOUT_INSPECTION
        elif self._check_count > _CHECKS_MAX:
            are_all_waiting = True  # A coroutine that loops on `asyncio.sleep(0)` never waits.
        else:
            are_all_waiting = not self._has_callback_of_run(self._ready_callbacks)
        if are_all_waiting:  # The next series of checks counts from 0, and searches all callbacks.
            self._check_count = 0
            self._newest_skipped_callback = None
        return are_all_waiting

    def _has_callback_of_run(self, ready_callbacks: deque[asyncio.Handle]) -> bool:
        """Return whether one of the event loop's next callbacks would continue this run.

        Each callback has the context variables of the code that it continues. The callbacks that
        `skip_queued_callbacks_in_next_check` has excluded are not searched.
        """
        weak_reference = self._newest_skipped_callback
        newest_skipped_callback = None if weak_reference is None else weak_reference()
        if not ready_callbacks or ready_callbacks[-1] is newest_skipped_callback:
            return False  # Nothing was queued since, so the queue need not be copied.
        for context in newest_contexts(ready_callbacks, after=newest_skipped_callback):
            run_of_callback = context.get(current_run)
            # The loop also serves other tasks. Each run has a `RunControl` that identifies it.
            if run_of_callback is not None and run_of_callback._control is self._control:
                return True
        return False
