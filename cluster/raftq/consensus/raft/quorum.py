"""Whose votes and acks count: the voters in the member list, except those on probation."""

from collections.abc import Collection
from dataclasses import dataclass

from raftq.consensus.raft.member_list import MemberList


@dataclass(frozen=True, slots=True)
class Quorum:
    """One node's view of the quorum.

    Attributes:
        is_voter: Whether this node votes.
        voters: The number of voters, including this node if it is one.
        counted: The other voters whose responses count.
        absent: The other voters whose responses do not count. They still increase the majority.
        others: All other members, to which the log is replicated.
    """

    is_voter: bool
    voters: int
    counted: tuple[str, ...]
    absent: tuple[str, ...]
    others: tuple[str, ...]

    @property
    def majority(self) -> int:
        return self.voters // 2 + 1

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only voter, and so waits for no responses."""
        return not self.counted and not self.absent

    def decides(self, agreeing: Collection[str]) -> bool:
        """Return whether the agreeing peers and this node form a majority."""
        return sum(peer in agreeing for peer in self.counted) + self.is_voter >= self.majority


def quorum_of_voters(peers: Collection[str]) -> Quorum:
    """Return the quorum of a voter whose peers are all voters that count."""
    return Quorum(True, len(peers) + 1, tuple(peers), (), tuple(peers))


def quorum_of(node: str, members: MemberList, untrusted: Collection[str]) -> Quorum:
    voters = members.voters
    return Quorum(
        is_voter=node in voters,
        voters=len(voters),
        counted=tuple(v for v in voters if v != node and v not in untrusted),
        absent=tuple(v for v in voters if v != node and v in untrusted),
        others=tuple(sorted(member for member in members.members if member != node)),
    )
