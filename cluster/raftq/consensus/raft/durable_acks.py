"""Holds acks until the entries that they acknowledge are durable.

A follower sends a successful response only after everything written before it has been synced. The
leader holds a follower's ack until it has synced the same entries itself, so that it never counts
its own copy too early. The leader's fsync can then overlap with replication.
"""

from collections.abc import Callable

import msgspec

from raftq.consensus.peers.messages import AppendEntriesResponse
from raftq.storage.journal import Journal


class _Held(msgspec.Struct, frozen=True):
    journal_sequence: int
    peer: str
    message: AppendEntriesResponse


class DurableAcks:
    """The outgoing and incoming acks that wait for an fsync."""

    def __init__(
        self,
        journal: Journal,
        *,
        send: Callable[[str, AppendEntriesResponse], object],
        count: Callable[[str, AppendEntriesResponse], None],
    ) -> None:
        self._journal = journal
        self._send = send
        """Sends one of this node's acks when it is released."""
        self._count = count
        """Counts a follower's ack when it is released."""

        self._outgoing: list[_Held] = []
        self._incoming: dict[str, list[AppendEntriesResponse]] = {}

    def outgoing(self, peer: str, message: AppendEntriesResponse) -> None:
        """Send our ack now, or once everything written so far is durable."""
        if message.success and self._journal.sequence != self._journal.durable_sequence:
            held = _Held(self._journal.sequence, peer, message)
            if held not in self._outgoing[-1:]:  # A disk can be full for days of heartbeats.
                self._outgoing.append(held)
        else:
            self._send(peer, message)

    def incoming(self, peer: str, message: AppendEntriesResponse) -> bool:
        """Count a follower's ack now or hold it. Return whether it was counted."""
        if message.success and message.next_index - 1 > self._journal.durable_index:
            parked = self._incoming.setdefault(peer, [])
            if message not in parked[-1:]:
                parked.append(message)
            return False
        self._count(peer, message)
        return True

    def on_durable(self, current_term: int) -> None:
        """Release the acks that the last fsync covers, and drop those of an older term."""
        durable = self._journal.durable_sequence
        outgoing, self._outgoing = self._outgoing, []
        for held in outgoing:
            if held.journal_sequence > durable:
                self._outgoing.append(held)
            elif held.message.term == current_term:
                self._send(held.peer, held.message)
        for peer, parked in list(self._incoming.items()):
            durable_index = self._journal.durable_index
            released = [ack for ack in parked if ack.next_index - 1 <= durable_index]
            self._incoming[peer] = [ack for ack in parked if ack.next_index - 1 > durable_index]
            if not self._incoming[peer]:
                del self._incoming[peer]
            current = [ack for ack in released if ack.term == current_term]
            if current:
                self._count(peer, max(current, key=lambda ack: ack.next_index))

    @property
    def has_incoming(self) -> bool:
        return bool(self._incoming)

    @property
    def ahead(self) -> dict[str, int]:
        """The stored index of each follower that is ahead of this leader's disk."""
        return {peer: max(a.next_index for a in acks) - 1 for peer, acks in self._incoming.items()}

    def discard(self, peer: str) -> None:
        """Drop the acks of a closed connection."""
        self._incoming.pop(peer, None)
        self._outgoing = [held for held in self._outgoing if held.peer != peer]
