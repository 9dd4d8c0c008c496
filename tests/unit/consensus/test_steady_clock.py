"""A running node distinguishes a clock jump from elapsed time."""

from raftq.consensus.clocks.steady_clock import HOLD_MS, JUMP_MS, SteadyClock

START_MS = 1_700_000_000_000
DAY_MS = 86_400_000


class Host:
    def __init__(self):
        self.passed_ms = self.wrong_ms = self.cluster_ms = 0
        self.clock = SteadyClock(
            lambda: START_MS + self.passed_ms + self.wrong_ms,
            lambda: self.passed_ms / 1_000,
            lambda: self.cluster_ms,
        )

    def error_ms(self, wrong_ms, after_ms=1_000):
        self.wrong_ms = wrong_ms
        self.passed_ms += after_ms
        return self.clock.read() - START_MS - self.passed_ms


def test_forward_jump_is_held_back_and_logged_once(caplog):
    host = Host()
    assert [host.error_ms(DAY_MS), host.error_ms(DAY_MS), host.clock.held_jump_ms] == [0, 0, DAY_MS]
    assert [host.error_ms(0), host.clock.held_jump_ms] == [0, 0]
    assert caplog.messages == ["clock_jump_refused", "clock_believed_again"]


def test_clock_that_keeps_its_new_time_is_trusted():
    host = Host()
    assert host.error_ms(DAY_MS) == host.error_ms(DAY_MS, HOLD_MS - 1_000) == 0
    assert host.error_ms(DAY_MS) == DAY_MS


def test_a_long_pause_a_small_step_and_the_return_of_a_clock_are_no_jumps():
    host = Host()
    assert host.error_ms(0, DAY_MS) == 0
    for wrong_ms in (JUMP_MS, -DAY_MS, 0):
        assert host.error_ms(wrong_ms) == wrong_ms


def test_clock_that_is_set_to_the_cluster_time_is_trusted_immediately():
    host = Host()
    host.cluster_ms = START_MS + DAY_MS
    assert host.error_ms(DAY_MS) == DAY_MS
