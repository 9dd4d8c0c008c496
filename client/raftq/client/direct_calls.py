"""Runs the calls of a blocking client on the caller's own thread, while it is the only caller.

Handing a call to the client's event loop and back costs two thread switches and six event-loop
iterations. A single caller therefore gets a connection of its own to the leader. It makes only the
first attempt of a call there: the event loop does every retry, so that its rules exist only once.
Threads that compete share the event loop's connection, where their calls are batched.
"""

import copy
import select
import socket
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, TypeVar

from msgspec import Struct

from raftq.client.async_client import AsyncClient, ClusterRoute
from raftq.client.groups.directory import Directory
from raftq.client.groups.routing import route as route_to_groups
from raftq.client.thread_bridge import ThreadBridge
from raftq.client.transport.clock import monotonic
from raftq.client.transport.direct_connection import CALL_BYTES_MAX, DirectConnection
from raftq.client.transport.endpoints import Address
from raftq.client.transport.frames import call_bytes, frame_of
from raftq.client.transport.pending_calls import reply_from_wire
from raftq.client.transport.retries import FailedCall, checked_reply, identify
from raftq.client.transport.slow_transfers import idle_timeout
from raftq.protocol import limits
from raftq.protocol.calls import Call, may_wait
from raftq.protocol.errors import (
    OutcomeUnknown,
    QueueFull,
    RaftqError,
    RateLimited,
    UnavailableError,
)
from raftq.protocol.fields import Consistency
from raftq.protocol.operations import CHANGES_NOTHING, REPLY_OF
from raftq.protocol.wire import codec

R = TypeVar("R")
_CALLS_BEFORE_CONNECTING: Final = 3
"""A program that makes fewer calls does not open a second connection."""
_SHARING_SECONDS: Final = 0.1
"""How long threads share the event loop's connection after two calls have overlapped."""
_RECONNECT_SECONDS: Final = 5.0
_TASKS_MAX: Final = 32
"""A larger batch is probably too large, and is not encoded twice to find that out."""


class Inline(Struct, Generic[R], eq=False):
    """Wraps an argument of `Client.run` that may run on the caller's thread.

    Its coroutine must not need an event loop, and so may await only enqueues, acks and reads.
    """

    call: Callable[[AsyncClient], Coroutine[Any, Any, R]]

    def __call__(self, client: AsyncClient) -> Coroutine[Any, Any, R]:
        return self.call(client)


class DirectCalls:
    """The direct connection of one blocking client, and the `CallTransport` on top of it.

    Like `ThreadBridge`, it takes no lock, because a signal handler may make a call in the middle of
    another one. A caller that is alone in `_callers` owns the connection.
    """

    def __init__(self, client: AsyncClient, route: ClusterRoute, bridge: ThreadBridge) -> None:
        self._client = client
        self._route = route
        self._bridge = bridge
        self._direct_client = copy.copy(client)
        self._direct_client._use_transport(self, self._route_on_loop)
        self._callers: Final[dict[object, None]] = {}
        self._connection: DirectConnection | None = None
        self._calls = 0
        self._shared_until = 0.0
        self._connect_at = 0.0
        """The earliest time of the next connection attempt. It is infinite during one."""
        self.is_closed = False

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        """Run a coroutine that awaits nothing but requests, and return its result."""
        caller = object()
        try:
            self._callers[caller] = None
            if len(self._callers) > 1:
                self._shared_until = monotonic() + _SHARING_SECONDS
            elif monotonic() >= self._shared_until and self._is_ready():
                try:
                    call(self._direct_client).send(None)
                except StopIteration as finished:
                    result: R = finished.value
                    return result
                raise AssertionError("an inline coroutine awaited the event loop")
            return self._bridge.run(lambda: call(self._client))
        finally:
            self._callers.pop(caller, None)
            if self.is_closed:
                self.end()

    def _is_ready(self) -> bool:
        """Return whether the connection can take a call. Otherwise, open one in the background."""
        if socket.socket.__module__ != "socket" or not hasattr(select, "poll"):
            # With gevent or eventlet, switching to the event loop is cheap. Windows has no `poll`.
            return False
        if self._connection is not None:
            try:
                if self._connection.is_usable():
                    return True
            except BaseException:
                self._disconnect()
                raise
            self._disconnect()
        self._calls += 1
        is_due = self._calls >= _CALLS_BEFORE_CONNECTING and monotonic() >= self._connect_at
        if is_due and (leader := self._route.endpoints.healthy_leader()) is not None:
            self._connect_at = float("inf")
            thread = threading.Thread(
                target=self._connect, args=[leader], name="raftq-connect", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # The system has no more threads, or the interpreter is exiting.
                self._connect_at = monotonic() + _RECONNECT_SECONDS
        return False

    def _connect(self, leader: Address) -> None:
        route = self._route
        try:
            self._connection = DirectConnection(
                leader, route.name, route.credentials, route.endpoints, lambda: self.is_closed
            )
        except OSError, RaftqError:  # The shared connection reports what is wrong.
            self._connect_at = monotonic() + _RECONNECT_SECONDS
        if self.is_closed:
            self.end()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._calls, self._connect_at = 0, 0.0
            connection.close()

    def end(self) -> None:
        """Close the connection, now or when its caller notices. Any thread may call this."""
        self.is_closed = True
        if not self._callers:
            self._disconnect()

    def end_after_fork(self) -> None:
        self._callers.clear()
        self.end()

    async def _route_on_loop(
        self, directory: Directory, call: Call, timeout: float, home_reply: object | None
    ) -> object:
        return self._bridge.run(lambda: route_to_groups(directory, call, timeout, home_reply))

    # ------------------------------------------------------------ CallTransport

    @property
    def is_connected(self) -> bool:
        return self._connection is not None

    async def close(self) -> None:
        self.end()

    async def call(self, call: Call, timeout: float) -> object:
        """Execute a call. This blocks the thread instead of suspending."""
        connection, route = self._connection, self._route
        is_stale = getattr(call, "consistency", None) is Consistency.STALE
        is_large = len(getattr(call, "tasks", ())) > _TASKS_MAX
        if connection is None or is_stale or is_large:
            return self._bridge.run(lambda: route.transport.call(call, timeout))
        if len(raw := call_bytes(call)) > CALL_BYTES_MAX:
            return self._bridge.run(lambda: route.transport.call(call, timeout))
        began_at = monotonic()
        due_at = began_at + (call.wait_ms / 1_000 if may_wait(call) else 0)
        is_new, keys = identify(call, route.random, monotonic)
        key = keys.idempotency_key(False) if keys and connection.takes_idempotency_keys else None
        timeout_ms = min(max(int(timeout * 1_000), 1), limits.TIMEOUT_MS_MAX)
        frame = frame_of(connection.next_id, timeout_ms, call, raw, key)
        idle = idle_timeout(began_at, timeout)
        problem: RaftqError
        try:
            error, result = connection.exchange(frame, due_at, due_at + timeout, idle)
        except OutcomeUnknown as unanswered:
            problem = unanswered
        except BaseException:
            self._disconnect()  # This also ends a long poll on the node.
            raise
        else:
            if error is None:
                return checked_reply(call, reply_from_wire(REPLY_OF[type(call)], result), is_new)
            problem = codec.error_from_wire(error)
            if not isinstance(problem, UnavailableError | OutcomeUnknown):
                raise problem
        if not isinstance(problem, QueueFull | RateLimited):
            self._disconnect()
        first = FailedCall(connection.address, problem, began_at, is_new, keys)
        try:
            return self._bridge.run(lambda: route.transport.call(call, timeout, first))
        except RaftqError:
            is_write = type(call) not in CHANGES_NOTHING
            if self._bridge.is_closed and is_write and isinstance(problem, OutcomeUnknown):
                raise problem from None  # A closed client would claim that nothing was sent.
            raise
