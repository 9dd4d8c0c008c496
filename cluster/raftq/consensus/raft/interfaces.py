"""The interfaces that the engine and the elector require of other components."""

from collections.abc import Collection
from pathlib import Path
from typing import Final, Protocol

from raftq.consensus.peers.messages import RaftMessage
from raftq.consensus.raft.log_entries import LogEntry
from raftq.storage.journal import JournalEntry

SNAPSHOT_IDLE: Final = 0
SNAPSHOT_WRITING: Final = 1
SNAPSHOT_WRITTEN: Final = 2
SNAPSHOT_FAILED: Final = 3


class Outbox(Protocol):
    """The destination of the engine's outgoing messages."""

    def outgoing(self, peer: str, message: RaftMessage) -> None: ...
    def snapshot_chunk(self, peer: str, term: int, chunk: tuple[bytes, bool, bool]) -> None:
        """Send a chunk `(data, is_first, is_last)` of the current snapshot."""
        ...

    def pause(self, peer: str) -> None:
        """Briefly stop replicating to a peer."""
        ...


class SnapshotHooks(Protocol):
    """Writes and loads snapshots. `Snapshotter` implements and documents these methods."""

    path: Path

    def begin(self, last: LogEntry, previous: LogEntry) -> None: ...

    def poll(self) -> int:
        """Return one of the `SNAPSHOT_` states."""
        ...

    def cancel(self) -> None: ...

    def receive(self, part: bytes, *, is_first: bool, is_last: bool) -> bool: ...

    def may_receive(self) -> bool: ...

    def discard_received(self) -> None: ...

    def load(self) -> tuple[JournalEntry, JournalEntry]: ...


class Electorate(Protocol):
    """The part of `Engine` that the elector uses."""

    @property
    def term(self) -> int: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def leader(self) -> str | None: ...
    @property
    def read_index(self) -> int | None: ...

    @property
    def applied_index(self) -> int: ...

    def campaign(self) -> None: ...
    def become_follower(self, term: int) -> None: ...
    def record_contact(self, peer: str) -> None: ...


class VoterClocks(Protocol):
    """Collects the wall clocks that heartbeat replies carry. See `LeaderClock`."""

    @property
    def own_wall_ms(self) -> int: ...

    @property
    def own_held_jump_ms(self) -> int: ...

    def record_held_jump(self, voter: str, held_jump_ms: int) -> None: ...

    def record_clock(self, voter: str, wall_at_ms: int, round_trip_ms: float) -> None: ...

    def keep(self, voters: Collection[str]) -> None: ...


class LogEnd(Protocol):
    """The position of the last log entry, which elections compare."""

    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...


class VotingRight(Protocol):
    """Whether this node may vote and campaign. See `Probation`."""

    def may_vote(self, term: int) -> bool: ...
    @property
    def may_campaign(self) -> bool: ...


class FullRight:
    """The voting right of a node that has never lost its data."""

    may_campaign = True

    def may_vote(self, term: int) -> bool:
        return True


class ElectionHealth(Protocol):
    """Whether this node is currently able to vote and lead. See `health.node_health`."""

    @property
    def can_persist(self) -> bool: ...

    @property
    def may_lead(self) -> bool: ...


class FullyHealthy:
    can_persist = may_lead = True
