"""A connection to the leader that carries one small call at a time, on the caller's own thread.

Only errors of the system and of the protocol become `ConnectionLost`. An exception from a signal
handler must reach the caller, even if it is a `TimeoutError`, so no wait relies on one.
"""

import errno
import math
import select
import socket
import ssl
import sys
from collections.abc import Callable
from typing import Any, Final, Protocol, cast

import msgpack

from raftq.client.transport.attempt_timeout import LEADER_FACTOR
from raftq.client.transport.clock import monotonic
from raftq.client.transport.connection import ATTEMPT_SECONDS
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import dial_blocking
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.client.transport.pending_calls import reply_from_wire
from raftq.client.transport.slow_transfers import IdleTimeout
from raftq.common.addresses import address_text
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, ConnectionLost
from raftq.protocol.replies import HelloReply
from raftq.protocol.wire import codec

CALL_BYTES_MAX: Final = 15_000
"""A request of this size fits into one TLS record and into an empty send buffer."""
_READ_BYTES: Final = 64 * limits.KIB
_PING_SECONDS: Final = ATTEMPT_SECONDS / 2
"""A node is pinged after this much silence, and abandoned if the silence lasts as long again."""
_POLL_SECONDS: Final = _PING_SECONDS / 3
"""This bounds the delay of an interrupt and of `is_closing`."""
_BROKE: Final = "the connection to the node broke before the reply arrived"


class _Poller(Protocol):
    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]: ...


class DirectConnection:
    """A connection that has completed its handshake. Only one thread may use it at a time.

    After any exception from a method, the caller must close it.

    Args:
        is_closing: Returns whether another thread is closing the client, which ends a call.

    Raises:
        OSError, RaftqError: The node cannot be reached, rejects the client, or is not admitted.
    """

    def __init__(
        self,
        address: Address,
        name: str,
        credentials: ClientCredentials,
        endpoints: Endpoints,
        is_closing: Callable[[], bool],
    ) -> None:
        self.address: Final = address
        self.next_id = 1
        self._endpoints = endpoints
        self._is_closing = is_closing
        self._is_leaving = False
        self._hello = credentials.hello_params(name)
        self._cluster_id = ""
        self._unpacker = codec.new_reply_unpacker()
        self._last_progress_at = -math.inf
        self._socket = dial_blocking(address, credentials, ATTEMPT_SECONDS)
        try:
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._socket.setblocking(False)
            self._poller = _poller_of(self._socket)
            now = monotonic()
            error, result = self.exchange(self._hello_frame(), now, now + ATTEMPT_SECONDS)
            if error is not None:
                raise codec.error_from_wire(error)
            hello = reply_from_wire(HelloReply, result)
            endpoints.identity.admit(address, hello)
            endpoints.learn(hello.nodes, hello.leader)
            self._cluster_id = hello.cluster_id
            self.takes_idempotency_keys: Final = hello.takes_marks
        except BaseException:
            self.close()
            raise

    def is_usable(self) -> bool:
        """Handle what arrived since the last call, and return whether the node still leads.

        A request that is sent into a closed connection would have an unknown outcome.
        """
        try:
            while self._poller.poll(0):
                self._receive(0)
        except ConnectionLost:
            return False
        if self._cluster_id != self._endpoints.identity.cluster_id:
            return False
        return not self._is_leaving and self._endpoints.leads(self.address)

    def exchange(
        self, frame: bytes, due_at: float, deadline: float, idle: IdleTimeout | None = None
    ) -> tuple[object, object]:
        """Send a request with the id `next_id`, and return the (error, result) of its response.

        It abandons the request by the rules in `attempt_timeout.py`. `due_at` is when the node
        could first reply: now, or at the end of the call's own wait.

        Raises:
            ConnectionLost, CommitTimeout: No response came, and the call may have been executed.
        """
        call_id = self._send(frame)
        now = received_at = monotonic()
        pinged_at: float | None = None
        while True:
            if wait_until_readable(self._poller, min(deadline - now, _POLL_SECONDS)):
                if (response := self._receive(call_id)) is not None:
                    return response
                now = received_at = monotonic()
                pinged_at = None
                if idle is not None:
                    deadline = idle.extend(deadline, self._last_progress_at)
            else:
                now = monotonic()
                if pinged_at is not None and now >= pinged_at + _PING_SECONDS:
                    break
                if pinged_at is None and now >= received_at + _PING_SECONDS:
                    pinged_at = now
                    self._send(self._hello_frame())
            factor = LEADER_FACTOR if self._endpoints.leads(self.address) else 1
            if now >= min(deadline, max(due_at, self._last_progress_at) + factor * ATTEMPT_SECONDS):
                break
            if self._is_closing():
                raise ConnectionLost("this client was closed before the reply arrived")
        raise CommitTimeout(f"{address_text(self.address)} did not answer in time")

    def _send(self, frame: bytes) -> int:
        """Send a request, and return its id."""
        self.next_id += 1
        try:
            if self._socket.send(frame) == len(frame):
                return self.next_id - 1
        except OSError as error:
            if error.errno is None:
                raise
        raise ConnectionLost(_BROKE)

    def _receive(self, call_id: int) -> tuple[object, object] | None:
        """Read once, and return the response to a call if it is now complete."""
        try:
            data = self._socket.recv(_READ_BYTES)
        except OSError as error:
            if error.errno is None:
                raise
            if error.errno == errno.EAGAIN or isinstance(error, ssl.SSLWantReadError):
                return None
            data = b""
        if not data:
            raise ConnectionLost(_BROKE)
        try:
            self._unpacker.feed(data)
            messages: list[Any] = list(self._unpacker)
        except ValueError, TypeError, msgpack.UnpackException:
            raise ConnectionLost("the server does not speak the native protocol") from None
        if not messages:  # A large reply is still arriving.
            self._last_progress_at = monotonic()
        response: tuple[object, object] | None = None
        for message in messages:
            match message:
                case [1, answered, failure, result] if isinstance(answered, int):
                    if answered == call_id:  # Otherwise it answers a ping.
                        response = failure, result
                case [2, str(method), params] if isinstance(params, list):
                    self._is_leaving = self._is_leaving or method == "shutting_down"
                    if self._endpoints.identity.accepts(self.address, self._cluster_id):
                        self._endpoints.on_notification(
                            self.address, method, cast("list[object]", params)
                        )
                case _:
                    raise ConnectionLost("the node closed the connection")
        return response

    def _hello_frame(self) -> bytes:
        return codec.encode([0, self.next_id, "hello", self._hello])

    def close(self) -> None:
        """Close this process's descriptor, which does not affect a process that shares it."""
        self._socket.close()


def _poller_of(connected: socket.socket) -> _Poller:
    if sys.platform == "win32":
        raise OSError("Windows has no `poll`, so all calls use the event loop's connection")
    poller = select.poll()
    poller.register(connected, select.POLLIN)
    return poller


def wait_until_readable(poller: _Poller, seconds: float) -> bool:
    """A worker may interrupt this function at any time, like `thread_bridge.wait_for_lock`."""
    # If a signal handler outlasts the timeout, `poll` returns without checking the socket again.
    return bool(poller.poll(max(seconds, 0) * 1_000) or poller.poll(0))
