"""Decides when a node believes that it has been removed from the cluster.

A lagging follower may use a list from before this node was added again. A notice therefore counts
only if it comes from a leader, which has all committed entries, or from a majority of the other
voters.
"""

from raftq.consensus.peers.messages import NotMember
from raftq.consensus.raft.member_list import MemberList


class RemovalNotices:
    def __init__(self, node: str) -> None:
        self._node = node
        self._notices: dict[str, int] = {}
        """The index of the member list in each peer's notice."""

    def record(
        self, peer: str, message: NotMember, members: MemberList, index: int, term: int
    ) -> bool:
        """Record a notice, and return whether the removal is now confirmed.

        `members`, its log `index` and `term` are this node's own.
        """
        # A directory on probation receives the log, so it may hold the list that replaces it.
        if message.is_replaced:
            index -= 1
        if message.members_index <= index:
            return False
        if message.term and message.term >= term:
            return True
        self._notices[peer] = message.members_index
        others = [voter for voter in members.voters if voter != self._node]
        agreeing = sum(self._notices.get(voter, 0) > index for voter in others)
        return 2 * agreeing > len(others)

    def discard(self, peer: str) -> None:
        """Withdraw the notice of a peer that has accepted this node as a member."""
        self._notices.pop(peer, None)
