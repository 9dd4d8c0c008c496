"""The inputs of a replica, which production and the simulator each provide."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from random import Random

from raftq.consensus.guards.elector import ElectionTimes
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.raft.member_list import Member, MemberList
from raftq.consensus.replica.group_commit import BackgroundRunner
from raftq.consensus.state_machine.snapshotter import Background
from raftq.protocol import limits
from raftq.storage.data_dir import DataDir
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.journal import Journal
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """The identity and settings of one member.

    `members` are the configured ids, including this node's, and `addresses` are their peer
    addresses as `host:port`. A member list in the log overrides both. `metadata` is sent to all
    members, and holds for example this node's client addresses.
    """

    node: str
    members: tuple[str, ...]
    times: ElectionTimes
    metadata: Mapping[str, str]
    snapshot_entries: int = limits.SNAPSHOT_AFTER_ENTRIES
    snapshot_bytes: int = limits.SNAPSHOT_AFTER_BYTES
    addresses: Mapping[str, str] = field(default_factory=dict[str, str])
    founding_seconds: float = 0.0
    """How long an empty node waits for all members before it founds a cluster with fewer."""


@dataclass(frozen=True, slots=True)
class Disk:
    """The open files of one member."""

    journal: Journal
    vote: VoteFile
    snapshots: SnapshotStore
    identity: DataDir
    divergence_marker: DivergenceMarker


@dataclass(frozen=True, slots=True)
class Environment:
    """Everything that the simulator replaces: network, clocks, randomness and background work."""

    links: TcpLinks
    clock: Callable[[], float]
    """The event loop's clock, monotonic seconds."""
    wall_ms: Callable[[], int]
    random: Random
    offload: BackgroundRunner
    background: Background
    uptime: Callable[[], float] | None = None
    """Seconds that keep counting while the host is suspended. Defaults to `clock`."""
    preserve: Callable[[int], Awaitable[None]] | None = None
    """Copies the data directory before the state of that generation is replaced."""
    jitter: Callable[[], float] | None = None
    """Uniform numbers in [0, 1) for the election timeout, which each message from the leader
    restarts. Defaults to `random`, which may need a system call."""


def bootstrap_list(config: ReplicaConfig, identity: DataDir) -> MemberList:
    """Return the members that apply until the log has a list. A joining node is not a voter."""
    return MemberList(
        {
            node: Member(
                config.addresses.get(node, address),
                is_voter=node != config.node or not identity.is_joining,
            )
            for node, address in identity.bootstrap.items()
        }
    )
