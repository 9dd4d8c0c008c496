"""Decides which calls give up before their deadline when their Raft group is down or full.

This applies only to an installation with several groups, whose callers can use the other groups
meanwhile. See docs/decisions/groups.md.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftq.protocol.calls import (
    Call,
    ResultCall,
)
from raftq.protocol.errors import (
    DiskFull,
    OutcomeUnknown,
    QueueFull,
    RaftqError,
    RateLimited,
    UnavailableError,
)
from raftq.protocol.fields import Consistency
from raftq.protocol.operations import Execution, Work, calls_with

DOWN_AFTER_SECONDS: Final = 3.0
"""How long calls must have failed before a group without a leader is down. With the default
settings, this covers an election and two split votes."""
RECHECK_SECONDS: Final = 0.5
"""How long a call tries a group that is down, in case it has recovered."""
_CARRIES_WORK: Final = calls_with(Work.WAITS, Work.ADDS)
_ANY_NODE_SERVES: Final = calls_with(Execution.STATUS, Execution.HISTORY)
_uses_full_timeout: Final = ContextVar("raftq_uses_full_timeout", default=False)
_full_wait_seconds: Final = ContextVar("raftq_full_wait_seconds", default=math.inf)
_is_resent: Final = ContextVar("raftq_is_resent", default=False)
FULL: Final = (QueueFull, RateLimited, DiskFull)
"""The errors of a group that answers, but has no capacity."""


def is_outage(error: RaftqError) -> bool:
    """Return whether a group could not answer, as opposed to rejecting a call or being full."""
    return isinstance(error, UnavailableError | OutcomeUnknown) and not isinstance(error, FULL)


def may_fail_fast(call: Call) -> bool:
    """Return whether a call is a read or an administrative change that no work depends on."""
    if _uses_full_timeout.get():
        return False
    return not call.wait_ms if type(call) is ResultCall else type(call) not in _CARRIES_WORK


def needs_leader(call: Call) -> bool:
    """Return whether a node without a leader may be unable to serve a call."""
    if getattr(call, "consistency", None) is Consistency.STALE:
        return bool(getattr(call, "min_index", 0))
    return type(call) not in _ANY_NODE_SERVES


@contextmanager
def full_timeout() -> Generator[None]:
    """Let the calls in a block use their whole timeout, because work depends on them."""
    token = _uses_full_timeout.set(True)
    try:
        yield
    finally:
        _uses_full_timeout.reset(token)


class WaitingWhenFull:
    """Limits how long the enqueues in a block wait for capacity, if there are several groups.

    Every spread enqueue enters such a block, and a class costs less than a generator.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds

    def __enter__(self) -> None:
        self._token = _full_wait_seconds.set(self._seconds)

    def __exit__(self, *_: object) -> None:
        _full_wait_seconds.reset(self._token)


@contextmanager
def resending() -> Generator[None]:
    """Declare that an earlier call may have executed the enqueues in a block."""
    token = _is_resent.set(True)
    try:
        yield
    finally:
        _is_resent.reset(token)


full_wait_seconds: Final = _full_wait_seconds.get
is_resent: Final = _is_resent.get
