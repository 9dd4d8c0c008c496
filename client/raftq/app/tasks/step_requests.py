"""The requests of a running task about its steps, which are retried throughout an outage."""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeAlias, TypeVar

from raftq.app.jobs.connections import ClusterAccess
from raftq.app.jobs.run_control import RunControl
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.outages import OUTAGE
from raftq.client.direct_calls import Inline
from raftq.protocol.errors import LeaseLost, RaftqError

T = TypeVar("T")
Request: TypeAlias = Callable[[AsyncClient], Coroutine[Any, Any, T]]
_log: Final = logging.getLogger(__name__)
_RETRY_SECONDS: Final = 0.2


def send(access: ClusterAccess, control: RunControl, request: Request[T]) -> T:
    """Send an idempotent request until it is answered, or raise LeaseLost once the lease is."""
    while True:
        try:
            return access.run(Inline(request))
        except OUTAGE as error:
            _check_may_retry(access, control, error)
        threading.Event().wait(_RETRY_SECONDS)  # The worker can interrupt this, unlike a sleep.


async def asend(access: ClusterAccess, control: RunControl, request: Request[T]) -> T:
    """Async version of `send`."""
    while True:
        try:
            return await request(await access.client())
        except OUTAGE as error:
            _check_may_retry(access, control, error)
        await asyncio.sleep(_RETRY_SECONDS)


def _check_may_retry(access: ClusterAccess, control: RunControl, error: RaftqError) -> None:
    if control.is_lost:
        raise LeaseLost("the lease was lost while the cluster was unavailable") from None
    if not access.is_live:
        raise error  # Nothing changes by itself in testing mode.
    _log.warning("step_delayed", extra={"error": str(error)})
