"""An App's connections to its cluster, which are opened on first use.

All threads share one blocking client, and each event loop has its own async client. A loop closes
its client when it shuts down, and the rest are closed at exit. A forked child opens new
connections, because two processes on one socket would read each other's replies.

An App may be used in a signal handler or a `__del__` method, which can interrupt any code here.
This module therefore uses no locks: shared state lives in dicts and changes in atomic steps.
"""

import asyncio
import logging
import re
import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from raftq.client.async_client import AsyncClient, now_ms
from raftq.client.blocking_client import Client
from raftq.client.transport.forks import after_fork, must_not_keep_threads, notice_fork
from raftq.client.transport.task_ids import TaskIds
from raftq.protocol.errors import NoLeader

_log = logging.getLogger(__name__)
T = TypeVar("T")
_ALL: Final = "all"


class Diversion(Protocol):
    """Receives the requests of a task that is only being checked; see `deployment_check`."""

    @property
    def client(self) -> AsyncClient: ...
    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T: ...


current_diversion: Final[ContextVar[Diversion | None]] = ContextVar("raftq_replay", default=None)


def shorten_traceback(error: NoLeader, addresses: str | Sequence[str] | None) -> None:
    """Replace the client's frames, which explain nothing about a missing cluster, with advice."""
    error.__traceback__ = None
    # A single word is a valid host name, so the constructor of App cannot reject it.
    if isinstance(addresses, str) and re.fullmatch(r"(?!localhost$)[\w-]{1,30}", addresses):
        advice = (
            f"App({addresses!r}) connects to the host {addresses!r}: the first argument of App is "
            "the cluster's address, not a name. For a local cluster, write App()."
        )
    else:
        advice = (
            "Check the addresses in App(…) or RAFTQ_ADDRESSES and that a majority of the nodes is "
            "running, or start a local cluster with `raftq dev`."
        )
    if advice not in getattr(error, "__notes__", ()):
        error.add_note(advice)


class Connections:
    """How an App reaches its cluster. `new_client` is called whenever a client is needed."""

    diversion: Diversion | None = None

    @property
    def is_live(self) -> bool:
        """Whether tasks run on their own, so that waiting for them makes sense."""
        return not (current_diversion.get() or self.diversion)

    def __init__(
        self, new_client: Callable[[], AsyncClient], addresses: str | Sequence[str] | None = None
    ) -> None:
        self._addresses: Final = addresses
        self._new_client: Final = new_client
        self._reset()
        _all.add(self)

    def _reset(self) -> None:
        self._shared: dict[str, _SharedClient] = {}
        """Holds at most one client, under the key `_ALL`."""
        self._by_loop: dict[asyncio.AbstractEventLoop, _LoopClient] = {}
        self._ids = TaskIds(now_ms)

    def new_id(self) -> bytes:
        """Return a new task id. This is thread-safe."""
        return self._ids.new()

    def run(self, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
        """Call an async function with a client and block until it returns."""
        if diversion := current_diversion.get() or self.diversion:
            return diversion.run(call)
        notice_fork()
        while True:
            shared = self._shared.get(_ALL) or self._new_blocking()
            user = object()
            shared.users[user] = None
            try:
                if not shared.is_released:  # Otherwise it may already be closed.
                    return shared.client.run(call)
            except NoLeader as error:
                shorten_traceback(error, self._addresses)
                raise
            finally:
                del shared.users[user]
                if shared.is_for_one_call:
                    self.leave()
                if shared.is_released:
                    shared.close_if_unused()

    def _new_blocking(self) -> _SharedClient:
        made = _SharedClient(Client._over(self._new_client()))
        shared = self._shared.setdefault(_ALL, made)
        if shared is not made:  # Another thread or a signal handler won the race.
            made.client.close()
        return shared

    async def client(self) -> AsyncClient:
        """Return the running event loop's client."""
        if diversion := current_diversion.get() or self.diversion:
            return diversion.client
        notice_fork()
        loop = asyncio.get_running_loop()
        entry = self._by_loop.get(loop)
        if entry is not None:
            return entry.client
        self._drop_closed_loops()
        client = self._new_client()
        made = self._by_loop[loop] = _LoopClient(client, _close_at_end(client))
        # `asyncio.run` finalizes a loop's async generators before it closes the loop. This
        # generator then closes the client, so that callers do not have to.
        await anext(made.closing)
        return client

    def _drop_closed_loops(self) -> None:
        """Drop the clients of closed loops, which would leak with one loop per request."""
        for loop in list(self._by_loop):
            if loop.is_closed():
                self._by_loop.pop(loop, None)  # Another thread may have removed it.

    def leave(self) -> None:
        """Close the blocking client once the calls of other threads have finished."""
        notice_fork()
        shared = self._shared.pop(_ALL, None)
        if shared is not None:
            shared.is_released = True
            shared.close_if_unused()

    def close(self) -> None:
        """Close the blocking client immediately. The next use opens a new one."""
        notice_fork()
        shared = self._shared.pop(_ALL, None)
        if shared is not None:
            shared.client.close()

    async def aclose(self) -> None:
        """Close the running event loop's client and the blocking client."""
        notice_fork()
        entry = self._by_loop.pop(asyncio.get_running_loop(), None)
        if entry is not None:
            await entry.closing.aclose()
        if self._shared:
            await asyncio.to_thread(self.leave)


class _SharedClient:
    """The blocking client that all threads share, and its calls in progress."""

    def __init__(self, client: Client) -> None:
        self.client: Final = client
        self.users: dict[object, None] = {}
        self.is_for_one_call: Final = must_not_keep_threads()
        self.is_released = False
        """Whether the client is closed when its last call finishes."""

    def close_if_unused(self) -> None:
        """Close a released client that is idle. A call that starts later sees `is_released`."""
        if self.is_released and not self.users:
            self.client.close()


class _LoopClient(NamedTuple):
    client: AsyncClient
    closing: AsyncGenerator[None]


async def _close_at_end(client: AsyncClient) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        await client.close()


_all: Final[weakref.WeakSet[Connections]] = weakref.WeakSet()
_inherited_clients: Final[list[object]] = []
"""Clients that a forked child must keep alive, because closing them affects the parent's
sockets."""


def _after_fork() -> None:
    """Drop the parent's connections in a forked child, without closing them."""
    for connections in list(_all):
        _inherited_clients.append((connections._shared, connections._by_loop))
        connections._reset()


after_fork(_after_fork)


@cache
def warn_once_that_prefix_is_ignored() -> None:
    _log.warning("an App ignores the prefix of the cluster URL; only Celery and Dramatiq use it")
