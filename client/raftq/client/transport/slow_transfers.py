"""Lets a call outlast its timeout while its request or its reply is being transferred.

A timeout that an application sets always ends the call. raftq's own retry loops, such as the one
that sends a worker's results, use the timeout only to notice an outage. If it ended a slow
transfer, they would send the same data again behind its first copy, and might never finish.
"""

import math
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final

from msgspec import Struct

_seconds_max: Final = ContextVar("raftq_slow_transfer_seconds_max", default=0.0)


def allow_slow_transfers(seconds_max: float = math.inf) -> AbstractContextManager[object]:
    """Count the timeout of each call in a block from the latest progress of its transfer.

    `seconds_max` is what remains of the application's own timeout, if it has one.
    """
    return _seconds_max.set(seconds_max)  # The token resets the variable when the block ends.


class IdleTimeout(Struct, frozen=True, gc=False):
    """The timeout of a call within `allow_slow_transfers`."""

    began_at: float
    seconds: float
    ends_at: float

    def extend(self, deadline: float, progress_at: float) -> float:
        if progress_at <= self.began_at:
            return deadline
        return max(deadline, min(progress_at + self.seconds, self.ends_at))


def idle_timeout(began_at: float, timeout: float) -> IdleTimeout | None:
    """Return how progress extends the deadline of a new call, or None if it does not."""
    seconds_max = _seconds_max.get()
    return IdleTimeout(began_at, timeout, began_at + seconds_max) if seconds_max else None
