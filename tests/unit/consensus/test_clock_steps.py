"""A leader separates steps of the clocks from time that has passed."""

from raftq.consensus.clocks.clock_steps import ClockStep
from raftq.consensus.clocks.leader_clock import LeaderClock

START_MS = 1_700_000_000_000
DAY_MS = 86_400_000


class Leader:
    """The leader of three voters. Its log has reached `START_MS`."""

    def __init__(self, wall_ms=START_MS, expected_ms=0):
        self.seconds, self.wall_ms, self.held_jump_ms = 0, wall_ms, 0
        self.expected_ms = expected_ms
        self.clock = LeaderClock(
            monotonic=lambda: self.seconds,
            own_wall_ms=lambda: self.wall_ms + 1_000 * self.seconds,
            majority=lambda: 2,
            voters=lambda: 3,
            own_held_jump_ms=lambda: self.held_jump_ms,
        )
        self.clock.applied(START_MS)

    def receive(self, voter, wall_ms, held_jump_ms=0):
        self.clock.record_clock(voter, wall_ms + 1_000 * self.seconds, 0)
        self.clock.record_held_jump(voter, held_jump_ms)

    def take(self):
        return self.clock.steps.take(self.clock.wall_ms, self.expected_ms)


def test_neither_downtime_nor_idle_time_is_a_step():
    leader = Leader(START_MS + DAY_MS)
    leader.receive("n2", START_MS + DAY_MS)
    assert leader.take() is None
    leader.seconds += 86_400
    assert leader.take() is None


def test_a_third_clock_that_moves_the_median_is_one_step():
    leader = Leader()
    leader.receive("n2", START_MS + DAY_MS)
    assert leader.take() is None
    leader.receive("n3", START_MS + DAY_MS)
    assert [leader.take(), leader.take()] == [ClockStep(DAY_MS, 0), None]


def test_a_step_is_expected_only_while_a_majority_of_clocks_is_ahead():
    leader = Leader()
    leader.receive("n2", START_MS, DAY_MS)
    leader.receive("n3", START_MS)
    assert leader.take() is None
    leader.held_jump_ms = DAY_MS
    assert [leader.take(), leader.take()] == [ClockStep(0, DAY_MS), None]
    leader.receive("n2", START_MS)
    assert leader.take() == ClockStep(0, 0)


def test_after_a_restart_only_the_expected_part_of_the_gap_is_a_step():
    leader = Leader(START_MS + 3 * DAY_MS, expected_ms=DAY_MS)
    leader.receive("n2", START_MS + 3 * DAY_MS)
    assert leader.take() == ClockStep(DAY_MS, 0)


def test_an_expected_step_is_dropped_if_the_clocks_returned_during_the_election():
    leader = Leader(expected_ms=DAY_MS)
    leader.receive("n2", START_MS)
    assert leader.take() == ClockStep(0, 0)


def test_a_new_leader_takes_no_step_that_is_still_held_back():
    leader = Leader(START_MS + 60_000, expected_ms=DAY_MS)
    leader.held_jump_ms = DAY_MS
    leader.receive("n2", START_MS + 60_000, DAY_MS)
    assert leader.take() is None
