"""A client's open event subscriptions, one for each iterator."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Final, Protocol
from weakref import WeakValueDictionary

from raftq.client.groups.directory import Directory
from raftq.client.transport.attempt_timeout import ATTEMPT_SECONDS
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.dialling import unreachable
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.client.transport.event_connection import open_link
from raftq.client.transport.retries import closed_error
from raftq.protocol import limits
from raftq.protocol.events import Position, Subscribe, TaskEvent, too_many_subscriptions


class Link(Protocol):
    """A subscription at one node; see `EventConnection`."""

    have_groups_changed: bool

    def next_update(self) -> TaskEvent | Position | None:
        """Return the next event or position that has arrived, or None."""
        ...

    async def wait(self) -> None: ...

    def close(self) -> None: ...


class Subscription:
    """An iterator's link to its current node, on one event loop.

    It is separate from the iterator, which may be garbage-collected on any thread, whereas the link
    must be closed on its own loop. `leave` is called when the subscription has ended.
    """

    def __init__(self, leave: "Callable[[Subscription], None]") -> None:
        self._leave = leave
        self.link: Link | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self.ended: Final = asyncio.Event()

    @property
    def is_lost(self) -> bool:
        """Whether its event loop was closed, which also closed the link."""
        return self.loop is not None and self.loop.is_closed()

    def unlink(self) -> None:
        """Close the current link. The subscription may continue at another node."""
        link, self.link = self.link, None
        if link is not None:
            link.close()

    def end(self) -> None:
        """End the subscription permanently. This is idempotent."""
        self.ended.set()
        self.unlink()
        self._leave(self)

    def end_soon(self) -> None:
        """End the subscription from any thread, without waiting. This is idempotent."""
        if self.ended.is_set():
            return
        if self.loop is None:
            self.ended.set()
        else:
            with suppress(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(self.end)


class SubscriptionManager:
    """Opens and tracks the event subscriptions of one client."""

    def __init__(
        self,
        seeds: list[Address],
        random: Random,
        clock: Callable[[], float],
        name: str = "",
        credentials: ClientCredentials | None = None,
    ) -> None:
        # Calls have their own endpoints, which prefer the leader. Events are better served by other
        # nodes.
        self.endpoints: Final = Endpoints(seeds, random, clock)
        self.random: Final = random
        self._clock = clock
        self._name = name
        self._credentials = credentials or ClientCredentials()
        self._open: dict[Subscription, None] = {}
        """Modified only by atomic operations, because the loops may run on different threads."""
        self._is_closed = False
        self._group: tuple[Directory, int] | None = None
        self._children = WeakValueDictionary[int, SubscriptionManager]()

    def for_group(self, directory: Directory, number: int) -> "SubscriptionManager":
        """Return a new manager for the nodes of one Raft group. It is closed with this one."""
        child = SubscriptionManager([], self.random, self._clock, self._name, self._credentials)
        child._group, child._is_closed = (directory, number), self._is_closed
        self._children[id(child)] = child
        return child

    async def locate(self, timeout: float) -> None:
        """Look up the addresses of the group's nodes, unless they were configured."""
        if self._group is not None:
            directory, number = self._group
            known = (await directory.require(number, timeout)).endpoints
            self.endpoints.replace_seeds(known.known)
            self.endpoints.identity = known.identity
            self.endpoints.reread_seeds = known.reread_seeds

    async def link(
        self, address: Address, timeout: float, request: Subscribe
    ) -> tuple[Link, str, Position]:
        """Connect to a node and subscribe; return the link, cluster id and starting position."""
        hello_seconds = min(timeout, ATTEMPT_SECONDS)
        link, hello, start = await open_link(
            address, self._name, self._credentials, self.endpoints, hello_seconds, request
        )
        if not self.endpoints.identity.cluster_id and self.endpoints.needs_cluster_id:
            link.close()  # The subscription could never fail over to another node.
            raise unreachable(address, "it belongs to no cluster yet")
        self.endpoints.succeeded(address)
        return link, hello.cluster_id, start

    def enter(self, subscription: Subscription) -> None:
        """Register a subscription on the running loop, until it leaves or the client is closed.

        Raises:
            InvalidRequest: The client is closed.
            RateLimited: Too many subscriptions are open.
        """
        if self._is_closed:
            raise closed_error(may_have_happened=False)
        for each in list(self._open):
            if each.is_lost:
                self.leave(each)
        if (
            subscription not in self._open
            and len(self._open) >= limits.SUBSCRIPTIONS_PER_CLIENT_MAX
        ):
            raise too_many_subscriptions("client")
        subscription.loop = asyncio.get_running_loop()
        self._open[subscription] = None

    def leave(self, subscription: Subscription) -> None:
        self._open.pop(subscription, None)

    def close(self) -> None:
        """End all subscriptions."""
        self._is_closed = True
        for reference in self._children.valuerefs():  # Another thread may add one meanwhile.
            if (child := reference()) is not None:
                child.close()
        here = asyncio.get_running_loop()
        for each in list(self._open):
            if each.loop is here:
                each.end()
            else:
                each.end_soon()
