"""Transfers snapshots as verified streams.

PySyncObj's chunks carry neither an id nor an offset, so a follower would assemble and acknowledge a
file with a lost chunk, or one mixed from two streams. Here each part carries its stream id, its
offset, and the snapshot's last index and term. A part that does not continue its stream aborts it,
and the leader starts again.
"""

from dataclasses import dataclass

from raftq.consensus.peers.messages import (
    AppendEntriesResponse,
    HeartbeatResponse,
    PeerMessage,
    SnapshotPart,
)


@dataclass(slots=True)
class Transfer:
    """A leader's view of one snapshot, from its first part until the follower has installed it.

    After the last part the leader sends no entries, which the follower would drop while it
    installs. A rejection that arrives then answers a message from before the snapshot, and acting
    on it would send the snapshot again. The transfer ends with an ack that covers the snapshot.
    A follower does not report a snapshot that it has discarded, so the response to a later
    heartbeat ends the transfer too.
    """

    term: int
    snapshot_index: int
    burst_bytes: int = 0
    """The bytes that were sent since the transfer last yielded to the event loop."""
    last_round: int | None = None
    """The last heartbeat round before the last part, once that part has been sent."""
    sent_at: float = 0.0
    """When the last part was sent."""

    @property
    def is_sent(self) -> bool:
        return self.last_round is not None

    def is_ended_by(self, message: PeerMessage) -> bool:
        if isinstance(message, AppendEntriesResponse):
            is_current = message.success and message.term == self.term
            return is_current and message.next_index > self.snapshot_index
        if isinstance(message, HeartbeatResponse) and self.last_round is not None:
            return message.round > self.last_round
        return False


@dataclass(slots=True)
class _Outgoing:
    number: int
    offset: int
    """Bytes sent so far; -1 if this connection did not see the start of the file."""
    snapshot: tuple[int, int]


class SnapshotSender:
    """Numbers the parts of each stream that this process sends.

    `boot_id` is unique to the process, so that a restarted node never continues a stream.
    """

    def __init__(self, boot_id: str) -> None:
        self._boot_id = boot_id
        self._number = 0
        self._streams: dict[str, _Outgoing] = {}

    def part(
        self, peer: str, term: int, chunk: tuple[bytes, bool, bool], snapshot: tuple[int, int]
    ) -> SnapshotPart:
        """Wrap one chunk `(data, is_first, is_last)` of the snapshot `(index, term)`."""
        data, is_first, is_last = chunk
        if is_first or peer not in self._streams:
            self._number += 1
            start = 0 if is_first else -1
            self._streams[peer] = _Outgoing(self._number, start, snapshot)
        stream = self._streams[peer]
        stream_id = (self._boot_id, stream.number)
        if stream.offset < 0:
            # The start went to an earlier connection. Send an invalid part to abort the stream.
            part = SnapshotPart(term, stream_id, 1, b"", False, *snapshot)
        else:
            part = SnapshotPart(term, stream_id, stream.offset, data, is_last, *stream.snapshot)
            stream.offset += len(data)
        if is_last:
            del self._streams[peer]
        return part

    def discard(self, peer: str) -> None:
        self._streams.pop(peer, None)


class SnapshotReceiver:
    """Accepts the parts of one stream at a time, in order and without holes."""

    def __init__(self) -> None:
        self.sender: str | None = None
        self._next: tuple[tuple[str, int], int] | None = None
        """The stream id and the offset that the next part must have."""

    def begins(self, part: SnapshotPart) -> bool:
        return part.offset == 0 and (bool(part.data) or part.is_last)

    def start(self, peer: str, part: SnapshotPart) -> None:
        self.sender, self._next = peer, (part.stream, 0)

    def accept(self, peer: str, part: SnapshotPart) -> bool:
        """Return whether a part continues the stream. If not, the caller must end the stream."""
        if peer != self.sender:
            return False
        fits = self._next == (part.stream, part.offset)
        self._next = (part.stream, part.offset + len(part.data)) if fits else None
        return fits

    def end(self) -> None:
        self.sender = self._next = None
