"""Marks long polls that are only a precaution, so that their connection is pinged less often.

A busy worker keeps such a poll on every other Raft group. Pinging all of them every second would
cost the leaders a few percent of their throughput.
"""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

STANDBY_PING_SECONDS: Final = 5.0
_is_standby: Final = ContextVar("raftq_is_standby", default=False)
is_standby: Final = _is_standby.get


@contextmanager
def standby(is_enabled: bool = True) -> Generator[None]:
    token = _is_standby.set(is_enabled)
    try:
        yield
    finally:
        _is_standby.reset(token)
