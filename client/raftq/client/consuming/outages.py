"""Calls that a worker must not give up, because what it has done would be lost."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftq.protocol.errors import OutcomeUnknown, UnavailableError

T = TypeVar("T")
OUTAGE: Final = (UnavailableError, OutcomeUnknown)
_log = logging.getLogger(__name__)
_AGAIN_SECONDS: Final = 0.5


def until_done(call: Callable[[], T]) -> T:
    """Repeat a call for as long as the cluster is away or full."""
    while True:
        try:
            return call()
        except OUTAGE as error:
            _log.warning("waiting for the raftq cluster: %s", error)
            time.sleep(_AGAIN_SECONDS)


async def until_answered(call: Callable[[], Awaitable[T]]) -> T:
    """Do what `until_done` does."""
    while True:
        try:
            return await call()
        except OUTAGE as error:
            _log.warning("waiting for the raftq cluster: %s", error)
            await asyncio.sleep(_AGAIN_SECONDS)
