"""The other members as PySyncObj knows them: whom it sends the log to, and whom it counts.

Who is sent the log and does not count (a learner; a voter on probation) is one of PySyncObj's
read-only nodes. For each voter that does not count a stand-in that never answers is among the nodes
that PySyncObj counts, so that the majority stays what the member list says.
"""

from collections.abc import Collection
from typing import Final

from pysyncobj.node import Node

from raftq.consensus.raft.pysyncobj_adapter import EngineTransport, MemberNode, Raft
from raftq.consensus.raft.pysyncobj_messages import next_node_idx
from raftq.consensus.raft.quorum import Quorum, quorum_of_voters

_STAND_IN: Final = " (not counted)"


class Followers:
    """The nodes of one PySyncObj, which is given as `raft` once it is made of them.

    Args:
        peers: The other members' ids.
        transport: Tells PySyncObj what happens.
    """

    raft: Raft

    def __init__(self, peers: Collection[str], transport: EngineTransport) -> None:
        self._nodes: dict[str, Node] = {peer: MemberNode(peer) for peer in peers}
        self._transport = transport
        self._quorum = quorum_of_voters(peers)
        self._connected: set[str] = set()
        self._is_one_back = False
        """Whether a peer may be sent to again since `send_to_returned`."""
        self._next_indexes: dict[str, int] = {}
        """Where to go on with peers that are held back and not counted: PySyncObj forgets it."""

    def node(self, peer: str) -> Node:
        """Return a peer as PySyncObj knows it."""
        return self._nodes.get(peer) or self._nodes.setdefault(peer, MemberNode(peer))

    def set_connected(self, peer: str, connected: bool) -> None:
        """Tell PySyncObj whether it may send to a peer."""
        if connected == (peer in self._connected):
            return
        if connected:
            self._connected.add(peer)
            self._is_one_back = True
        else:
            self._connected.remove(peer)
            if peer in self._quorum.others:
                self._next_indexes[peer] = self.raft.next_index(self.node(peer))
        self._report(peer, connected)
        if connected and peer in self._quorum.others and (index := self._next_indexes.pop(peer, 0)):
            self._report_next_index(peer, index, reset=True)

    def send_to_returned(self) -> None:
        """Send to peers that may be sent to again, and not only when the next heartbeat is due."""
        if self._is_one_back:
            self.send()

    def send(self) -> None:
        """Send to each peer what it lacks, and the commit index, if this node leads."""
        self._is_one_back = False
        if self.raft._isLeader():
            self.raft.send_entries()

    def forget_connection(self, peer: str) -> None:
        """Send a snapshot that a peer needs from its start: what it got of it may be lost."""
        self.raft.end_transmission(self.node(peer))
        self._next_indexes.pop(peer, None)

    def forget_connections(self) -> None:
        """Go on with nothing that was begun in another term."""
        for peer in self._nodes:
            self.forget_connection(peer)

    def set_quorum(self, quorum: Quorum) -> None:
        """Count by another member list, or trust other members, from now on."""
        before = self._quorum
        moved = sorted(p for p in self._connected if _role(before, p) != _role(quorum, p))
        for peer in moved:
            self._report(peer, False)
        self._quorum = quorum
        counted = _counted_names(quorum)
        self.raft.update_members([self.node(each) for each in counted])
        if self.raft._isLeader():
            for added in sorted(set(counted) - set(_counted_names(before))):
                self.touch(added)
        for peer in moved:
            self._report(peer, True)

    def _report(self, peer: str, connected: bool) -> None:
        """Tell PySyncObj of a connection, in the role that the peer has there, if it has one."""
        if peer in self._quorum.counted:
            self._transport.report_connected(self.node(peer), connected)
        elif peer in self._quorum.others:
            self._transport.report_readonly(self.node(peer), connected)

    # ------------------------------------------------------------ how far they are

    def is_followed(self, peer: str) -> bool:
        """Tell whether PySyncObj keeps indexes of a peer; it would stop at an ack of another."""
        is_readonly = peer in self._quorum.others and peer in self._connected
        return is_readonly or peer in self._quorum.counted

    def set_next_index(self, peer: str, next_index: int) -> None:
        """Set where PySyncObj goes on sending to a peer."""
        if self.is_followed(peer):
            self._report_next_index(peer, next_index, reset=True)

    def touch(self, peer: str) -> None:
        """Count a peer as heard from."""
        self._report_next_index(peer, 0, reset=False)

    def _report_next_index(self, peer: str, next_index: int, *, reset: bool) -> None:
        message = next_node_idx(next_index, success=False, reset=reset)
        self._transport.report_message(self.node(peer), message)


def is_stand_in(name: str) -> bool:
    """Tell whether a node only stands for a voter whose answers do not count."""
    return name.endswith(_STAND_IN)


def _counted_names(quorum: Quorum) -> list[str]:
    """Return the names of the nodes that PySyncObj counts, beside its own."""
    return [*quorum.counted, *(voter + _STAND_IN for voter in quorum.absent)]


def _role(quorum: Quorum, peer: str) -> int:
    """Tell what a peer is for PySyncObj: a node, a read-only node, or nothing."""
    return 2 if peer in quorum.counted else int(peer in quorum.others)
