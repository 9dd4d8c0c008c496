"""Finds the queues of an App whose producers may use any queue, such as Django's `QUEUES = []`.

A cluster is often shared, and leasing another program's task delays it. So a queue is served only
after one of the App's tasks has been seen in it. A token with the role `work` may not list queues
or tasks, and then the worker relies on the queues that producers have registered.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, runtime_checkable

from raftq.client.async_client import AsyncClient
from raftq.client.consuming.queue_registry import QueueRegistry
from raftq.protocol import limits
from raftq.protocol.errors import Forbidden, RaftqError
from raftq.protocol.placement import HOME

_log = logging.getLogger(__name__)
_PAUSE_SECONDS: Final = 2.0
_PAUSE_SECONDS_PER_QUEUE: Final = 0.005
"""A search reads all queues of the cluster, so it runs less often where there are many."""
_RECHECK_SECONDS: Final = 30.0
"""How long a queue that had only other programs' tasks is skipped."""
_SAMPLE_SIZE: Final = 20


@runtime_checkable
class OpenQueueApp(Protocol):
    """An App whose tasks may be sent to queues that it does not declare."""

    @property
    def uses_any_queue(self) -> bool: ...

    def claims(self, queue: str, task_name: str) -> bool:
        """Return whether this App's workers should run such a task. This may block."""
        ...


class QueueDiscovery:
    """Passes the queues to serve to `follow`, starting from the `declared` ones."""

    def __init__(
        self,
        app: OpenQueueApp,
        client: AsyncClient,
        declared: Sequence[str],
        follow: Callable[[Sequence[str]], None],
    ) -> None:
        self._app = app
        # Such an App's tasks are never spread, so an extra group that is down does not matter.
        self._client = client.group(HOME)
        self._declared = frozenset(declared)
        self._follow = follow
        self.served = list(declared)
        self._skipped_until: dict[str, float] = {}
        self._may_list = True
        self._registry = QueueRegistry(client)
        self._claimed: dict[str, bool] = {}
        """Whether each registered queue is the App's."""

    async def run(self) -> None:
        """Search until cancelled."""
        pause_seconds = _PAUSE_SECONDS
        while True:
            try:
                count = await self.search()
                pause_seconds = max(_PAUSE_SECONDS, count * _PAUSE_SECONDS_PER_QUEUE)
            except Forbidden as error:
                advice = "only the declared queues are served; name the others with -q"
                _log.error("queues_not_listed", extra={"error": str(error), "advice": advice})
                return
            except RaftqError as error:
                _log.warning("queues_not_listed", extra={"error": str(error)})
            except Exception:
                _log.exception("queue_discovery_failed")
            await asyncio.sleep(pause_seconds)

    async def search(self) -> int:
        """Update the served queues once, and return how many queues were checked."""
        ready = await self._ready_counts()
        now = time.monotonic()
        self._skipped_until = {name: at for name, at in self._skipped_until.items() if at > now}
        served = [name for name in self.served if name in ready or name in self._declared]
        known = {*served, *self._skipped_until}
        for name, count in ready.items():
            if count and name not in known and await self._has_own_task(name):
                _log.info("queue_discovered", extra={"queue": name})
                served.append(name)
        # A lease request names a limited number of queues, in order of preference. The queues with
        # ready tasks come first, and the first one moves to the end, so that none of them starves.
        busy = [name for name in served if ready.get(name)]
        self.served = [*busy[1:], *busy[:1], *(name for name in served if not ready.get(name))]
        self._follow(self.served[: limits.QUEUES_PER_LEASE_MAX])
        return len(ready)

    async def _ready_counts(self) -> dict[str, int]:
        if self._may_list:
            try:
                return {info.queue: info.counts["ready"] for info in await self._client.queues()}
            except Forbidden:
                self._may_list = False
        for queue, name in (await self._registry.read()).items():
            if queue not in self._claimed:
                self._claimed[queue] = await asyncio.to_thread(self._app.claims, queue, name)
        counts: dict[str, int] = {}
        for queue in {*self._declared, *filter(self._claimed.get, self._claimed)}:
            with suppress(Forbidden):  # The token is restricted to other queues.
                counts[queue] = (await self._client.queue(queue)).counts["ready"]
        return counts

    async def _has_own_task(self, queue: str) -> bool:
        if not self._may_list:
            return True  # `_ready_counts` returns only the App's queues.
        read = partial(self._client.tasks_page, queue=queue, states="ready", max_count=_SAMPLE_SIZE)
        page = await read()
        while not page.tasks and page.next_after is not None:  # A page scans only so many tasks.
            page = await read(after=page.next_after)
        for name in {task.name for task in page.tasks if task.name}:
            if await asyncio.to_thread(self._app.claims, queue, name):
                return True
        if page.tasks:
            self._skipped_until[queue] = time.monotonic() + _RECHECK_SECONDS
        return False
