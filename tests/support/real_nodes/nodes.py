"""Helpers that talk to real nodes over plain HTTP and wait for a cluster."""

import http.client
import itertools
import json
import signal
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast
from uuid import uuid4

from raftq.client import Client, Conflict
from raftq.core.state.state_hash import FIRST
from raftq.local_cluster import LocalCluster, NodeProcess

WAIT_SECONDS = 40.0
_numbers = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Answer:
    """One HTTP answer; header names are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> dict[str, Any]:
        """The body, which must be a JSON object."""
        value: object = json.loads(self.body)
        assert isinstance(value, dict)
        return cast("dict[str, Any]", value)

    def problem(self, status: int, code: str) -> dict[str, Any]:
        """Check that this is the given error, well-formed, and return its body."""
        assert self.status == status, (self.status, self.body)
        assert self.headers["content-type"] == "application/problem+json"
        body = self.json
        assert body["code"] == code, body
        assert body["status"] == status, body
        assert body["type"] == f"urn:raftq:error:{code}"
        assert body["title"] and body["detail"]
        assert ("retry-after" in self.headers) == (status in {429, 503, 507})
        return body


def call(
    node: NodeProcess,
    method: str,
    path: str,
    body: object = None,
    headers: Mapping[str, str] | None = None,
    timeout: float = 30.0,
) -> Answer:
    """Make one HTTP request on a connection of its own; bytes are sent as they are."""
    host, _, port = node.http.rpartition(":")
    connection = http.client.HTTPConnection(host, int(port), timeout=timeout)
    try:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        connection.request(method, path, data, dict(headers or {}))
        response = connection.getresponse()
        names = {name.lower(): value for name, value in response.getheaders()}
        return Answer(response.status, names, response.read())
    finally:
        connection.close()


def raw_socket(address: str, timeout: float = 10.0) -> socket.socket:
    """Return a connected socket for `host:port`."""
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout)


def read_to_end(sock: socket.socket) -> bytes:
    """Return everything until the other side closes; a reset counts as an end."""
    received = bytearray()
    try:
        while piece := sock.recv(65_536):
            received += piece
    except ConnectionError:
        pass
    return bytes(received)


def new_queue(prefix: str = "q") -> str:
    """Return the name of a queue that no other test uses."""
    return f"{prefix}-{next(_numbers)}-{uuid4().hex[:8]}"


def wait_until(
    condition: Callable[[], bool],
    what: str,
    seconds: float = WAIT_SECONDS,
    pause_seconds: float = 0.01,
) -> None:
    """Poll a condition until it holds, and fail with a description at the deadline."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for {what}"
        time.sleep(pause_seconds)


def gauge(node: NodeProcess, name: str) -> float:
    """Return the value of a metric that has no labels."""
    lines = call(node, "GET", "/metrics").body.decode().splitlines()
    (value,) = (line.split()[1] for line in lines if line.startswith(f"{name} "))
    return float(value)


def follower_of(cluster: LocalCluster) -> NodeProcess:
    """Return a node that runs and does not lead."""
    leader = cluster.wait_leader()
    return next(node for node in cluster.nodes if node is not leader and node.is_running)


def state_hash(cluster: LocalCluster) -> str:
    """Return the state hash, once all running nodes have applied the same.

    A new cluster is ready before it applies its first entry, which changes the hash. Waiting for
    that entry makes the result comparable with a later one.
    """
    states: set[tuple[object, object]] = set()

    def agreed() -> bool:
        views = [node.view() for node in cluster.nodes if node.is_running]
        states.clear()
        states.update((view["applied_index"], view["state_hash"]) if view else (None, None)
                      for view in views)  # fmt: skip
        return len(states) == 1 and next(iter(states))[1] not in (None, f"{FIRST:016x}")

    wait_until(agreed, "nodes that agree")
    return str(states.pop()[1])


def heal(cluster: LocalCluster) -> None:
    """Restart and resume all nodes, whatever a test did to them."""
    for node in cluster.nodes:
        if node.is_running:
            node.send(signal.SIGCONT)
        else:
            node.start()
    cluster.wait_ready(60)


def make_leader(client: Client, node: NodeProcess) -> None:
    """Transfer leadership as soon as a node that has just started is able to lead."""

    def leads() -> bool:
        with suppress(Conflict):
            return bool(client.transfer_leadership(node.id))
        return False

    wait_until(leads, f"{node.id} to lead")
