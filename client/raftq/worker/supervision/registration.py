"""Stores an App's limits, schedules, bindings and spread queues when a worker starts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from raftq.app.application.app import App
from raftq.app.application.schedules import left_over, sync_schedules
from raftq.app.codecs.client import with_codecs
from raftq.app.tasks.limits import (
    DeclaredLimits,
    declare_after_upgrade,
    declared_limits,
    sync_limits,
)
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.spread_queues import declare
from raftq.client.transport.dialling import is_unverified
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import RaftqError, RequestError
from raftq.worker.loop.settings import QueuePlan, WorkerSettings
from raftq.worker.loop.worker import Worker
from raftq.worker.supervision import link
from raftq.worker.supervision.subscriptions import Subscriptions

_log = logging.getLogger("raftq.worker.supervision.process")  # Log configurations may name it.
_PROBE_SECONDS: Final = 5.0
_POLL_SECONDS: Final = 0.1


class Registration:
    """Registers the App of one worker. The caller must `close` it.

    Args:
        notify: Receives `link.READY` and the messages about pending limits.
        is_registered: Whether a predecessor has stored the App's declarations.
        has_pending_limits: Whether it was waiting for an upgrade to declare the limits.
    """

    def __init__(
        self,
        app: App,
        settings: WorkerSettings,
        plan: QueuePlan,
        client: AsyncClient,
        worker: Worker,
        *,
        notify: Callable[[bytes], object] = lambda _message: None,
        is_registered: bool = False,
        has_pending_limits: bool = False,
    ) -> None:
        self._app = app
        self._settings = settings
        self._plan = plan
        self._client = client
        self._worker = worker
        self.notify = notify
        self.is_registered = is_registered
        self.has_pending_limits = has_pending_limits

        self.rejection: RequestError | None = None
        """The error with which the cluster rejected the App's declarations."""
        self.is_ready = False
        self.has_tried = asyncio.Event()
        """Set once the App is registered, or the cluster has been unreachable."""
        self._background: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Begin to register the App, and return once the worker may lease."""
        subscriptions = Subscriptions(self._client, self._app.tasks, self._plan.queues)
        limits = limits_of(self._app, self._plan.queues)
        limits.awaits_upgrade = self.has_pending_limits
        registering = asyncio.create_task(self._register(subscriptions, limits))
        self._background += [
            registering,
            asyncio.create_task(self._complete_limits(limits, registering)),
            asyncio.create_task(subscriptions.maintain()),
        ]
        if limits:
            await self._wait_for_limits(registering)

    async def close(self) -> None:
        await cancel_and_wait(*self._background)

    async def _wait_for_limits(self, registering: asyncio.Task[None]) -> None:
        """Wait until the cluster has the App's limits, or the worker stops.

        Only the home group has tasks with limits, so the others need not wait while it is down.
        """
        directory = self._client._directory
        while not registering.done() and not self._worker.is_stopping:
            if self._app.spread and directory.has_groups:
                directory.keep_fresh(all_groups=False)
                if directory.home.is_failing:
                    self._worker._postpone_home(registering)
                    return
            await asyncio.wait([registering], timeout=_POLL_SECONDS)

    async def _register(self, subscriptions: Subscriptions, limits: DeclaredLimits) -> None:
        """Send the App's limits, schedules and bindings to the cluster, and then report readiness.

        This retries while the cluster is unreachable. If the cluster rejects a declaration, the
        worker stops.
        """
        while True:
            try:
                cluster = await self._client.cluster(timeout=_PROBE_SECONDS)
                changes = await _declare_app(
                    self._client, self._app, subscriptions.try_to_bind, self.is_registered, limits
                )
            except RequestError as error:
                self.rejection = error
                self._worker.abandon()
                return
            except RaftqError as error:
                advice = "is the cluster running? `raftq dev` starts a local one; check the App's "
                advice += "addresses or RAFTQ_ADDRESSES"
                if is_unverified(error):
                    advice = "the nodes are running, but their certificates failed verification"
                _log.warning("cluster_unreachable", extra={"error": str(error), "advice": advice})
                self.has_tried.set()
                await asyncio.sleep(_PROBE_SECONDS)
                continue
            self.notify((link.LIMITS_PENDING if limits.awaits_upgrade else b"") + link.READY)
            fields = {
                "app": self._settings.target,
                "queues": list(self._plan.queues),
                "limits": dict(self._plan.queue_limits),
                "tasks": len(self._app.tasks),
                "concurrency": self._settings.concurrency,
                **changes,
                "cluster": cluster.cluster_id,
            }
            _log.info("worker_ready", extra=fields)
            self.is_ready = True
            self.has_tried.set()
            return

    async def _complete_limits(
        self, limits: DeclaredLimits, registering: asyncio.Task[None]
    ) -> None:
        """If the cluster is too old for the App's limits, declare them after its upgrade."""
        await asyncio.wait([registering])
        if limits.awaits_upgrade:
            await declare_after_upgrade(self._client, limits)
            self.notify(link.LIMITS_DECLARED)


def limits_of(app: App, served: Collection[str] | None = None) -> DeclaredLimits:
    return declared_limits(app.tasks.values(), served, app.spread)


async def _declare_app(
    client: AsyncClient,
    app: App,
    bind: Callable[[], Awaitable[None]],
    is_registered: bool = False,
    limits: DeclaredLimits | None = None,
) -> dict[str, object]:
    """Store the App's limits, schedules, bindings and spread queues, and return log fields.

    With `is_registered`, this process replaces a recycled one that already stored all of this. To
    keep later changes by operators and deployments, it stores no schedules and only missing limits.
    """
    client = with_codecs(client, app._codecs)  # Schedules contain arguments.
    limits, schedules = limits_of(app) if limits is None else limits, list(app.schedules.values())
    limited = await sync_limits(client, limits, replaces=not is_registered)
    changed = [] if is_registered else await sync_schedules(client, schedules)
    await bind()
    await declare(client, app.spread)
    if left := await left_over(client, app.schedules, {task.queue for task in app.tasks.values()}):
        advice = "the App no longer declares them, but the cluster still runs them: "
        advice += "once no worker of the old code is left, delete them with "
        advice += f"`raftq schedule delete {' '.join(left)}`"
        _log.warning("schedules_left_over", extra={"schedules": left, "advice": advice})
    return {"schedules": len(schedules), "schedules_changed": changed, "limits_changed": limited}


async def declare_once(app: App, queues: Collection[str] | None = None) -> int:
    """Store what a starting worker would, without running a task, and return the exit status."""
    async with app.new_async_client("worker") as client:
        bind = Subscriptions(client, app.tasks, queues=()).bind
        changes = await _declare_app(client, app, bind, limits=limits_of(app, queues))
        _log.info("app_declared", extra=changes)
    return link.EXIT_STOPPED
