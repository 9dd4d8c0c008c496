"""Collects the failed calls of middleware, whose exceptions Dramatiq only logs."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dramatiq import ConnectionFailed

from raftq.client.consuming.outages import OUTAGE

_failures: Final[ContextVar[list[Exception] | None]] = ContextVar("failures", default=None)


@contextmanager
def collecting_failures() -> Generator[list[Exception]]:
    """Yield a list that receives the failures which this thread reports during the block."""
    failures: list[Exception] = []
    token = _failures.set(failures)
    try:
        yield failures
    finally:
        _failures.reset(token)


@contextmanager
def reporting_failure() -> Generator[None]:
    """Report the block's exception and raise it. An outage becomes a `ConnectionFailed`."""
    try:
        try:
            yield
        except OUTAGE as error:
            raise ConnectionFailed(error) from error
    except Exception as error:
        if (failures := _failures.get()) is not None:
            failures.append(error)
        raise
