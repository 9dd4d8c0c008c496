"""Tunes the cyclic garbage collector in a worker process.

Python collects the youngest generation after 700 allocations, when most new objects belong to
attempts that are still running. Imported objects are not garbage and need no scanning either.
Measured with 200 concurrent no-op tasks, the tuning reduces the CPU time per task from 49 to 36 us
for async tasks, and from 47 to 39 us in threads.
"""

import gc
from typing import Final

_AT_START: Final = gc.get_threshold()
"""Python's default thresholds. This module is imported before the App."""
_YOUNG: Final = 10_000
"""The threshold for the youngest generation. A collection takes well under a millisecond."""


def tune_garbage_collector() -> None:
    """Freeze the objects loaded so far and collect less often. Call this before the first task.

    Nothing changes if the App has set thresholds, disabled the collector or frozen objects itself.
    """
    if gc.get_threshold() != _AT_START or not gc.isenabled() or gc.get_freeze_count():
        return
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG, *_AT_START[1:])
