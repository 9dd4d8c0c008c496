"""What a leader knows about each of its followers."""

from dataclasses import dataclass
from math import inf


@dataclass(slots=True)
class FollowerProgress:
    """The replication state of one follower. The engine keeps its next index."""

    # Replication, on this connection and in this term. The guard maintains these.
    match_index: int = 0
    """The highest index that the follower has acknowledged."""
    sent_index: int | None = None
    """The highest index that was sent since the follower last asked for a resend."""
    sent_commit_index: int | None = None
    catch_up_index: int = 0
    """The leader's last index when the follower had installed a snapshot. The router sets it."""

    # Heartbeats in this term. The elector maintains these.
    answered_round: int = 0
    confirmed_round: int = 0
    """The newest round that the follower answered while it counted towards the quorum."""
    active_at: float = -inf
    """When the follower last sent a heartbeat response, however late, or acknowledged entries."""
    sampled_match_index: int = 0
    """The match index at the latest heartbeat. Sampling it saves reading the clock at each ack."""

    # Flow control. The router and the engine maintain these.
    is_congested: bool = False
    is_sendable: bool = False
    """Whether the engine may send to the follower."""
    resume_index: int = 0
    """The next index of a paused follower that does not count, which PySyncObj discards."""

    def reset_replication(self) -> None:
        self.match_index = self.catch_up_index = 0
        self.sent_index = self.sent_commit_index = None


class ProgressTracker(dict[str, FollowerProgress]):
    """The progress of each peer by its id. A record is created on first use."""

    def __missing__(self, peer: str) -> FollowerProgress:
        progress = self[peer] = FollowerProgress()
        return progress
