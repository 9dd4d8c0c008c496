"""The App's default backoff, which the worker computes when an attempt fails.

The cluster computes a task's or a queue's own backoff. The App's default is not sent with each
task, because tasks without options take less memory in the cluster.
"""

import random

from raftq.protocol.options import Backoff


def pause_ms(backoff: Backoff, attempt: int, jitter_fraction: float | None = None) -> int:
    """Return the delay after a failed attempt. `jitter_fraction` (0 to 1) is random by default."""
    pause = backoff.pause_ms(attempt)
    part = random.random() if jitter_fraction is None else jitter_fraction
    return pause - int(pause * backoff.jitter_percent / 100 * part)
