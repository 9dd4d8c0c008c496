"""A leader changes one member at a time, and rejects changes that would cost it the quorum."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.asyncs import in_virtual_time, now, turns
from tests.support.fakes.raft_pieces import voter_list

from raftq.consensus.leader.member_changes import MemberChanges
from raftq.consensus.raft.member_list import Member
from raftq.consensus.raft.quorum import quorum_of
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, Conflict, LeadershipLost, NoLeader, NotLeader


def voters(count):
    return voter_list({f"n{number}": f"host:{number}" for number in range(1, count + 1)})


def soon():
    return now() + 0.02


class Leader:
    """Stands in for the leadership and the membership of n1."""

    def __init__(self, size=3):
        self.current = voters(size)
        self.is_leader = self.is_settled = self.is_drained = True
        self.now, self.leads_since = now, 0.0
        self.outcome = True
        """Whether proposals commit, or None if they stay in flight."""
        self.down, self.entries_behind, self.proposals = (), 0, 0
        self.trust = SimpleNamespace(untrusted=())
        self.changes = MemberChanges("n1", self, self)

    def may_change_members(self):
        return self.is_settled

    def not_leader(self):
        return NotLeader("deposed")

    def reachable(self):
        return {peer: peer not in self.down for peer in self.current.members}

    def lag(self, _peer):
        return self.entries_behind

    def with_directories(self):
        return self.current

    def has_majority(self, members, reachable):
        return quorum_of("n1", members, ()).decides([*filter(reachable.get, reachable)])

    def propose_members(self, members, done):
        if self.is_drained:
            self.current, self.proposals = members, self.proposals + 1
            if self.outcome is not None:
                done(self.outcome)
        return self.is_drained

    async def transfer(self, _deadline):
        self.is_leader = False


@in_virtual_time
async def test_changes_are_idempotent():
    leader = Leader()
    for _ in range(2):
        await leader.changes.add("n4", "host:4", soon())
        await leader.changes.remove("n3", soon())
    assert leader.current == voters(2).with_member("n4", Member("host:4", is_voter=False))
    assert leader.proposals == 2


@in_virtual_time
async def test_full_cluster_accepts_only_moves_to_unused_addresses():
    leader = Leader(limits.MEMBERS_MAX)
    for node, address in (("new", "other:1"), ("n2", "host:3")):
        with pytest.raises(Conflict):
            await leader.changes.add(node, address, soon())
        assert not leader.changes.is_busy
    await leader.changes.add("n2", "other:1", soon())
    assert leader.current.members["n2"] == Member("other:1", is_voter=True)


@pytest.mark.parametrize(("size", "node"), [(1, "n1"), (3, "n2")])
@in_virtual_time
async def test_removal_must_leave_a_reachable_majority(size, node):
    leader = Leader(size)
    leader.down = ["n3"]
    with pytest.raises(Conflict):
        await leader.changes.remove(node, soon())
    assert leader.is_leader and not leader.proposals


@in_virtual_time
async def test_leader_leaves_its_own_removal_to_a_successor():
    leader = Leader()
    with pytest.raises(NotLeader):
        await leader.changes.remove("n1", soon())
    assert not leader.is_leader and not leader.proposals


@pytest.mark.parametrize(
    ("attribute", "value", "error", "proposals"),
    [
        ("is_leader", False, NotLeader, 0),
        ("is_settled", False, NoLeader, 0),
        ("is_drained", False, NoLeader, 0),
        ("outcome", False, NotLeader, 1),
        ("outcome", None, CommitTimeout, 1),
    ],
)
@in_virtual_time
async def test_error_shows_whether_the_change_may_still_commit(attribute, value, error, proposals):
    leader = Leader()
    setattr(leader, attribute, value)
    with pytest.raises(error):
        await leader.changes.remove("n3", soon())
    assert leader.proposals == proposals


@in_virtual_time
async def test_outcome_is_unknown_if_the_leader_is_deposed_after_proposing():
    leader = Leader()
    leader.outcome = None
    removal = asyncio.create_task(leader.changes.remove("n3", soon()))
    await turns()
    leader.is_leader = False
    with pytest.raises(LeadershipLost):
        await removal


def with_learner():
    leader = Leader()
    leader.current = leader.current.with_member("n4", Member("host:4", is_voter=False))
    return leader


@in_virtual_time
async def test_promotion_waits_for_a_requested_change():
    leader = with_learner()
    leader.is_drained, leader.entries_behind = False, 63
    removal = asyncio.create_task(leader.changes.remove("n3", soon()))
    await turns()
    leader.is_drained = True
    leader.changes.tick()
    assert not leader.proposals
    await removal
    leader.changes.tick()
    assert leader.current.voters == ("n1", "n2", "n4")


@pytest.mark.parametrize(
    "obstacle",
    [
        {"entries_behind": 64},
        {"down": ["n4"]},
        {"down": ["n2", "n3"]},
        {"is_settled": False},
        {"trust": SimpleNamespace(untrusted=["n4"])},
    ],
)
def test_learner_is_not_promoted_while_that_could_stall_commits(obstacle):
    leader = with_learner()
    vars(leader).update(obstacle)
    leader.changes.tick()
    assert not leader.proposals
