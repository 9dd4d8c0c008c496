"""The calls that middleware makes after an actor, whose exceptions Dramatiq only logs.

They store its retry, its callbacks or the next message of its pipeline, so they wait through an
outage, and their failures are collected.
"""

from collections.abc import Callable, Generator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, TypeVar

from dramatiq import ConnectionFailed
from dramatiq.middleware import Shutdown, TimeLimitExceeded

from raftq.app.errors.frozen import contextmanager
from raftq.client.consuming.follow_ups import is_rejected_as_new_task
from raftq.client.consuming.outages import OUTAGE, until_done
from raftq.protocol.errors import RaftqError

T = TypeVar("T")


@dataclass(frozen=True)
class _Continuation:
    is_stopping: Callable[[], bool]
    failures: list[Exception] = field(default_factory=list[Exception])


_continuation: Final[ContextVar[_Continuation | None]] = ContextVar("continuation", default=None)


@contextmanager
def collecting_failures(is_stopping: Callable[[], bool]) -> Generator[list[Exception]]:
    """Yield a list that receives the failures which this thread reports during the block.

    Args:
        is_stopping: Returns whether the worker is shutting down, which ends `until_continued`.
    """
    continuation = _Continuation(is_stopping)
    token = _continuation.set(continuation)
    try:
        yield continuation.failures
    finally:
        _continuation.reset(token)


def is_continuing() -> bool:
    """Return whether this thread runs the middleware after an actor."""
    return _continuation.get() is not None


def until_continued(call: Callable[[], T]) -> T:
    """Make a call. After an actor, retry it while the cluster is unavailable or full."""
    if (continuation := _continuation.get()) is None:
        return call()

    def gives_up(error: RaftqError) -> bool:
        return continuation.is_stopping() or is_rejected_as_new_task(error)

    while True:
        try:
            return until_done(call, gives_up=gives_up)
        except TimeLimitExceeded, Shutdown:
            continue  # The interrupt is meant for the actor, which has finished.


@contextmanager
def reporting_failure() -> Generator[None]:
    """Report the block's exception and raise it. An outage becomes a `ConnectionFailed`."""
    try:
        try:
            yield
        except OUTAGE as error:
            raise ConnectionFailed(error) from error
    except Exception as error:
        if (continuation := _continuation.get()) is not None:
            continuation.failures.append(error)
        raise
