"""Binds the tasks that a worker's App declares with `on=`, and keeps them bound."""

import asyncio
import logging
from collections.abc import Collection
from typing import Final

from raftq.app.application.topics import Tasks, declared_bindings, sync_bindings
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.presence import restore_bindings
from raftq.protocol.errors import Forbidden, RaftqError

_log = logging.getLogger(__name__)
_CALL_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 3.0


class Subscriptions:
    """The bindings of one worker process. Only those of its own `queues` are restored."""

    def __init__(self, client: AsyncClient, tasks: Tasks, queues: Collection[str]) -> None:
        self._client = client
        self._tasks = tasks
        self._served = [binding for binding in declared_bindings(tasks) if binding.queue in queues]
        self._has_tried = asyncio.Event()
        self._is_bound = False

    async def bind(self) -> None:
        for binding in await sync_bindings(self._client, self._tasks, _CALL_SECONDS):
            advice = "no task of the App declares it; if it is not needed: `raftq topic unbind "
            advice += f"{binding.queue} '{binding.pattern}' --name {binding.name}`"
            _log.warning("binding_left_over", extra={"advice": advice})
        self._is_bound = True

    async def try_to_bind(self) -> None:
        """Bind all tasks, or log why the cluster does not accept the bindings yet.

        The cluster may run a version without topics or be at its limit on bindings. The worker
        runs its other tasks meanwhile, and `maintain` retries.

        Raises:
            Forbidden: The worker's token does not allow bindings.
        """
        try:
            await self.bind()
        except Forbidden:
            raise
        except RaftqError as error:
            advice = "tasks with `on=` receive nothing until they are bound, which needs every "
            advice += "node to support topics; the worker retries and runs its other tasks"
            _log.warning("bindings_pending", extra={"error": str(error), "advice": advice})
        self._has_tried.set()

    async def maintain(self) -> None:
        """After the first `try_to_bind`, retry until it succeeds; then restore lost bindings."""
        await self._has_tried.wait()
        while not self._is_bound:
            await asyncio.sleep(_RETRY_SECONDS)
            try:
                await self.try_to_bind()
            except Forbidden as error:
                _log.error("bindings_forbidden", extra={"error": str(error)})
        if self._served:
            await restore_bindings(self._client, lambda: self._served)
