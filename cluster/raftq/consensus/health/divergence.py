"""Detect replicas whose states differ although they applied the same log.

Under load, nodes are rarely at the same index. Each node therefore reports its state hash at its
own applied index and at the index that each peer reported last, so the index of the slowest node
is one at which all hashes are known. The hash is cumulative: agreement at one index implies
agreement at all earlier ones, and a difference persists. A report is sent only when it has changed,
so an idle cluster sends none.

A mismatch has one of three outcomes on each node:

- A majority of the voters shares another hash. This node has diverged, and stops permanently.
- A majority of the voters shares this node's hash. The peer has diverged; this node reports it.
- No hash has a majority. The state is *disputed*: this node stops serving clients, but keeps
  replicating the log, so that a voter that returns can break the tie.

An operator can also end a dispute, which starts a new generation of the state (`resolution.py`). A
node that has met a newer generation is *outdated*, and does not serve until it has been rebuilt.

See docs/decisions/divergence.md.
"""

import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftq.consensus.peers.messages import PeerHello, StateHashes
from raftq.consensus.raft.member_list import MemberList
from raftq.consensus.state_machine.hash_history import HashHistory
from raftq.core.machine import Machine
from raftq.protocol.versions import Since

_log: Final = logging.getLogger(__name__)

REPORT_SECONDS: Final = 0.5
DISPUTE_GRACE_SECONDS: Final = 3.0
"""How long a node keeps serving after a mismatch while it waits for the other voters' hashes.
Without this delay, one diverged follower would briefly suspend the healthy nodes."""
_REPORTS_KEPT: Final = 4
"""Peers report at different moments, so their hashes for one index are in different reports."""


def dispute_advice(suggested: str, group: int = 0) -> str:
    command = f"raftq cluster resolve-dispute {suggested}" + (f" --group {group}" if group else "")
    return (
        f"start any stopped voters, so that a majority can decide, or run `{command}` to rebuild "
        f"the other nodes from {suggested}, which can lose or repeat the work on which they differ"
    )


@dataclass(frozen=True, slots=True)
class Divergence:
    """The evidence that this node disagrees with a majority of the voters."""

    index: int
    own_hash: int
    majority_hash: int
    majority: tuple[str, ...]

    def __str__(self) -> str:
        return (
            f"its state hash at log index {self.index} is {self.own_hash:016x}, but "
            f"{self.majority_hash:016x} on {', '.join(self.majority)}"
        )


@dataclass(slots=True)
class _Mismatch:
    index: int
    found_at: float
    is_outvoted: bool = False
    """Whether a majority has confirmed this node's state, so that the peer is the one at fault."""


@dataclass(slots=True)
class _Peer:
    accepts_reports: bool = False
    sent: StateHashes | None = None
    reports: deque[StateHashes] = field(default_factory=lambda: deque(maxlen=_REPORTS_KEPT))
    agreed_index: int = 0
    mismatch: _Mismatch | None = None
    """It outlives the connection, because a diverged peer disconnects."""
    can_rebuild: bool = False
    generation: int = 0
    compared_generations: tuple[int, int] = (0, 0)
    """This node's generation and the peer's, to which `agreed_index` and `mismatch` refer."""


class DivergenceDetector:
    """Compares this node's state hashes with those of the other members."""

    def __init__(
        self,
        node: str,
        history: HashHistory,
        *,
        send: Callable[[str, StateHashes], bool],
        is_linked: Callable[[str], bool],
        clock: Callable[[], float],
        has_data: Callable[[], bool] = lambda: True,
    ) -> None:
        self._node = node
        """This member's id."""
        self._history = history
        """This node's recent hashes."""
        self._send = send
        """Sends a message to a peer; returns False if there is no link."""
        self._is_linked = is_linked
        """Returns whether a link to a peer is up."""
        self._clock = clock
        """Monotonic seconds."""
        self._has_data = has_data
        """Returns False for a new node, which has no state that could be outdated."""

        self._peers: dict[str, _Peer] = {}
        self._report_at = 0.0
        self._has_new_reports = False
        self.verified_index = 0
        """The highest index at which a majority of the voters had this node's hash."""
        self.is_disputed = False
        """Whether a dispute has outlasted the grace time."""
        self.is_outdated = False
        self.is_marked = False
        """Whether a marker file records that this node diverged before it was started."""
        self.is_suspended = False
        """Whether this node must not serve clients, being disputed, outdated or marked."""

    @property
    def generation(self) -> int:
        return self._history.generation

    @property
    def newest_index(self) -> int:
        """The highest applied index that a connected peer has reported."""
        peers = self._linked().values()
        return max((peer.reports[-1].applied_index for peer in peers if peer.reports), default=0)

    @property
    def old_peers(self) -> list[str]:
        """The connected peers whose release cannot resolve disputes."""
        return sorted(name for name, peer in self._linked().items() if not peer.can_rebuild)

    @property
    def outdated_peers(self) -> list[str]:
        return [name for name, peer in self._peers.items() if peer.generation < self.generation]

    def newer_peer(self) -> str | None:
        """Return a connected peer of a newer generation."""
        peers = self._linked().items()
        return next((name for name, peer in peers if peer.generation > self.generation), None)

    def has_spread(self, voters: Collection[str]) -> bool:
        """Return whether all connected voters have this generation, and are a majority."""
        connected = {self._node, *self._linked()}.intersection(voters)
        return connected.isdisjoint(self.outdated_peers) and 2 * len(connected) > len(voters)

    def _linked(self) -> dict[str, _Peer]:
        return {name: peer for name, peer in self._peers.items() if self._is_linked(name)}

    def set_marked(self, is_marked: bool) -> None:
        self.is_marked = is_marked
        self.compare_generations()

    def compare_generations(self) -> None:
        """Update `is_outdated`, and discard the hash comparisons of earlier generations."""
        own_generation = self.generation
        has_newer_peer = any(peer.generation > own_generation for peer in self._peers.values())
        self.is_outdated = has_newer_peer and self._has_data()
        for peer in self._peers.values():
            generations = (own_generation, peer.generation)
            is_comparison_stale = self.is_outdated or peer.compared_generations != generations
            if not is_comparison_stale:
                continue
            peer.compared_generations = generations
            peer.agreed_index = 0  # No hashes are known to match yet.
            if peer.generation >= own_generation:
                peer.mismatch = None
            elif peer.mismatch is not None:
                # This node's state was chosen over the older peer's, so the peer is at fault.
                peer.mismatch.is_outvoted = True
        self._update_suspension(self._clock())

    @property
    def diverged_peers(self) -> list[str]:
        """The members that disagree with this node and with a majority."""
        return self._mismatched(is_outvoted=True)

    @property
    def disputing_peers(self) -> list[str]:
        """The members that disagree with this node while no hash has a majority."""
        return self._mismatched(is_outvoted=False)

    def _mismatched(self, *, is_outvoted: bool) -> list[str]:
        return [
            name
            for name, peer in self._peers.items()
            if peer.mismatch is not None and peer.mismatch.is_outvoted == is_outvoted
        ]

    def may_send_snapshot(self) -> bool:
        """Return whether a peer may receive a copy of this node's state.

        The receiver would share this node's hash, and outvote a disputing peer that may be right.
        An operator who distrusts that peer stops it, which releases the snapshot.
        """
        return not any(map(self._is_linked, self.disputing_peers))

    def on_link_up(self, name: str, hello: PeerHello) -> None:
        """Discard the reports of a peer's previous connection: it may have been rebuilt since."""
        peer = self._peers.setdefault(name, _Peer())
        # Older nodes close a connection on which they receive an unknown message.
        peer.accepts_reports = hello.entry_version >= Since.DIVERGENCE_REPORTS
        peer.sent = None
        peer.reports.clear()
        self._report_at = 0.0
        peer.can_rebuild, peer.generation = hello.generation is not None, hello.generation or 0
        self.compare_generations()

    def on_report(self, name: str, report: StateHashes) -> None:
        """Store a peer's report for the next `check`."""
        peer = self._peers.setdefault(name, _Peer())
        peer.accepts_reports = True
        peer.reports.append(report)
        self._has_new_reports = True
        if peer.generation != report.generation:
            peer.generation = report.generation
            self.compare_generations()

    def check(
        self,
        machine: Machine,
        applied_index: int,
        members: MemberList,
        *,
        is_between_entries: bool = True,
    ) -> Divergence | None:
        """Compare and report hashes if that is due; return the evidence if this node must stop.

        A listener may pause after the machine has applied an entry and before `applied_index`
        advances. Unless the node `is_between_entries`, only the recorded hashes are therefore used.
        """
        now = self._clock()
        is_report_due, cluster_id = now >= self._report_at, machine.cluster_id
        if cluster_id is None or not (is_report_due or self._has_new_reports):
            return None
        self._has_new_reports = False
        if is_between_entries and self._history.at(applied_index) != int(machine.state_hash, 16):
            # Something other than a log entry has changed the state.
            self._history.record(applied_index, machine.state_hash)
        for name in [name for name in self._peers if name not in members.members]:
            self._peers[name].mismatch = None
            if not self._is_linked(name):
                del self._peers[name]
        self.compare_generations()
        if self.is_outdated or self.is_marked:
            return None
        voters = members.voters
        newest: dict[str, tuple[int, int, int]] = {}
        for index, hashes in self._reported_hashes(cluster_id, applied_index, members):
            own_hash = self._history.at(index)
            if own_hash is None:
                continue
            divergence = _outvoted(index, own_hash, hashes, voters)
            if divergence is not None:
                # The peers need this hash to report why this node has stopped.
                self._report(cluster_id, applied_index, [index])
                return divergence
            newest |= {name: (index, own_hash, peer_hash) for name, peer_hash in hashes.items()}
        for name, compared in newest.items():
            self._record_comparison(name, *compared)
        self._resolve_mismatches(applied_index, voters)
        self._update_suspension(now)
        if is_report_due:
            self._report_at = now + REPORT_SECONDS
            wanted = [x.reports[-1].applied_index for x in self._peers.values() if x.reports]
            self._report(cluster_id, applied_index, wanted)
        return None

    def _reported_hashes(
        self, cluster_id: str, applied_index: int, members: MemberList
    ) -> list[tuple[int, dict[str, int]]]:
        """Return the members' hashes for each index that this node has reached, oldest first."""
        by_index: dict[int, dict[str, int]] = {}
        for name, peer in self._peers.items():
            for report in peer.reports:
                origin = (report.cluster_id, report.generation)
                if name in members.members and origin == (cluster_id, self.generation):
                    for index, state_hash in report.hashes.items():
                        if index <= applied_index:
                            by_index.setdefault(index, {})[name] = int(state_hash, 16)
        return sorted(by_index.items())

    def _record_comparison(self, name: str, index: int, own_hash: int, peer_hash: int) -> None:
        peer = self._peers[name]
        if peer_hash == own_hash:
            peer.agreed_index = max(peer.agreed_index, index)
            # A peer that replays its log after a restart also agrees at earlier indexes.
            if peer.mismatch is not None and index >= peer.mismatch.index:
                peer.mismatch = None
                _log.warning("state_hashes_match_again", extra={"peer": name, "index": index})
        elif peer.mismatch is None:
            peer.agreed_index, peer.mismatch = 0, _Mismatch(index, self._clock())
            both = {"own_hash": f"{own_hash:016x}", "peer_hash": f"{peer_hash:016x}"}
            _log.error("state_hashes_differ", extra={"peer": name, "index": index, **both})

    def _resolve_mismatches(self, applied_index: int, voters: Collection[str]) -> None:
        """Blame the peers whose mismatch is at an index that a majority has confirmed."""
        agreed = {name: peer.agreed_index for name, peer in self._peers.items()}
        agreed[self._node] = applied_index
        indexes = sorted((agreed.get(voter, 0) for voter in voters), reverse=True)
        self.verified_index = indexes[len(indexes) // 2] if indexes else 0
        for name in self.disputing_peers:
            mismatch = self._peers[name].mismatch
            if mismatch is not None and mismatch.index <= self.verified_index:
                mismatch.is_outvoted = True
                _log.error("peer_diverged", extra={"peer": name, "index": mismatch.index})

    def _update_suspension(self, now: float) -> None:
        is_disputed = any(
            not mismatch.is_outvoted and now - mismatch.found_at >= DISPUTE_GRACE_SECONDS
            for peer in self._peers.values()
            if (mismatch := peer.mismatch) is not None
        )
        if is_disputed and not self.is_disputed:
            peers = ", ".join(self.disputing_peers)
            _log.critical("state_disputed", extra={"peers": peers, "advice": "run `raftq doctor`"})
        elif self.is_disputed and not is_disputed:
            _log.warning("state_dispute_resolved")
        self.is_disputed = is_disputed
        self.is_suspended = is_disputed or self.is_outdated or self.is_marked

    def _report(self, cluster_id: str, applied_index: int, wanted: Collection[int]) -> None:
        hashes = {
            index: f"{state_hash:016x}"
            for index in (applied_index, *wanted)
            if index <= applied_index and (state_hash := self._history.at(index)) is not None
        }
        report = StateHashes(cluster_id, applied_index, hashes, self.generation)
        for name, peer in self._peers.items():
            if peer.accepts_reports and peer.sent != report and self._send(name, report):
                peer.sent = report


def _outvoted(
    index: int, own_hash: int, hashes: Mapping[str, int], voters: Collection[str]
) -> Divergence | None:
    """Return the evidence if a majority of all voters shares a hash other than `own_hash`."""
    for other_hash in hashes.values():
        if other_hash != own_hash:
            sharing = tuple(voter for voter in voters if hashes.get(voter) == other_hash)
            if 2 * len(sharing) > len(voters):
                return Divergence(index, own_hash, other_hash, sharing)
    return None
