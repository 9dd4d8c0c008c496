"""Decides whether a running replica is ready to serve, and how far it may lag."""

from typing import Final

from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.health.node_health import NodeHealth
from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.syncobj.engine import Engine

_ENTRIES_BEHIND_MAX: Final = 1_000
"""A follower that lacks more committed entries than this is not ready."""


class Readiness:
    """Compares one replica's progress with the commit index that its leader reports.

    Each message from the leader carries its commit index. Once that index is applied, the node is
    known to have been up to date when the message arrived. Network delay is not included.
    """

    def __init__(
        self,
        leadership: Leadership,
        engine: Engine,
        guard: Guard,
        elector: Elector,
        health: NodeHealth,
        timeout: float,
    ) -> None:
        self._leadership = leadership
        self._engine = engine
        self._guard = guard
        self._elector = elector
        self._health = health
        self._timeout = timeout

        self._caught_up_term = 0
        self._updates_received = 0
        self._received_at = 0.0
        self._current_at: float | None = None
        """When this node was last known to be up to date."""

    @property
    def lag_ms(self) -> int | None:
        """See `ReplicaView.lag_ms`."""
        if self._leadership.is_leader:
            return 0
        if self._current_at is None:
            return None
        return max(int((self._leadership.now() - self._current_at) * 1_000), 0)

    def tick(self) -> None:
        """Process the engine's last tick."""
        engine, guard = self._engine, self._guard
        if engine.applied_index >= guard.leader_commit_index > 0:
            self._caught_up_term = engine.term
        if self._leadership.is_leader:
            self._current_at = self._leadership.now()
            return
        if guard.commit_updates_received != self._updates_received:
            self._updates_received = guard.commit_updates_received
            self._received_at = self._leadership.now()
        if self._updates_received and engine.applied_index >= guard.leader_commit_index:
            self._current_at = self._received_at

    def reason(self) -> str | None:
        """Return why the replica is not ready, or None if it is."""
        leader = self._leadership.leader
        if self._health.problem:
            return self._health.problem
        if leader is None:
            return "no leader" if self._elector.quorum.is_voter else "not a member yet"
        if leader == self._leadership.node:
            return None if self._leadership.is_leader else "taking over leadership"
        if self._elector.silence > 2 * self._timeout:
            return f"the leader {leader} is silent"
        behind = self._guard.leader_commit_index - self._engine.applied_index
        if self._caught_up_term != self._engine.term or behind > _ENTRIES_BEHIND_MAX:
            return f"catching up: {max(behind, 0)} entries behind"
        return None
