"""The kombu transport. Its channels share the process's client and one wake-up socket."""

import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from kombu.exceptions import OperationalError
from kombu.transport import virtual

from raftq.celery import sending
from raftq.celery.channel import Channel
from raftq.celery.options import TransportOptions, warn_of_connection_options
from raftq.celery.queues import DeclaredQueues, Router
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import OUTAGE
from raftq.client.consuming.presence import raftq_version
from raftq.client.transport.forks import PerProcess

_DELIVERIES_PER_ITERATION: Final = 200


class _Wakeup:
    """The sockets with which the client's thread wakes the thread that delivers messages."""

    def __init__(self) -> None:
        self.reader, self.writer = socket.socketpair()
        self.writer.setblocking(False)
        self.hub: Any = None


class Transport(virtual.Transport):
    """The kombu transport for `broker_url = "raftq://…"`.

    The URL is `raftq://:TOKEN@n1:7601,n2:7601/PREFIX?tls_ca=FILE&timeout=30s&lease=30s`. Every part
    is optional. The addresses, token and CA default to the environment, and the durations to 30
    seconds. The prefix separates the queues and keys of programs that share a cluster.
    """

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "raftq"
    connection_errors: Any = (*OUTAGE, *virtual.Transport.connection_errors)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        url = ClusterUrl.parse(";".join(client.alt or [client.hostname]))
        warn_of_connection_options(client)
        self.options = TransportOptions.parse(client.transport_options)
        self.url = self.options.prefixed(replace(url, token=url.token or client.password or ""))
        # In the output of `inspect stats`, Celery hides only the password.
        client.hostname = url.without_token(client.hostname)
        client.password = self.url.token or None
        client.alt = [url.without_token(each) for each in client.alt]
        self.router = Router(self.url)
        self.queues = DeclaredQueues(self.url, self.router)
        self._wakeup = PerProcess(_Wakeup)
        self._turn = 0
        for step in ("Mingle", "Gossip"):  # These steps run only on a fixed list of transports.
            if module := sys.modules.get(f"celery.worker.consumer.{step.lower()}"):
                getattr(module, step).compatible_transports.add(self.driver_type)
        self.framework = "kombu"
        if "celery.worker.consumer" in sys.modules:
            from raftq.celery.outcomes import observe_requests  # It needs Celery.

            observe_requests()
            self.framework = "celery"

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL for display."""
        token = self.url.token and f":{self.url.token if include_password else mask}@"
        return self.url.without_token(uri).replace("//", f"//{token}", 1)

    def driver_version(self) -> Any:
        return raftq_version() or super().driver_version()

    @sending.waits_in_continuation
    def establish_connection(self) -> Any:
        """Raise an error if no node responds."""
        try:
            self.url.client.cluster()
        except OUTAGE as error:
            # kombu reconnects for a worker's heartbeat indefinitely, which would block a shutdown.
            is_final = sending.is_main_thread_of_worker() and sending.is_shutdown_overdue(self.url)
            if is_final and not sending.is_continuation.get():
                raise OperationalError(str(error)) from error
            raise
        self._wakeup = PerProcess(_Wakeup)
        self._wakeup.get()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Requeue unacknowledged messages. A forked child leaves its parent's messages alone."""
        super().close_connection(connection)
        self.queues.close()
        self.unregister_from_event_loop(connection, None)
        for wakeup in self._wakeup.all():
            wakeup.reader.close()
            wakeup.writer.close()

    def wake(self) -> None:
        """Trigger the delivery of messages. Thread-safe."""
        with suppress(OSError):
            self._wakeup.get().writer.send(b"!")

    def drain_events(self, connection: Any, timeout: float | None = None, **_: Any) -> None:
        """Deliver one message, or wait for one. Callers count the calls to count messages."""
        ends_at = time.monotonic() + (timeout or 0)
        reader = self._wakeup.get().reader
        while not self._deliver_one():
            reader.settimeout(None if timeout is None else max(ends_at - time.monotonic(), 1e-6))
            reader.recv(4096)

    def _deliver_one(self) -> bool:
        channels = list(self.channels)
        for _ in channels:
            self._turn += 1
            if channels[self._turn % len(channels)].deliver():
                return True
        return False

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver messages from a worker's event loop."""
        wakeup = self._wakeup.get()
        wakeup.hub = loop
        loop.add_reader(wakeup.reader, self._on_woken)
        self.wake()

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        wakeup = self._wakeup.get()
        if wakeup.hub is not None and wakeup.hub.poller is not None:
            wakeup.hub.remove(wakeup.reader)
        wakeup.hub = None

    def _on_woken(self) -> None:
        reader = self._wakeup.get().reader
        reader.setblocking(False)
        with suppress(BlockingIOError):
            reader.recv(4096)
        # Subscriptions go first, so that a revoke overtakes its task after a worker was busy.
        channels: Any = self.channels
        for channel in sorted(list[Channel](channels), key=lambda each: not each.has_subscription):
            if all(channel.deliver() for _ in range(_DELIVERIES_PER_ITERATION)):
                self.wake()
