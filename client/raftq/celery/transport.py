"""A kombu connection: its channels share the client of the process, and one way to be woken."""

import os
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kombu.transport import virtual

from raftq.celery.channel import Channel
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import OUTAGE
from raftq.client.consuming.temporary_queue import TemporaryQueue, drop_queue
from raftq.protocol.errors import RaftqError
from raftq.protocol.topics import Binding


class Transport(virtual.Transport):
    """What `raftq://` stands for."""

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
        self.url = replace(url, token=url.token or client.password or "")
        # Of what `inspect stats` tells, Celery hides only the password.
        client.hostname, client.password = (
            url.without_token(client.hostname),
            self.url.token or None,
        )
        self.temporary: dict[str, TemporaryQueue] = {}
        self.exclusive: set[str] = set()
        self.bindings: dict[str, dict[str, Binding]] = {}
        self.declared: dict[str, dict[str, Any]] = {}
        self._hub: Any = None
        for step in ("Mingle", "Gossip"):  # They run on brokers that they know by name.
            if module := sys.modules.get(f"celery.worker.consumer.{step.lower()}"):
                getattr(module, step).compatible_transports.add(self.driver_type)

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL for people to read."""
        token = self.url.token and f":{self.url.token if include_password else mask}@"
        return self.url.without_token(uri).replace("//", f"//{token}", 1)

    def establish_connection(self) -> Any:
        """Raise if no node answers."""
        self.url.client.cluster()
        self._process = os.getpid()
        self._woken, self._waking = socket.socketpair()
        self._waking.setblocking(False)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Give back what is unacknowledged; a forked child leaves all to its parent."""
        super().close_connection(connection)
        while self.temporary:
            self.temporary.popitem()[1].release()
        if self._process == os.getpid():
            if self._hub is not None and self._hub.poller is not None:
                self._hub.remove(self._woken)
            with suppress(RaftqError):  # Then they expire.
                for name in self.exclusive:
                    drop_queue(self.url.client, name)
        self._woken.close()
        self._waking.close()

    def wake(self) -> None:
        """Have messages delivered; for any thread."""
        with suppress(OSError):
            self._waking.send(b"!")

    def drain_events(self, connection: Any, timeout: float | None = None, **_: Any) -> None:
        """Deliver the messages that are here, or wait for one."""
        ends_at = time.monotonic() + (timeout or 0)
        while not self._deliver_all():
            self._woken.settimeout(
                None if timeout is None else max(ends_at - time.monotonic(), 1e-6)
            )
            self._woken.recv(4096)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Have a worker's loop deliver messages."""
        self._hub = loop
        loop.add_reader(self._woken, self._on_woken)
        self.wake()

    def _on_woken(self) -> None:
        self._woken.setblocking(False)
        with suppress(BlockingIOError):
            self._woken.recv(4096)
        self._deliver_all()

    def _deliver_all(self) -> bool:
        return any([channel.deliver() for channel in list(self.channels)])
