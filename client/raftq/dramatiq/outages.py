"""An outage in Dramatiq's words, and a count of those that each thread has met."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from dramatiq import ConnectionFailed

from raftq.client.consuming.outages import OUTAGE

outages: Final = ContextVar("outages", default=0)


@contextmanager
def noting_outage() -> Generator[None]:
    """Surround calls to the cluster."""
    try:
        yield
    except OUTAGE as error:
        outages.set(outages.get() + 1)
        raise ConnectionFailed(error) from error
