"""Applies the log's current member list to quorums and links.

A new list reaches the engine, the elector and the guard in the middle of the log operation, so that
nothing is ever counted against an older list. The links follow soon after, and a departing
member stays connected until its removal is committed. `leader/member_changes.py` proposes changes.

The list also determines the hello that two nodes exchange on a new link, and who is rejected.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from raftq.common.addresses import Address, parse_address
from raftq.consensus.guards.elector import Elector
from raftq.consensus.guards.message_guard import Guard
from raftq.consensus.guards.probation import PeerProbations, Probation
from raftq.consensus.members.data_directories import DataDirectories, is_listed
from raftq.consensus.members.removal_notices import RemovalNotices
from raftq.consensus.peers.messages import (
    MembershipMessage,
    Memory,
    NotMember,
    PeerHello,
    PeerMessage,
    ProbationEnded,
    ProbationProven,
    ProblemReport,
)
from raftq.consensus.peers.tcp_links import Rejection, TcpLinks
from raftq.consensus.raft.entry_versions import VersionsRead, is_new_cluster
from raftq.consensus.raft.member_list import MemberHistory, MemberList
from raftq.consensus.raft.progress import ProgressTracker
from raftq.consensus.raft.quorum import Quorum, quorum_of
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol import limits
from raftq.protocol.errors import RemovedFromCluster
from raftq.protocol.versions import ENTRY_VERSION, PEER_PROTOCOL_VERSION, Since
from raftq.storage.data_dir import DataDir

_log: Final = logging.getLogger(__name__)

_ON_PROBATION: Final = (
    "it started with an empty data directory, and does not vote until it has caught up"
)


@dataclass(frozen=True, slots=True)
class Introduction:
    """This node's details for its hellos, and the configured addresses of all members."""

    node: str
    directory: str
    boot_id: str
    metadata: Mapping[str, str]
    addresses: Mapping[str, str]


class Membership:
    """The current member list of one node, and what it knows about its peers."""

    def __init__(
        self,
        me: Introduction,
        history: MemberHistory,
        store: DataDir,
        probation: Probation,
        engine: Engine,
        elector: Elector,
        guard: Guard,
        links: TcpLinks,
        progress: ProgressTracker,
        directories: DataDirectories,
        *,
        send: Callable[[str, PeerMessage], bool],
        stop_with: Callable[[BaseException], None],
        applied_version: Callable[[], int],
    ) -> None:
        self._me = me
        self.history = history
        self._store = store
        self.probation = probation
        self._engine = engine
        self._elector = elector
        self._guard = guard
        self._links = links
        self._progress = progress
        self._send = send
        """Sends a message to a peer; returns False if there is no link."""
        self._stop_with = stop_with
        self._directories = directories
        self._applied_version = applied_version
        """Returns the newest entry version that has been applied."""

        self.trust = PeerProbations()
        self._versions = VersionsRead()
        self._linked: MemberList | None = None
        """The members to which links are kept, or None before the first `follow`."""
        self._removal_notices = RemovalNotices(me.node)
        self._problems: dict[str, str] = {}
        """The problem that each member last reported."""
        self.quorum = quorum_of(me.node, history.current, ())
        self._guests: dict[str, int] = {}
        """Non-members that were accepted because they claim a newer list, with its index."""
        self._apply(self.quorum)
        history.on_change = self.refresh

    # ------------------------------------------------------------ state

    @property
    def current(self) -> MemberList:
        return self.history.current

    @property
    def is_settled(self) -> bool:
        """Whether this node knows that the current list is committed."""
        return self.history.index <= self._engine.commit_index

    @property
    def entry_version(self) -> int:
        """The entry version to write: the newest that all members read, or the applied one."""
        return max(self._applied_version(), self._versions.choose(self.quorum.others))

    @property
    def behind(self) -> dict[str, int | None]:
        """The members that keep an upgrade from finishing, with their entry versions if known."""
        return self._versions.behind(self.quorum.others, self._applied_version())

    def has_majority(self, members: MemberList, reachable: Mapping[str, bool]) -> bool:
        """Return whether this node can reach a quorum of a list's voters."""
        quorum = quorum_of(self._me.node, members, self.trust.untrusted)
        return quorum.decides([peer for peer, is_up in reachable.items() if is_up])

    @property
    def problems(self) -> dict[str, str]:
        """A description of each member's known problem."""
        on_probation = dict.fromkeys(self.trust.untrusted, _ON_PROBATION)
        if self.probation.memory is Memory.LOST:
            on_probation[self._me.node] = _ON_PROBATION
        return on_probation | {peer: text for peer, text in self._problems.items() if text}

    @property
    def join_advice(self) -> str | None:
        """What to do if this empty node waits to be accepted by an existing cluster, else None."""
        if self._store.cluster_id is not None or not self.probation.abstains:
            return None
        # No advice is needed if a voter has accepted a link and no member has rejected one.
        if not self.probation.rejected_by and any(map(self._links.is_linked, self.quorum.counted)):
            return None
        node = self._me.node
        return (
            f"if {node} is new, run `raftq cluster add {node} "
            f"{self._me.addresses.get(node, 'HOST:PORT')}` on the existing cluster; otherwise "
            "start its members, and look for `peer_refused` in their logs"
        )

    def report_problem(self, text: str) -> None:
        """Record this node's problem, and send it to the peers if it has changed."""
        if self._problems.get(self._me.node, "") == text:
            return
        self._problems[self._me.node] = text
        for peer in self._links.reachable():
            if self._versions.accepts_problem_reports(peer):
                self._send(peer, ProblemReport(text))

    # ------------------------------------------------------------ following the log

    def refresh(self) -> None:
        """Recompute the quorum from the current list and the peers on probation."""
        untrusted = {*self.trust.untrusted, *self._directories.others(self.current)}
        quorum = quorum_of(self._me.node, self.current, untrusted)
        if not is_listed(self.current, self._me.node, self._me.directory):
            quorum = replace(quorum, is_voter=False)
        if quorum != self.quorum:
            self._apply(quorum)

    def _apply(self, quorum: Quorum) -> None:
        self.quorum = self._elector.quorum = self._guard.quorum = quorum
        self._engine.log.sync_each = quorum.is_alone and quorum.is_voter
        self._engine.set_quorum(quorum)

    def follow(self) -> bool:
        """Update the links to match the member list, and return whether they changed."""
        index, committed = self.history.at(self._engine.commit_index)
        if committed is self.history.current and committed is self._linked and not self._guests:
            return False  # The common case, which must be cheap.
        linked = committed
        if committed is not self.current:
            linked = MemberList({**committed.members, **self.current.members})
        if self._guests:
            self._disconnect_guests(index, linked)
        self._disconnect_replaced(index, committed)
        before, self._linked = self._linked, linked
        if before is not None and linked.addresses == before.addresses:
            return False
        for peer in before.members if before is not None else ():
            if peer not in linked.members and self._store.cluster_id is not None:
                self._send(peer, self._farewell(self._store.cluster_id, self.history.index))
        self._links.set_peers(
            {
                peer: self._addresses(peer, member.address)
                for peer, member in linked.members.items()
                if peer != self._me.node
            }
        )
        _log.info("members_changed", extra={"members": ", ".join(sorted(linked.members))})
        return True

    def _disconnect_guests(self, index: int, linked: MemberList) -> None:
        """Disconnect the guests that are not members and whose claimed list is now outdated.

        A guest that has since learned an even newer list is accepted when it reconnects.
        """
        overtaken = [guest for guest, claimed in self._guests.items() if claimed < index]
        for guest in overtaken:
            del self._guests[guest]
            if guest not in linked.members and self._store.cluster_id is not None:
                self._send(guest, self._farewell(self._store.cluster_id, index))
                self._links.end(guest)

    def _disconnect_replaced(self, index: int, committed: MemberList) -> None:
        """Notify and disconnect the data directories that have been replaced."""
        for peer in self._directories.replaced(index, committed):
            if self._links.is_linked(peer) and self._store.cluster_id is not None:
                farewell = self._farewell(self._store.cluster_id, index, is_replaced=True)
                self._send(peer, farewell)
                self._links.end(peer)

    def disconnect_unknown_replicas(self) -> None:
        """Disconnect directories that no leader accepts. A follower's timer calls this.

        There is one link per node id, so such a peer would otherwise keep the real member out.
        """
        for peer in self._directories.unaccepted(self.history.current):
            if self._links.is_linked(peer):
                self._links.end(peer)

    def _addresses(self, peer: str, address: str) -> list[Address]:
        """Return a peer's listed address and its configured one.

        Only the configured address is right after all nodes have moved.
        """
        configured = self._me.addresses.get(peer, "")
        return [parse_address(text) for text in dict.fromkeys((address, configured)) if text]

    # ------------------------------------------------------------ the handshake

    def introduce(self, peer: str) -> PeerHello:
        return PeerHello(
            PEER_PROTOCOL_VERSION,
            self._me.node,
            peer,
            self._store.cluster_id,
            self._me.boot_id,
            dict(self._me.metadata),
            self.history.index,
            self.probation.memory,
            ENTRY_VERSION,
            self._me.directory,
        )

    def check_hello(self, hello: PeerHello) -> Rejection | None:
        """Reject nodes of another cluster, non-members, and replaced data directories.

        A sender with a newer member list is accepted even if this node's list omits it, because it
        may be the leader that is about to send that list.

        A node of another cluster and a fresh non-member still receive this node's hello. In every
        release, the former then reports the conflict, and the latter starts its probation, which
        keeps it from founding a second cluster.
        """
        ours, sender = self._store.cluster_id, hello.sender
        members = self.current
        if hello.cluster_id is not None and ours is not None and hello.cluster_id != ours:
            return Rejection(
                f"{sender} belongs to cluster {hello.cluster_id}, this node to {ours}: one of them "
                "has a data directory of another cluster",
                self.introduce(sender),
            )
        may_found = ours is not None and hello.memory is Memory.FRESH
        farewell: PeerHello | NotMember | None = self.introduce(sender) if may_found else None
        if self._linked is None:
            return Rejection("", farewell)  # This node is still loading its snapshot.
        is_ahead = hello.cluster_id is not None and hello.members_index > self.history.index
        if self._links_to(sender):
            is_member = is_ahead or is_listed(members, sender, hello.directory)
            return None if is_member else self._check_directory(hello)
        if is_ahead:
            return None
        committed = self.history.at(self._engine.commit_index)
        if ours is not None and hello.cluster_id is not None and sender not in committed[1].members:
            farewell = self._farewell(ours, committed[0])
        return Rejection(
            f"{sender} is not a member; the members are {', '.join(members.members)}: add it "
            "with `raftq cluster add`, or check the cluster setting of both",
            farewell,
        )

    def _check_directory(self, hello: PeerHello) -> Rejection | None:
        """Validate a data directory that uses a member's id but is not the listed one."""
        sender, ours = hello.sender, self._store.cluster_id
        is_replaced = self.current.is_replaced(sender, hello.directory)
        if hello.memory is not Memory.KEPT and not is_replaced:
            is_there = self.talks_to(sender, self.current.members[sender].directory)
            if not is_there or (self._engine.is_leader and not self._elector.is_responsive(sender)):
                return None  # It may eventually replace the listed directory.
            return Rejection(
                f"a node with an empty data directory claims to be {sender}, which is running: "
                "give it another id, or correct the addresses in its cluster setting"
            )
        index, committed = self.history.at(self._engine.commit_index)
        farewell = None
        is_final = hello.memory is Memory.KEPT or committed.is_replaced(sender, hello.directory)
        if ours is not None and is_final and not is_listed(committed, sender, hello.directory):
            farewell = self._farewell(ours, index, is_replaced=True)
        return Rejection(
            f"this data directory of {sender} was replaced by another one: make sure that only "
            f"one process runs as {sender}",
            farewell,
        )

    def _links_to(self, peer: str) -> bool:
        """Return whether a link to a peer is kept, or will be."""
        linked = self._linked or self.current
        return peer in linked.members or peer in self.current.members

    def talks_to(self, peer: str, directory: str) -> bool:
        """Return whether a peer is connected with this data directory."""
        return self._links.is_linked(peer) and self._directories.was_met(peer, directory)

    def _farewell(
        self, cluster_id: str, members_index: int, *, is_replaced: bool = False
    ) -> NotMember:
        """Return the notice for a non-member. Only a leader's notice suffices on its own."""
        leads = self._engine.is_leader and self._engine.read_index is not None
        term = self._engine.term if leads else 0
        return NotMember(cluster_id, members_index, term, is_replaced)

    # ------------------------------------------------------------ messages from peers

    def on_rejected(self, peer: str) -> None:
        if peer not in self.probation.rejected_by:
            self.probation.rejected_by.add(peer)
            if advice := self.join_advice:
                _log.warning("waiting_to_join", extra={"rejected_by": peer, "advice": advice})

    def meet(self, peer: str, hello: PeerHello) -> None:
        """Process a hello, which may show that the peer or this node has lost its data."""
        self.probation.meet(hello.cluster_id)
        self.probation.rejected_by.discard(peer)
        self._versions.meet(peer, hello.entry_version)
        self._directories.meet(peer, hello.directory, hello.memory, hello.members_index)
        self._removal_notices.discard(peer)
        self._problems.pop(peer, None)
        problem = self._problems.get(self._me.node)
        if problem and self._versions.accepts_problem_reports(peer):
            self._send(peer, ProblemReport(problem))
        if not self._links_to(peer):
            self._guests[peer] = hello.members_index
            if len(self._guests) > limits.MEMBERS_MAX:  # No real cluster has more.
                del self._guests[next(iter(self._guests))]
        cluster_id, last_index = self._store.cluster_id, self._engine.log.last_index
        self.trust.meet(peer, hello.memory, cluster_id, last_index)
        if hello.memory is Memory.LOST:
            _log.warning("peer_on_probation", extra={"peer": peer})
        if self._store.votes_after_term and not self._store.is_on_probation:
            # Our probation may have ended after we sent our hello, but before the link was up.
            self._send(peer, ProbationEnded())
        self.refresh()

    def on_message(self, peer: str, message: MembershipMessage) -> None:
        match message:
            case NotMember():
                self._on_not_member(peer, message)
            case ProbationProven(term=term):
                if term == self._engine.term and self._engine.leader == peer:
                    self.probation.end(term)
                    for member in self._links.reachable():
                        self._send(member, ProbationEnded())
            case ProbationEnded():
                self.trust.trust(peer)
                self.refresh()
            case ProblemReport(text=text):
                self._problems[peer] = text

    def _on_not_member(self, peer: str, message: NotMember) -> None:
        """Stop if this node was removed. A node that is waiting to be added keeps waiting."""
        node = self._me.node
        # A node may be replaced on probation before it has learned the id of its cluster.
        is_unfounded = self._store.cluster_id is None and self._store.is_on_probation
        is_ours = message.cluster_id == self._store.cluster_id or (
            message.is_replaced and is_unfounded
        )
        if not is_ours or not self._removal_notices.record(
            peer, message, self.current, self.history.index, self._engine.term
        ):
            return
        advice = (
            f"was removed from the cluster, according to {peer}: to use it again, add it with "
            f"`raftq cluster add {node} HOST:PORT` and start it"
        )
        if message.is_replaced:
            advice = (
                f"has another data directory in the cluster now, according to {peer}: keep this "
                "process stopped. The other nodes have its data. To add it again, start it with an "
                "empty directory and a new id. If the replacement is a mistake, stop that, then "
                f"`raftq cluster remove {node}` and `raftq cluster add {node} HOST:PORT`"
            )
        self._stop_with(RemovedFromCluster(f"{node} {advice}"))

    # ------------------------------------------------------------ leading

    def with_directories(self) -> MemberList:
        """Return the current list, updated with the data directories that this node knows."""
        if self.entry_version < Since.DIRECTORY_IDS:
            return self.current
        named = self._directories.named(self.current, self._links.is_linked)
        own = named.members.get(self._me.node)
        if own is None or own.directory:
            return named
        return named.with_directory(self._me.node, self._me.directory)

    def on_leadership(self) -> None:
        self.trust.on_leadership(self._engine.log.last_index)
        is_new = self._applied_version() < ENTRY_VERSION and is_new_cluster(self._engine.log)
        self._versions.on_leadership(is_new_cluster=is_new)

    def end_probations(self) -> None:
        """Notify the peers that have caught up that they may vote. A leader's timer calls this."""
        if not self.trust.untrusted:
            return
        if not self.is_settled or self.with_directories() != self.current:
            return
        for peer in self.trust.untrusted:
            if self._directories.is_another(peer, self.current):
                continue
            matched = self._progress[peer].match_index
            if self.trust.proven(peer, self._engine.read_index, matched):
                self._send(peer, ProbationProven(self._engine.term))

    def needs_entry(self) -> bool:
        """Return whether an entry is needed to raise the entry version or to end a probation."""
        if self.entry_version > self._applied_version():
            return True
        is_any_connected = any(map(self._links.is_linked, self.trust.untrusted))
        return is_any_connected and self.trust.waits_for_entry(self._engine.log.last_index)
