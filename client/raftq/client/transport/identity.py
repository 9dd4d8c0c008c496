"""The rule that keeps every connection of a client within one cluster.

An advertised address can lead elsewhere from where the client runs. For example, a node behind a
tunnel advertises its loopback address, at which a development node listens on the client's host.
The addresses that the user gave therefore define the cluster, even after it was restored or
recreated there. A node at any other address must report the same cluster id in its handshake.
"""

import logging
from collections.abc import Awaitable, Callable, Collection
from typing import Final, cast

from raftq.client.transport.dialling import unreachable
from raftq.common.addresses import Address, address_text
from raftq.protocol.errors import Forbidden, UnsupportedVersion
from raftq.protocol.fields import Consistency
from raftq.protocol.groups import GroupsCall, GroupTable
from raftq.protocol.replies import HelloReply

_log = logging.getLogger(__name__)

ADDRESS_MAP_ADVICE: Final = "behind a tunnel or published ports, add address_map to the cluster URL"


class ClusterIdentity:
    """The cluster to which some connections must lead. Several threads may share it.

    Args:
        given: The addresses from the user. An extra group has none: its addresses are advertised.
        cluster_id: The cluster's id, if it is already known.
    """

    def __init__(self, given: Collection[Address] = (), cluster_id: str = "") -> None:
        self.given = given
        self.cluster_id = cluster_id
        self.group: int | None = None
        """The number of the extra group that the nodes must belong to."""
        self.installation = ""
        """If set, a restored cluster of this installation may take the extra group's place."""
        self.advertised: frozenset[Address] = frozenset()
        """The addresses of the members that the cluster last reported."""
        self._reported_ids: set[str] = set()

    def accepts(self, address: Address, cluster_id: str) -> bool:
        """Return whether a node may be used. One without an id may yet join any cluster."""
        return address in self.given or (cluster_id != "" and cluster_id == self.cluster_id)

    def admit(self, address: Address, hello: HelloReply) -> None:
        """Take the cluster id from a given address, and raise NoLeader for a foreign node."""
        if self.group not in (None, hello.group):
            # Its fencing tokens would be mistaken for those of another group.
            raise unreachable(address, f"it is not a member of group {self.group}")
        if address in self.given:
            ids = {self.cluster_id, hello.cluster_id} - {""}
            if len(ids) > 1 and ids != self._reported_ids:
                self._reported_ids = ids
                reason = other_cluster(hello.cluster_id, self.cluster_id)
                advice = "unless the cluster was restored or recreated, run `raftq doctor`"
                _log.warning("%s: %s; %s", address_text(address), reason, advice)
            self.cluster_id = hello.cluster_id or self.cluster_id
        elif not (hello.cluster_id and self.cluster_id):
            raise unreachable(address, "it is not yet known to be a member of this cluster")
        elif hello.cluster_id != self.cluster_id:
            reason = other_cluster(hello.cluster_id, self.cluster_id)
            raise unreachable(address, f"{reason}; {ADDRESS_MAP_ADVICE}")

    async def verify(
        self,
        address: Address,
        handshake: Awaitable[HelloReply],
        read_table: Callable[[GroupsCall], Awaitable[object]],
    ) -> HelloReply:
        """Return the reply to a new connection's handshake, if the node is admitted."""
        try:
            hello = await handshake
        except (Forbidden, UnsupportedVersion) as error:
            if self.given and address not in self.given:
                # It may belong to another cluster. If not, a given address rejects the client too.
                raise unreachable(address, error.message) from None
            raise
        if self.installation and hello.group == self.group and hello.cluster_id != self.cluster_id:
            table = cast(GroupTable, await read_table(GroupsCall(Consistency.STALE)))
            if table.installation == self.installation:
                self.cluster_id = hello.cluster_id
        self.admit(address, hello)
        return hello


def other_cluster(found_id: str, expected_id: str) -> str:
    return f"it belongs to another cluster ({found_id} instead of {expected_id})"
