"""Start, drain and stop a node's native and HTTP listeners."""

import asyncio
import ssl
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from tornado.httputil import HTTPConnection

from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.consensus.contract import Replica
from raftq.consensus.peers.network import listen_on
from raftq.node.runtime import GrowthCollector
from raftq.protocol.replies import ClusterStatus, HelloReply
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION
from raftq.server.access.authentication import Access, Authenticator, node_tokens
from raftq.server.admission.reserve import Reserve
from raftq.server.backups import Backups
from raftq.server.dashboard.overview import Dashboard
from raftq.server.dashboard.routes import routes
from raftq.server.history.link import HistoryConfig
from raftq.server.history.upkeep import Upkeep
from raftq.server.http.application import application
from raftq.server.http.handler import HttpContext
from raftq.server.http.listener import BoundedHttpServer, HttpTimeouts
from raftq.server.monitoring.metrics import Metrics
from raftq.server.native.connection import NativeContext, NativeTimeouts
from raftq.server.native.listener import NativeServer
from raftq.server.service import Service

_TICK_SECONDS: Final = 0.25
_DRAIN_POLL_SECONDS: Final = 0.01
_HISTORY_STOP_SECONDS: Final = 2.0
_LINGER_SECONDS: Final = 0.25
"""How long a stopping node keeps serving idle keep-alive connections, so that their next response
can announce that the connection will close."""


class Server:
    """The native and HTTP listeners of one node.

    `new_id` generates ids for tasks that arrive without one. See `Service` for `reserve` and
    `random`.
    """

    def __init__(
        self,
        replica: Replica,
        cluster_status: Callable[[], ClusterStatus],
        reserve: Reserve,
        new_id: Callable[[], bytes],
        random: Random,
        version: str,
        http_timeouts: HttpTimeouts | None = None,
        native_timeouts: NativeTimeouts | None = None,
        access: Access | None = None,
        history: HistoryConfig | None = None,
    ) -> None:
        self._replica = replica
        self._cluster_status = cluster_status
        access = access or Access()
        tokens = partial(node_tokens, access.tokens)
        self.service = Service(replica, cluster_status, reserve, random, history, tokens)
        self._upkeep = Upkeep(
            replica, self.service.history, until_applied=self.service.queries.results.until_applied
        )
        self._background: list[asyncio.Task[None]] = []
        self.metrics = Metrics(
            replica, version, self.service.queries.workers, self.service.problems, tokens
        )
        authenticator = Authenticator(access, self.metrics.count_rejection)
        native_timeouts = native_timeouts or NativeTimeouts()
        self.native = NativeServer(
            NativeContext(self.service, self._greet, self.metrics, authenticator, native_timeouts)
        )
        if authenticator.tokens is not None:
            end_revoked = partial(self.service.events.end_revoked, authenticator.is_valid)
            authenticator.tokens.on_change.append(end_revoked)
        self.backups = Backups(
            replica, self.service, version, wall_ms=lambda: time.time_ns() // 1_000_000
        )
        self._open_requests: set[HTTPConnection] = set()
        http_timeouts = http_timeouts or HttpTimeouts()
        context = HttpContext(
            self.service,
            replica,
            self.metrics,
            new_id,
            version,
            self._open_requests,
            http_timeouts.body,
            self.backups,
            authenticator,
        )
        self._dashboard = Dashboard(replica, self.service, cluster_status)
        self.http = BoundedHttpServer(
            application(context, routes(self._dashboard)),
            http_timeouts,
            context,
        )
        self._ca = access.ca
        self.use_tls(access.tls)
        self._tick_timer: asyncio.TimerHandle | None = None
        self._collector = GrowthCollector()
        self.metrics.add_gauge(
            "raftq_connections", "Native connections.", lambda: len(self.native.connections)
        )
        self.metrics.add_gauge(
            "raftq_event_subscriptions",
            "Subscriptions to events.",
            lambda: len(self.service.events.subscriptions),
        )
        self.metrics.add_counter(
            "raftq_event_subscriptions_lost",
            "Subscriptions rejected or closed with events_lost since the node started.",
            lambda: self.service.events.cut_off_total,
        )
        self.metrics.add_gauge(
            "raftq_schedule_overdue_seconds",
            "The age of the oldest due tick that has not fired. Reported by the leader.",
            lambda: self.service.firing.overdue_ms() / 1_000,
        )
        self.metrics.add_gauge(
            "raftq_waiters",
            "Lease requests that are waiting for a task.",
            lambda: self.service.waiters.waiting,
        )
        self.metrics.add_gauge(
            "raftq_results_waiting",
            "Requests that are waiting for a task to finish or for a log entry.",
            lambda: self.service.queries.results.waiting,
        )

    def use_tls(self, context: ssl.SSLContext | None) -> None:
        """Use this TLS context for new connections. Open connections are not affected."""
        self.native.use_tls(context)
        self.http.use_tls(context)
        self._dashboard.relay.use_tls(context is not None, self._ca)

    def start_history(self) -> None:
        self.service.history.start()
        jobs = (
            self.service.audit.restore(),
            self._dashboard.charts.restore(time.time()),
            self._upkeep.fill_gaps(),
            self._upkeep.refill(),
            self.service.result_release.run(),
            self.service.erasing.compact_log(),
        )
        self._background = [asyncio.create_task(job) for job in jobs]

    def start_native(self, address: tuple[str, int]) -> None:
        listen_on(self.native, *address)

    def start_http(self, address: tuple[str, int]) -> None:
        listen_on(self.http, *address)
        if self._tick_timer is None:
            self._tick(asyncio.get_running_loop().time())

    async def drain(self, deadline: float) -> None:
        """Redirect clients to other nodes, and let running requests finish until the deadline.

        Requests on open connections are still served, but new connections are not accepted.
        """
        loop = asyncio.get_running_loop()
        self.service.shut_down(deadline)
        self.http.disable_keep_alive()
        self.native.notify_all("shutting_down")
        self.native.stop()
        self.http.stop()
        linger_until = min(loop.time() + _LINGER_SECONDS, deadline)
        while loop.time() < linger_until or (self.is_busy and loop.time() < deadline):
            await asyncio.sleep(_DRAIN_POLL_SECONDS)

    @property
    def is_busy(self) -> bool:
        """Whether a request is running or a response has not been sent yet."""
        return bool(self.service.calls_running or self.native.calls_running or self._open_requests)

    async def stop(self) -> None:
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.native.stop()
        self.http.stop()
        await self.service.events.stop()
        await self.native.close_connections()
        await self.http.close_all_connections()
        await self.backups.stop()
        if self._background:
            await cancel_and_wait(*self._background)
            await self.service.history.stop(_HISTORY_STOP_SECONDS)

    def _greet(self) -> HelloReply:
        status, groups = self._cluster_status(), self.service.machine.groups
        # Otherwise, a new client would later be notified of what its handshake contained.
        self.native.notify_new_members(self._replica)
        return HelloReply(
            NATIVE_PROTOCOL_VERSION,
            status.node,
            status.cluster_id,
            status.leader,
            status.nodes,
            takes_marks=True,
            takes_give_up=True,
            group=groups.number,
            has_groups=bool(groups.extra),
        )

    def _tick(self, due: float) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        self._dashboard.charts.sample(time.time())
        self.service.problems.backlogs.sample()
        self._collector.observe(self._replica.machine.parked_tenants)
        if self.native.connections:
            self.native.notify_new_members(self._replica)
        self.metrics.loop_lag.set(max(now - due, 0.0))
        self._tick_timer = loop.call_later(_TICK_SECONDS, self._tick, now + _TICK_SECONDS)
