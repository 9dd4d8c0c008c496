"""Records how a worker process died on the tasks that it held, which the cluster cannot know."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.keeper.handle import LeftLeases
from raftq.client.groups import shared_views
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol import limits
from raftq.protocol.commands import FailItem
from raftq.protocol.errors import RaftqError
from raftq.protocol.placement import token_group

_log = logging.getLogger(__name__)
_CLOSE_SECONDS: Final = 2.0
"""How long a supervisor that exits waits for its reports."""


class CrashReports:
    """The reports of one supervisor. A lease whose report fails expires, which is a crash too.

    A report is sent after a third of the lease, when the next extension would have been due. By
    then the outcomes that the process has sent are recorded. The delay also keeps a poison task
    from killing one worker after another as fast as they can lease it.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._reports: set[asyncio.Task[None]] = set()
        self._closing = asyncio.Event()

    def add(self, left: LeftLeases, reason: str) -> None:
        report = asyncio.create_task(self._report(left, f"crashed: {reason}"))
        self._reports.add(report)
        report.add_done_callback(self._reports.discard)

    async def close(self, may_wait: bool) -> None:
        self._closing.set()
        if self._reports and may_wait:
            await asyncio.wait(self._reports, timeout=_CLOSE_SECONDS)
        await cancel_and_wait(*self._reports)

    async def _report(self, left: LeftLeases, error: str) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._closing.wait(), self._lease_seconds / 3)
        by_group: dict[int, list[FailItem]] = {}
        for token in left.tokens:
            item = FailItem(token, error, delay_ms=0, is_crash=True)
            by_group.setdefault(token_group(token), []).append(item)
        shared_views.load()  # The extra groups must be reachable while the home group is down.
        try:
            async with AsyncClient(name="supervisor", **left.connection) as client:
                await asyncio.gather(*[self._send(client, items) for items in by_group.values()])
        except RaftqError as problem:
            _log_failure(problem)

    async def _send(self, client: AsyncClient, items: Sequence[FailItem]) -> None:
        try:
            for start in range(0, len(items), limits.SETTLED_AT_ONCE):
                batch = items[start : start + limits.SETTLED_AT_ONCE]
                await client.fail_many(batch, timeout=self._lease_seconds)
        except RaftqError as problem:
            _log_failure(problem)


def _log_failure(problem: RaftqError) -> None:
    advice = "the tasks of the process run again when their leases expire"
    _log.warning("crash_not_reported", extra={"error": str(problem), "advice": advice})
