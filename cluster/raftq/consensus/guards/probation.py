"""Keeps a node that may have lost its disk from voting until that is safe.

A node that joins an existing cluster with an empty data directory is either new, or has lost its
votes and acknowledged entries. If it voted immediately, a committed entry could be lost. Suppose
the leader and n2 have the entry and n3 does not. If n2 returns empty and the leader dies, n2 elects
n3.

Such a node is therefore durably *on probation*. It neither votes nor campaigns, and the leader
ignores its responses while still including it in the number of voters. Probation ends once the node
holds an entry that was proposed **after** it connected and committed **without** it:

- A quorum without the node holds that entry, so a candidate that lacks it cannot win, even with a
  vote that the node cast before losing its disk.
- That quorum knew of no newer leader, so this leader had all committed entries at that point.

The node then votes only in terms after the one in which its probation ended.
"""

from collections.abc import Callable

from raftq.consensus.peers.messages import Memory
from raftq.storage.data_dir import DataDir


class Probation:
    """This node's own probation."""

    def __init__(
        self,
        store: DataDir,
        *,
        term: Callable[[], int],
        expects_others: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._term = term
        """Returns the newest term in which this node took part."""
        self.expects_others = expects_others
        """Returns whether this node is still waiting for a member to connect."""
        self.rejected_by: set[str] = set()
        """The members that have rejected this node and have not connected since. Older releases
        do so without revealing their cluster, so a fresh node must assume that they have one."""

    @property
    def memory(self) -> Memory:
        if self._store.is_on_probation:
            return Memory.LOST
        is_fresh = self._store.cluster_id is None and self._term() == 0
        return Memory.FRESH if is_fresh else Memory.KEPT

    def meet(self, cluster_id: str | None) -> None:
        """Start probation if this node is empty and a peer already belongs to a cluster.

        If no node has a cluster id, the cluster is being founded and all nodes vote.
        """
        if cluster_id is not None and self.memory is Memory.FRESH:
            self._store.begin_probation()

    @property
    def abstains(self) -> bool:
        """Whether this node stays out of elections, because a cluster may exist without it."""
        return self.memory is Memory.LOST or (
            self.memory is Memory.FRESH and bool(self.rejected_by)
        )

    def may_vote(self, term: int) -> bool:
        return self.may_campaign and term > self._store.votes_after_term

    @property
    def may_campaign(self) -> bool:
        return not self.abstains and not self.waits_to_found

    @property
    def waits_to_found(self) -> bool:
        """Whether this node is empty, and a member that is still starting may have a cluster."""
        return self.memory is Memory.FRESH and self.expects_others()

    def end(self, term: int) -> None:
        """End the probation, as the leader of `term` has allowed."""
        if self._store.is_on_probation:
            self._store.end_probation(term)


class PeerProbations:
    """Tracks which peers are on probation. Every node does so, because it may become the leader."""

    def __init__(self) -> None:
        self._met_at: dict[str, int] = {}

    @property
    def untrusted(self) -> tuple[str, ...]:
        """Peers whose answers do not count."""
        return tuple(self._met_at)

    def meet(self, peer: str, memory: Memory, cluster_id: str | None, last_index: int) -> None:
        """Classify a peer by its hello. `cluster_id` and `last_index` are this node's."""
        if memory is Memory.LOST or (memory is Memory.FRESH and cluster_id is not None):
            self._met_at[peer] = last_index
        else:
            self._met_at.pop(peer, None)

    def on_leadership(self, last_index: int) -> None:
        """Require an entry that this new leader proposes."""
        self._met_at = dict.fromkeys(self._met_at, last_index)

    def trust(self, peer: str) -> None:
        self._met_at.pop(peer, None)

    def proven(self, peer: str, committed_index: int | None, matched_index: int) -> bool:
        """Return whether a peer holds a committed entry that was proposed after it connected.

        It need not hold the newest entry, which a distant node under load never does.

        Args:
            committed_index: The commit index, if its entry is of this leader's term.
            matched_index: What the peer has acknowledged in this term, on this connection.
        """
        met_at = self._met_at.get(peer)
        if met_at is None or committed_index is None:
            return False
        return met_at < min(committed_index, matched_index)

    def waits_for_entry(self, last_index: int) -> bool:
        """Return whether some probation cannot end until another entry is proposed."""
        return any(met_at >= last_index for met_at in self._met_at.values())
