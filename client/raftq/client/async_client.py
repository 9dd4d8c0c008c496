"""The asyncio client. Most of its methods are in `raftq.client.methods`."""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from random import Random, SystemRandom
from types import TracebackType
from typing import Self

from raftq.client.arguments.filters import StateName, task_states
from raftq.client.arguments.ids import AnyId
from raftq.client.arguments.ids import task_id as task_id_of
from raftq.client.arguments.times import Duration, seconds
from raftq.client.event_subscriptions import Follower
from raftq.client.events import Events, WantedEvents
from raftq.client.methods.control import ControlMethods
from raftq.client.methods.enqueue import EnqueueMethods
from raftq.client.methods.leases import LeaseMethods
from raftq.client.methods.settings import SettingsMethods
from raftq.client.methods.topics import TopicMethods
from raftq.client.methods.values import ValueMethods
from raftq.client.transport.credentials import credentials
from raftq.client.transport.endpoints import Endpoints, parse_addresses
from raftq.client.transport.event_loops import PerLoopTransport
from raftq.client.transport.retries import ClusterTransport, Transport
from raftq.protocol.calls import (
    AddMember,
    ChangesCall,
    MemberCall,
    RemoveMember,
    ResetTime,
    TransferLeadership,
)
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.events import Position
from raftq.protocol.replies import Change, ChangeList, ClusterStatus


class AsyncClient(
    EnqueueMethods, LeaseMethods, ControlMethods, SettingsMethods, TopicMethods, ValueMethods
):
    """A client of one cluster. Connects when first used; use it in `async with`, or close it.

    Any event loop may use it, also several. Each has its own connections, and `asyncio.run` closes
    them at its end, so that a client of a whole module need not be closed.

    Args:
        addresses: `"raftq://host:port,host:port"`, or a list of `host:port`; any nodes will do.
        timeout: How long a call may take, unless the call says otherwise. A lease call may wait
            for tasks on top of it.
        connect_timeout: How long a call is tried while no node can be reached at all; as long as
            `timeout` unless given. Calls that wait for tasks or results go on waiting. Waiting for
            the name server does not count.
        name: Who this is, for the nodes' logs.
        token: Lets this client in where nodes ask for one; `raftq token new` makes it.
        tls_ca: A file with the CA that signed the nodes' certificates, or `"system"` for those
            that this machine trusts. With it the connections are encrypted, and the nodes must
            prove the host names in their addresses; without it they are plain.
        random: Chooses among nodes, jitters pauses and makes ids.
        wall_ms: Wall clock of new ids, milliseconds since 1970.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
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
        random = random or SystemRandom()
        seeds, secrets = parse_addresses(addresses), credentials(token, tls_ca)
        endpoints = Endpoints(seeds, random, _loop_time)
        transport = PerLoopTransport(
            lambda: ClusterTransport(endpoints, name, random, secrets, connect_seconds)
        )
        self._begin(transport, timeout, random, wall_ms or now_ms)
        self._follower: Follower | None = Follower(seeds, random, _loop_time, name, secrets)

    @classmethod
    def over(
        cls,
        calls: Transport,
        *,
        random: Random,
        wall_ms: Callable[[], int],
        timeout: Duration = 10.0,
        follower: Follower | None = None,
    ) -> Self:
        """Return a client whose calls are executed by something else than a cluster's nodes.

        For tests: `raftq.testing` has a broker in memory that takes the place of a cluster.
        """
        client = cls.__new__(cls)
        client._begin(calls, timeout, random, wall_ms)
        client._follower = follower
        return client

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close every connection; calls that are open end with an error. Harmless when repeated."""
        if self._follower is not None:
            self._follower.close()
        await self._cancelled_leases.finish()
        await self._transport.close()

    # ------------------------------------------------------------ events and members

    def events(
        self,
        *,
        queue: str | None = None,
        name: str | None = None,
        states: StateName | Sequence[StateName] = (),
        task_id: AnyId | None = None,
        after_index: int | None = None,
        after_number: int | None = None,
        timeout: Duration | None = None,
    ) -> Events:
        """Return events to iterate over: each is a task that came into a state.

        They are followed from node to node: each is seen once and in order, whatever happens to
        single nodes. Each node keeps the newest only.

        Args:
            queue: Of this queue only.
            name: Of tasks of this name only.
            states: Of tasks that came into one of these states only; none means all.
            task_id: Of this task only.
            after_index: Behind this log index, `last_index` for example; from now on if None.
            after_number: Behind this event of that log entry, as `Events.position` has it.
            timeout: How long to look for a node before giving up, each time.

        Raises:
            InvalidRequest: This client has no cluster of nodes.
        """
        if self._follower is None:
            raise InvalidRequest("nobody tells events to this client; use one of a cluster")
        if after_index is None and after_number is not None:
            raise InvalidRequest("after_number needs after_index")
        wanted = WantedEvents(
            queue,
            tuple(task_states(states)),
            None if task_id is None else task_id_of(task_id),
            name,
        )
        after = None if after_index is None else Position.after(after_index, after_number)
        limit = self._timeout if timeout is None else seconds(timeout)
        return Events(self._follower, wanted, after, limit)

    async def add_member(
        self, node: str, peer_address: str, *, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Add a node to the cluster and return how it is then.

        The node gets the log as a learner, and becomes a voter when it has caught up. Of a member,
        the address is replaced. Repeating the call changes nothing.

        Args:
            node: Its id.
            peer_address: Where the other nodes reach it, as `host:port`.
            timeout: For this call; the client's own if None.

        Raises:
            Conflict: There is no room, or the address is another member's.
        """
        return await self._call(AddMember(node, peer_address), ClusterStatus, timeout)

    async def remove_member(self, node: str, *, timeout: Duration | None = None) -> ClusterStatus:
        """Remove a member from the cluster and return how it is then; its process stops.

        Raises:
            Conflict: Too few voters would be left, or within reach of the leader.
        """
        return await self._call(RemoveMember(node), ClusterStatus, timeout)

    async def transfer_leadership(
        self, to: str | None = None, *, timeout: Duration | None = None
    ) -> ClusterStatus:
        """Hand leadership to a voter, or to the one that is furthest along.

        Raises:
            Conflict: `to` is no voter.
            NotReady: It cannot take over now.
        """
        return await self._call(TransferLeadership(to), ClusterStatus, timeout)

    async def member(self, node: str, *, timeout: Duration | None = None) -> ClusterStatus:
        """Return what one member knows about the cluster; Conflict if it cannot be asked."""
        return await self._call(MemberCall(node), ClusterStatus, timeout)

    async def changes(
        self, node: str, *, after: int = 0, timeout: Duration | None = None
    ) -> list[Change]:
        """Return who changed what through one member, behind the `number` of a change."""
        return (await self._call(ChangesCall(node, after), ChangeList, timeout)).changes

    async def reset_time(self, *, timeout: Duration | None = None) -> ClusterStatus:
        """Set the cluster's time back to its members' clocks, if wrong ones had carried it ahead.

        Raises:
            Conflict: A member is of a version that cannot do it.
        """
        return await self._call(ResetTime(), ClusterStatus, timeout)


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


def now_ms() -> int:
    """Return the wall clock, milliseconds since 1970."""
    return time.time_ns() // 1_000_000
