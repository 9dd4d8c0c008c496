"""The asyncio client. Most of its methods are in `raftq.client.methods`."""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from random import Random, SystemRandom
from typing import NamedTuple, Self

from raftq._aliases import released_names
from raftq.client.arguments.filters import StateName, task_states
from raftq.client.arguments.ids import AnyId
from raftq.client.arguments.ids import task_id as task_id_of
from raftq.client.arguments.times import Duration, seconds
from raftq.client.event_subscriptions import SubscriptionManager, WantedEvents
from raftq.client.events import Events
from raftq.client.groups import shared_views
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.routing import GroupTransport
from raftq.client.methods.base import loop_time
from raftq.client.methods.control import ControlMethods
from raftq.client.methods.feeds import FeedMethods
from raftq.client.methods.groups import GroupMethods
from raftq.client.methods.history import HistoryMethods
from raftq.client.methods.leases import LeaseMethods
from raftq.client.methods.settings import SettingsMethods
from raftq.client.methods.steps import StepMethods
from raftq.client.methods.topics import TopicMethods
from raftq.client.methods.values import ValueMethods
from raftq.client.transport.credentials import (
    ClientCredentials,
    credentials,
    default_addresses,
    first_ca,
    url_credentials,
)
from raftq.client.transport.endpoints import Endpoints
from raftq.client.transport.event_loops import PerLoopTransport
from raftq.client.transport.retries import CallTransport, ClusterTransport
from raftq.client.transport.task_ids import TaskIds
from raftq.client.transport.urls import SYSTEM_CA, FileToken, parse_url
from raftq.common.paths import expand_home
from raftq.protocol.calls import (
    AddMember,
    ChangesCall,
    MemberCall,
    RemoveMember,
    ResetTime,
    ResolveDispute,
    TransferLeadership,
)
from raftq.protocol.errors import Conflict, InvalidRequest, UnknownMethod
from raftq.protocol.events import Position
from raftq.protocol.placement import HOME
from raftq.protocol.replies import Change, ChangeList, ClusterStatus


class ClusterRoute(NamedTuple):
    """What a blocking client needs for a connection of its own; see `direct_calls.py`."""

    endpoints: Endpoints
    name: str
    credentials: ClientCredentials
    random: Random
    transport: PerLoopTransport


@released_names("connection_arguments directory on_swept over", route="_cluster_route")
class AsyncClient(
    GroupMethods,
    LeaseMethods,
    ControlMethods,
    SettingsMethods,
    TopicMethods,
    ValueMethods,
    HistoryMethods,
    StepMethods,
    FeedMethods,
):
    """An asyncio client of one cluster. It connects on first use.

    Use it in `async with`, or call `close`. Several event loops may share it. Each loop has its own
    connections, which `asyncio.run` closes, so a module-level client need not be closed.

    The methods share these conventions:

    - `timeout` overrides the client's timeout for one call. With several Raft groups, reads and
      administrative changes fail earlier if a group that they need is down.
    - A task `id` is a UUID, its string or bytes, or an object with an `id`. Replies have a `uuid`.
    - A duration is a number of seconds, a string such as "1h30m", or a timedelta.
    - `consistency` defaults to `LINEARIZABLE`: the read reflects every acknowledged write. A
      `STALE` read is served from the state of any one node.
    - Any call can raise `UnavailableError` (nothing was changed) or `InvalidRequest`, and any write
      can raise `OutcomeUnknown`. See docs/reference/errors.md.

    Example:
        >>> async def main():
        ...     async with AsyncClient("raftq://127.0.0.1:7601") as client:
        ...         await client.enqueue("mail", b"hello")
        ...         return [task.state.value async for task in client.tasks(queue="mail")]
        >>> asyncio.run(main())
        ['ready']

    Args:
        addresses: Any of the nodes, as `"raftq://:TOKEN@host:port,host:port?tls_ca=FILE"`, as the
            path of a file that contains such a URL, such as `"./host.url"`, or as a list of
            `host:port`. The arguments `token` and `tls_ca` override those of the URL. The URL's
            prefix, `timeout` and `lease` apply only to the bridges. Without this argument, the
            client connects as `App()` does: to `RAFTQ_ADDRESSES` or else to `raftq dev`, with
            `RAFTQ_TOKEN`, `RAFTQ_TOKEN_FILE` and `RAFTQ_TLS_CA` as the defaults of its credentials.
        timeout: The time limit of a call, not counting its `wait`. Defaults to 10 seconds.
        connect_timeout: How long a call is retried while no node is reachable, not counting DNS
            lookups. Defaults to `timeout`. It does not apply to calls that wait for tasks or
            results.
        name: The client's name in the nodes' logs. Defaults to "python".
        token: An API token from `raftq token new`, if the nodes require one.
        tls_ca: The file of the CA that signed the nodes' certificates, or "system" for the system's
            trust store. It enables TLS with host name verification, which is off by default.
            The file is reloaded for new connections.
        random: The generator for node selection, jitter and ids. Defaults to the system's. A client
            with its own generator does not share its view of the Raft groups with other clients.
        wall_ms: The clock for new ids, in milliseconds since 1970. Defaults to the system's.
    """

    _connection_arguments: dict[str, object] | None = None
    """The arguments with which another process can create a client of the same cluster."""
    _cluster_route: ClusterRoute | None = None

    def __init__(
        self,
        addresses: str | Sequence[str] | None = None,
        *,
        timeout: Duration = 10.0,
        name: str = "python",
        token: str | None = None,
        tls_ca: str | os.PathLike[str] | None = None,
        random: Random | None = None,
        wall_ms: Callable[[], int] | None = None,
        connect_timeout: Duration | None = None,
    ) -> None:
        connect_seconds = None if connect_timeout is None else seconds(connect_timeout)
        shares_view = random is None  # A seeded client must not depend on what others have done.
        random = random or SystemRandom()
        url = parse_url(default_addresses(os.environ) if addresses is None else addresses)
        if addresses is None:  # The environment's token is not sent to any other cluster.
            default_token, default_ca = url_credentials(url, os.environ)
            token, tls_ca = token or default_token, first_ca(tls_ca, default_ca)
        authority = first_ca(tls_ca, url.tls_ca)
        seeds = url.addresses()
        secrets = credentials(token or url.token, authority, url.address_map)
        ca_file = authority or None
        if authority and authority != SYSTEM_CA:
            ca_file = os.path.abspath(expand_home(authority))
        self._connection_arguments = {
            "addresses": url.locations,
            "token": secrets.token,
            "tls_ca": ca_file,
        }
        identity = secrets.token.path if isinstance(secrets.token, FileToken) else secrets.token
        view_key = shared_views.key_of(
            sorted(set(seeds)), sorted(url.address_map.items()), identity, ca_file
        )

        def connect(nodes: Endpoints) -> PerLoopTransport:
            return PerLoopTransport(
                lambda: ClusterTransport(nodes, name, random, secrets, connect_seconds)
            )

        endpoints = Endpoints(seeds, random, loop_time)
        transport = connect(endpoints)
        self._cluster_route = ClusterRoute(endpoints, name, secrets, random, transport)
        home = RaftGroup(HOME, endpoints, transport)
        directory = Directory(
            home, random, connect=connect, clock=loop_time, view_key=view_key if shares_view else ""
        )
        self._initialize(directory, timeout, TaskIds(wall_ms or now_ms, random))
        self._manager: SubscriptionManager | None = SubscriptionManager(
            seeds, random, clock=loop_time, name=name, credentials=secrets
        )
        self._manager.endpoints.identity = endpoints.identity
        # A client of some of a file's nodes, such as a health check, must keep to those.
        if isinstance(secrets.token, FileToken) and tuple(secrets.token.hosts) == url.hosts:
            is_resumed = secrets.token.followed is not None
            secrets.follow_addresses(endpoints.identity)
            for nodes in (endpoints, self._manager.endpoints):
                nodes.reread_seeds = secrets.current_addresses
                nodes.unconfirmed_seeds = secrets.unconfirmed_addresses
                if is_resumed:
                    nodes.update_seeds()

    @classmethod
    def _over(
        cls,
        calls: CallTransport,
        *,
        random: Random,
        wall_ms: Callable[[], int],
        timeout: Duration = 10.0,
        follower: SubscriptionManager | None = None,
    ) -> Self:
        """Create a client on a custom transport, such as `raftq.testing`'s in-memory broker."""
        client = cls.__new__(cls)
        home = RaftGroup(HOME, Endpoints([], random, loop_time), calls)
        directory = Directory(home, random, connect=None, clock=loop_time)
        client._initialize(directory, timeout, TaskIds(wall_ms, random))
        client._manager = follower  # It provides the event subscriptions.
        return client

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Calls in progress raise an error. This is idempotent."""
        if self._manager is not None:
            self._manager.close()
        await self._finish_requeues()
        await self._directory.close()
        await self._transport.close()

    def group(self, number: int) -> "AsyncClient":
        """Return a client that sees only one Raft group. The home group's number is 0.

        It shares this client's connections, and need not be closed.
        """
        bound = AsyncClient._over(
            GroupTransport(self._directory, number),
            random=SystemRandom(),
            wall_ms=now_ms,
            timeout=self._timeout,
            follower=self._manager and self._manager.for_group(self._directory, number),
        )
        bound._ids = self._ids
        return bound

    def events(
        self,
        *,
        queue: str | None = None,
        name: str | None = None,
        states: StateName | Sequence[StateName] = (),
        task_id: AnyId | None = None,
        after_index: int | None = None,
        after_number: int | None = None,
        positions: Mapping[int, Position] | None = None,
        timeout: Duration | None = None,
    ) -> Events:
        """Return an iterator of events, each of which reports that a task entered a state.

        Every event arrives once and in order, even if nodes fail. Nodes keep only recent events.
        The events of several Raft groups are merged, and each task's events stay in order.

        Example:
            >>> with client.events(queue="mail") as events:
            ...     _ = client.enqueue("mail", b"hello")
            ...     next(events).state.value
            'ready'

        Args:
            queue, name, states, task_id: Receive only matching events. By default all match.
            after_index: Start after this log index, for example `last_index`. Defaults to now.
            after_number: Start after this event within that log entry; see `Events.position`.
            positions: With several Raft groups, resume from `Events.positions` instead. An extra
                group that it lacks is read from the start.
            timeout: How long each reconnection may take.

        Raises:
            InvalidRequest: The client's transport does not support events.
        """
        if self._manager is None:
            raise InvalidRequest("this client's transport has no events; connect to a cluster")
        if after_index is None and after_number is not None:
            raise InvalidRequest("after_number needs after_index; pass the last event's index too")
        if after_index is not None and positions:
            raise InvalidRequest("pass after_index or positions, not both")
        wanted = WantedEvents(
            queue,
            tuple(task_states(states)),
            None if task_id is None else task_id_of(task_id),
            name,
        )
        after = None if after_index is None else Position.after(after_index, after_number)
        directory = None if self._cluster_route is None else self._directory
        starts = {int(number): Position(*at) for number, at in (positions or {}).items()}
        return Events(self._manager, wanted, after, self._seconds(timeout), directory, starts)

    async def add_member(
        self, node: str, peer_address: str, *, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Add a node, and return the cluster's new status. This is idempotent.

        The node joins as a learner and becomes a voter when it has caught up. If it is already a
        member, its address is replaced.

        Args:
            node: The node's id.
            peer_address: The `host:port` at which the other nodes reach it.

        Raises:
            Conflict: The cluster is at its size limit, or another member has the address.
        """
        return await self._call(AddMember(node, peer_address), ClusterStatus, timeout)

    async def remove_member(self, node: str, *, timeout: Duration | None = None) -> ClusterStatus:
        """Remove a member, whose process then stops, and return the cluster's new status.

        Raises:
            Conflict: Too few voters would remain, or too few would be reachable from the leader.
        """
        return await self._call(RemoveMember(node), ClusterStatus, timeout)

    async def transfer_leadership(
        self, to: str | None = None, *, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Transfer leadership to `to` or to the most up-to-date voter; return the cluster's status.

        Raises:
            Conflict: `to` is not a voter.
            NotReady: The voter cannot take over now.
        """
        return await self._call(TransferLeadership(to), ClusterStatus, timeout)

    async def member(self, node: str, *, timeout: Duration | None = None) -> ClusterStatus:
        """Return one member's view of the cluster, or raise `Conflict` if it cannot be queried."""
        return await self._call(MemberCall(node), ClusterStatus, timeout)

    async def changes(
        self, node: str, *, after: int = 0, timeout: Duration | None = None
    ) -> list[Change]:
        """Return the audit records of one member whose `number` is greater than `after`."""
        return (await self._call(ChangesCall(node, after), ChangeList, timeout)).changes

    async def reset_time(self, *, timeout: Duration | None = None) -> ClusterStatus:
        """Reset the cluster's time after wrong clocks have advanced it, and return its status.

        Raises:
            Conflict: A member runs a version that does not support this.
        """
        return await self._call(ResetTime(), ClusterStatus, timeout)

    async def resolve_dispute(self, node: str, *, timeout: Duration | None = None) -> ClusterStatus:
        """End a dispute about the state in favour of `node`, and return that node's status.

        The other nodes preserve their files and rebuild from it. This is idempotent.

        Raises:
            Conflict: The node is unreachable or in no dispute, or a member is too old.
            CommitTimeout: The nodes have not finished yet. They continue on their own.
        """
        try:
            return await self._call(ResolveDispute(node), ClusterStatus, timeout)
        except UnknownMethod:
            text = "some nodes are too old to resolve a dispute; upgrade all nodes first"
            raise Conflict(text) from None


def now_ms() -> int:
    return time.time_ns() // 1_000_000
