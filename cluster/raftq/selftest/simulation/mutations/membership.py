"""Mutations of membership changes and of probation."""

from dataclasses import replace
from typing import cast

from raftq.consensus.guards.probation import PeerProbations, Probation
from raftq.consensus.leader.leadership import Leadership
from raftq.consensus.leader.member_changes import MemberChanges
from raftq.consensus.members import membership as membership_module
from raftq.consensus.members.data_directories import DataDirectories
from raftq.consensus.members.membership import Membership
from raftq.consensus.members.removal_notices import RemovalNotices
from raftq.consensus.peers.messages import Memory, NotMember
from raftq.consensus.raft.member_list import MemberHistory, MemberList, encode_list
from raftq.consensus.raft.quorum import Quorum, quorum_of
from raftq.consensus.syncobj.engine import Engine
from raftq.selftest.patching import Inside, Patch, replaces, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation


@mutation(
    "members-one-at-a-time",
    "a change of the members does not wait for the one before",
    "hasty",
    nodes=5,
)
def _one_at_a_time() -> list[Patch]:
    return [(Membership, "is_settled", property(lambda _: True))]


@mutation(
    "members-own-term",
    "a new leader changes the members before an entry of its term is committed",
    "membership",
    not_shown_because="a new leader accepts no request before that entry is applied",
    shown_by="tests/unit/consensus/test_new_leader.py::test_members_stay_fixed",
)
@replaces(Leadership, "may_change_members")
def _own_term_first(self: Inside) -> bool:
    return bool(self.engine.is_leader and self.membership.is_settled)


@mutation("learners-count", "a learner's answers count like a voter's", "learners-word")
def _learners_count() -> list[Patch]:
    def generous(node: str, members: MemberList, untrusted: Inside) -> Quorum:
        quorum = quorum_of(node, members, untrusted)
        learners = tuple(learner for learner in members.learners if learner != node)
        return replace(quorum, counted=(*quorum.counted, *learners))

    # Never promote learners, so that they keep counting as learners.
    return [(membership_module, "quorum_of", generous), *returning(MemberChanges, "tick", None)]


@mutation(
    "list-in-log",
    "a member list takes effect when it is applied, not when it is in the log",
    "membership",
)
def _list_in_log() -> list[Patch]:
    def newest(self: Inside) -> tuple[int, MemberList]:
        """Return what is committed, as far as this node knows."""
        known = getattr(self, "applied_index", 0)
        return cast("tuple[int, MemberList]", self.at(known))

    def tick_and_apply(tick: Inside, self: Inside) -> None:
        tick(self)
        history = self.log.members
        if getattr(history, "applied_index", 0) != self.applied_index:
            history.applied_index = self.applied_index
            history._update_current()
            history.on_change()

    return [(MemberHistory, "_newest", newest), wrapping(Engine, "tick", tick_and_apply)]


@mutation("probation", "a node that comes back with an empty disk votes at once", "forgetful")
def _probation() -> list[Patch]:
    return [
        (Probation, "memory", property(lambda _: Memory.KEPT)),
        (Probation, "may_campaign", property(lambda _: True)),
        (PeerProbations, "untrusted", property(lambda _: ())),
    ]


@mutation("farewell", "a removed node is neither notified nor rejected", "membership")
def _farewell() -> list[Patch]:
    return [
        *returning(Membership, "_on_not_member", None),
        *returning(Membership, "check_hello", None),
        *returning(Membership, "_disconnect_guests", None),
    ]


@mutation("one-folder", "any process with a member's id counts as that member", "twins")
def _any_directory() -> list[Patch]:
    return [
        *returning(membership_module, "is_listed", True),
        *returning(DataDirectories, "others", ()),
        *returning(DataDirectories, "is_another", False),
    ]


@mutation("dismissal", "a node believes any follower that it was removed", "readded", nodes=5)
@replaces(RemovalNotices, "record")
def _any_dismissal(
    _self: Inside, _peer: str, message: NotMember, _members: Inside, index: int, _term: int
) -> bool:
    return message.members_index > index


@mutation("snapshot-members", "a snapshot keeps an old list of the members", "membership")
@replaces(MemberHistory, "stored_at")
def _snapshot_members(self: Inside, index: int) -> bytes:
    """Return the list that the node was started with."""
    return encode_list(0, self._bootstrap)


@mutation(
    "replaced-directories",
    "a directory that was replaced on probation counts as a new one",
    "replaced-on-probation",
)
def _replaced_directories() -> list[Patch]:
    return returning(MemberList, "is_replaced", False)
