"""Decides when a worker with `--burst` has finished."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import RaftqError, RequestError
from raftq.protocol.replies import QueueStatus
from raftq.worker.loop.app_worker import AppWorker
from raftq.worker.supervision.registration import Registration

_log = logging.getLogger(__name__)
_POLL_SECONDS: Final = 0.2
_CALL_SECONDS: Final = 5.0
_UNREACHABLE_SECONDS: Final = 60.0
"""A cron job must not wait for ever, because its successors would accumulate."""


class Burst:
    """Calls `on_idle` once the worker's queues have no work.

    If they cannot be read, it stops the worker instead.
    """

    def __init__(
        self,
        client: AsyncClient,
        app_worker: AppWorker,
        registration: Registration,
        *,
        on_idle: Callable[[], object],
    ) -> None:
        self._client = client
        self._app_worker = app_worker
        self._registration = registration
        self._on_idle = on_idle
        self.has_failed = False

    async def run(self) -> None:
        try:
            queues = await self._wait_until_idle()
        except RaftqError as error:
            _log.error("burst_failed", extra={"error": str(error)})
            self.has_failed = True
            self._app_worker.worker._drain()
        else:
            _log.info("burst_finished", extra=_remaining(queues))
            self._on_idle()

    async def _wait_until_idle(self) -> list[QueueStatus]:
        """Return the queues once two successive readings find no work and the same counts.

        The queues are not read at one instant, and a task in one can enqueue into another.
        """
        previous: list[tuple[str, int, dict[str, int]]] | None = None
        while True:
            queues = await self._read_queues()
            counts = [(queue.queue, queue.enqueued, queue.counts) for queue in queues]
            is_ready = self._registration.is_ready
            if is_ready and counts == previous and not any(map(_has_work, queues)):
                return queues
            previous = counts

    async def _read_queues(self) -> list[QueueStatus]:
        """Read the queues once this process runs no task. Retry during a short outage."""
        give_up_at = time.monotonic() + _UNREACHABLE_SECONDS
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            if self._app_worker.worker._is_busy:
                give_up_at = time.monotonic() + _UNREACHABLE_SECONDS
                continue
            try:
                names = await self._app_worker.served_queues()
                return [await self._client.queue(name, timeout=_CALL_SECONDS) for name in names]
            except RaftqError as error:
                if isinstance(error, RequestError) or time.monotonic() > give_up_at:
                    raise


def _has_work(queue: QueueStatus) -> bool:
    """A task that only waits for a limit counts as ready, and one in a paused queue does not."""
    ready = 0 if queue.settings.paused else queue.counts["ready"] + queue.parked
    return ready + queue.counts["leased"] > 0


def _remaining(queues: Sequence[QueueStatus]) -> dict[str, int]:
    states = ("scheduled", "blocked", "dead")
    return {state: sum(queue.counts[state] for queue in queues) for state in states}
