"""The home group's leader divides the Raft groups among busy clients."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.protocol import limits
from raftq.protocol.groups import AssignGroups
from raftq.server.presence.assignments import CLIENTS_PER_POOL_MAX, POOLS_MAX, Assignments


class Leader:
    def __init__(self, groups=4):
        self.groups, self.now_ms = groups, 0
        self.assignments = Assignments(lambda: self.now_ms)

    def ask(self, client, rate=100, pool=0):
        reply = self.assignments.assign(AssignGroups(pool, client, self.groups, rate))
        return [(reply.first + offset) % self.groups for offset in range(reply.count)]

    def divide(self, rates):
        """Return the groups of each client, once all of them are known."""
        for client, rate in enumerate(rates):
            self.ask(client, rate)
        return [self.ask(client, rate) for client, rate in enumerate(rates)]


@pytest.mark.parametrize(
    ("rates", "expected"),
    [
        ([100], [[0, 1, 2, 3]]),
        ([100, 100], [[0, 1], [2, 3]]),
        ([100, 100, 100], [[0], [1], [2, 3]]),
        ([70, 130, 100, 140], [[0], [1], [2], [3]]),
        ([None] * 4, [[0], [1], [2], [3]]),
        ([9_000, None], [[0, 1], [2, 3]]),
        ([100] * 6, [[0], [1], [2], [3], [0], [1]]),
        ([50, 50_000, 50, 50], [[0], [1, 2, 3, 0], [1], [2]]),
    ],
)
def test_clients_get_groups_in_proportion_to_their_rates(rates, expected):
    assert Leader().divide(rates) == expected


@given(st.integers(1, limits.GROUPS_MAX), st.lists(st.integers(1, 10**6), min_size=1, max_size=80))
def test_every_group_has_a_client_and_every_client_a_group(groups, rates):
    division = Leader(groups).divide(rates)
    assert {group for own in division for group in own} == set(range(groups))
    assert all(own and len(set(own)) == len(own) for own in division)


def test_all_clients_move_to_their_next_group_together():
    leader, visited = Leader(), []
    while leader.now_ms < 4 * limits.ASSIGNMENT_ROTATES_MS:
        division = leader.divide([100] * 4)
        assert sorted(division) == [[0], [1], [2], [3]]
        visited += division[0]
        leader.now_ms += limits.ASSIGNMENT_ROTATES_MS // 5
    assert visited == [0] * 5 + [1] * 5 + [2] * 5 + [3] * 5


def test_the_groups_of_a_silent_client_go_to_the_others():
    leader = Leader()
    leader.divide([100, 100])
    leader.now_ms += limits.ASSIGNMENT_KEPT_MS
    assert len(leader.ask(0)) == 2
    leader.now_ms += 1
    assert len(leader.ask(0)) == 4


def test_clients_beyond_the_limit_are_spread_by_their_ids():
    division = Leader().divide([100] * 4 * CLIENTS_PER_POOL_MAX)
    assert set(Counter(group for (group,) in division).values()) == {CLIENTS_PER_POOL_MAX}


def test_pools_are_independent_and_the_least_recently_used_one_is_evicted():
    leader = Leader()
    for pool in [*range(POOLS_MAX), 0, POOLS_MAX]:
        assert len(leader.ask(0, pool=pool)) == 4
    assert [len(leader.ask(1, pool=pool)) for pool in (0, 1)] == [2, 4]
