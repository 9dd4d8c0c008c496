"""Detects when the coroutines of one run have come to rest: all of them wait for something."""

import asyncio
from collections import deque
from contextvars import Context
from typing import Final, Protocol
from weakref import ref

from raftq.app.jobs.run_control import RunControl, current_run

_CHECKS_MAX: Final = 100
"""After this many event-loop iterations, a coroutine that spins counts as being at rest."""
_BLIND_CHECKS: Final = 20
"""The iterations to wait on a loop such as uvloop, whose ready callbacks cannot be inspected. They
let an outcome propagate through nested `gather` calls and task groups."""


class _Callback(Protocol):
    _context: Context


class RestDetector:
    """Looks for the run's callbacks among those that the event loop is about to call.

    asyncio has no public way to do that. Waiting for a fixed number of iterations instead would
    cost more than a step's request, and would be too short for deeply nested coroutines.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, control: RunControl) -> None:
        ready = getattr(loop, "_ready", None)
        self._ready: Final[deque[_Callback] | None] = ready if isinstance(ready, deque) else None
        self._control: Final = control
        self._checks = 0
        self._newest: ref[_Callback] | None = None
        """The newest callback when the run was last woken. The older ones are not its own."""

    def note_wake_up(self) -> None:
        """Call this before a coroutine of a run that is at rest continues."""
        self._newest = ref(self._ready[-1]) if self._ready else None

    def check(self) -> bool:
        """Return whether the run is at rest. If not, call this again in the next iteration."""
        self._checks += 1
        if self._ready is None:
            is_at_rest = self._checks > _BLIND_CHECKS
        else:
            is_at_rest = self._checks > _CHECKS_MAX or not self._has_callback(self._ready)
        if is_at_rest:
            self._checks, self._newest = 0, None
        return is_at_rest

    def _has_callback(self, ready: deque[_Callback]) -> bool:
        newest = self._newest and self._newest()
        for callback in reversed(ready.copy()):  # Other threads may append to it.
            if callback is newest:
                break
            run = callback._context.get(current_run)
            if run is not None and run._control is self._control:
                return True
        return False
