"""Decides which calls give up before their deadline when their Raft group is down.

This applies only to an installation with several groups, whose callers can use the other groups
meanwhile. See docs/decisions/groups.md.
"""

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


def is_outage(error: RaftqError) -> bool:
    """Return whether a group could not answer, as opposed to rejecting a call or being full."""
    is_full = isinstance(error, QueueFull | RateLimited | DiskFull)
    return isinstance(error, UnavailableError | OutcomeUnknown) and not is_full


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
