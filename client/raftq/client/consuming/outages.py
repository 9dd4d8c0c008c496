"""Retries for calls that must outlast an outage, because finished work would otherwise be lost."""

import logging
import time
from collections.abc import Callable
from typing import Final, TypeVar

from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol.errors import OutcomeUnknown, RaftqError, UnavailableError

T = TypeVar("T")
OUTAGE: Final = (UnavailableError, OutcomeUnknown)
_log = logging.getLogger(__name__)
_RETRY_SECONDS: Final = 0.5


def until_done(
    call: Callable[[], T], *, gives_up: Callable[[RaftqError], bool] = lambda _: False
) -> T:
    """Retry a call while the cluster is unavailable or full, or until `gives_up` is true."""
    while True:
        try:
            with allow_slow_transfers():
                return call()
        except OUTAGE as error:
            if gives_up(error):
                raise
            _log.warning("waiting for the raftq cluster: %s", error)
            time.sleep(_RETRY_SECONDS)
