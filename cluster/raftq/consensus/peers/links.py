"""The interface between a replica and its peers' sockets, with one live link per pair of nodes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftq.consensus.peers.messages import PeerHello, PeerMessage


@dataclass(frozen=True, slots=True)
class Rejection:
    """Why a peer is rejected, and the message that it is sent before the connection closes."""

    reason: str
    """Empty if there is nothing for an operator to fix."""
    farewell: PeerMessage | None = None


class LinkReceiver(Protocol):
    """Receives link events on the event loop. A superseded link delivers nothing."""

    def hello_for(self, peer: str) -> PeerHello: ...

    def check_hello(self, hello: PeerHello) -> Rejection | None:
        """Return why the sender of this hello must be rejected, or None to accept it."""
        ...

    def on_rejected(self, peer: str) -> None:
        """Called when a peer closes the connection instead of answering this node's hello."""
        ...

    def on_link_up(self, peer: str, hello: PeerHello) -> None: ...
    def on_link_down(self, peer: str) -> None: ...
    def on_message(self, peer: str, message: PeerMessage) -> None: ...
    def on_messages(self) -> None:
        """Called after the last `on_message` of each read from a link."""
        ...

    def on_frame_progress(self, peer: str) -> None:
        """Called when a further part of a large, incomplete frame has arrived."""
        ...

    def on_congestion(self, peer: str, is_congested: bool) -> None:
        """Called when a peer's send buffer becomes too full, and when it has drained."""
        ...


class Links(Protocol):
    """Connections to all other members, and from nodes that know a newer member list."""

    async def start(self, receiver: LinkReceiver) -> None: ...
    async def stop(self) -> None: ...
    def send(self, peer: str, message: PeerMessage) -> bool:
        """Queue a message, or return False if there is no link. A link preserves order."""
        ...

    def cork(self) -> None:
        """Announce a `flush` in this callback, so that `send` need not schedule one."""
        ...

    def flush(self) -> None:
        """Write the queued messages now, instead of at the end of this event-loop iteration."""
        ...

    def is_linked(self, peer: str) -> bool: ...

    def rejections(self) -> Mapping[str, str]:
        """Return why the latest connection with each disconnected peer was rejected."""
        ...

    def reachable(self) -> Mapping[str, bool]:
        """Return for each peer, and each linked node, whether a link to it is up."""
        ...

    def set_peers(self, peers: Mapping[str, Sequence[tuple[str, int]]]) -> None:
        """Keep links to these nodes, given the addresses to try, and close those to former
        peers."""
        ...

    def end(self, peer: str) -> None:
        """Flush and close the link to a node, if there is one."""
        ...
