"""The stacks in a leader's memory, and the findings about long attempts."""

import pytest
from tests.support.state_machine.machines import Driver, task_id

from raftq.protocol.stacks import HANGING_MS, ReportStacks, SampledAttempt, SharedStack
from raftq.server.monitoring.findings import long_attempts
from raftq.server.presence.workers import STACK_BYTES_MAX, ReportedStacks


class Leader:
    def __init__(self):
        self.driver, self.now_ms = Driver(), 0
        self.stacks = ReportedStacks(lambda: self.now_ms)
        self.driver.enqueue(1)
        (self.lease,) = self.driver.lease()

    def report(self, worker="w", queue=None, unchanged_ms=0, has_limit=False):
        queue = queue or self.lease.queue
        attempt = SampledAttempt(self.lease.token, queue, [], unchanged_ms, has_limit)
        self.stacks.replace(ReportStacks(worker, [SharedStack("a.py:1", "x" * 8_000, [attempt])]))

    @property
    def stack(self):
        return self.stacks.live_stack(self.driver.machine.record_of(task_id(1)))

    def codes(self, after_ms):
        machine = self.driver.machine
        return [x.code for x in long_attempts(self.stacks, machine, machine.wall_now_ms + after_ms)]


@pytest.fixture
def leader():
    return Leader()


def test_a_stack_expires_when_its_worker_stops_reporting(leader):
    leader.report()
    leader.now_ms = 15_000
    assert leader.stack.place == "a.py:1"
    leader.now_ms += 1
    assert leader.stack is None


def test_the_next_attempt_does_not_show_the_stack_of_the_previous_one(leader):
    leader.report()
    leader.driver.requeue(leader.lease.token)
    assert leader.stack is None
    leader.driver.lease()
    assert leader.stack is None


@pytest.mark.parametrize("wrong", [{"worker": "other"}, {"queue": "other"}])
def test_a_report_counts_only_for_its_own_worker_and_queue(leader, wrong):
    leader.report(**wrong)
    assert leader.stack is None


def test_the_oldest_reports_are_evicted_at_the_size_limit(leader):
    leader.report()
    count = STACK_BYTES_MAX // 8_000
    for _ in range(count):
        leader.report("other")
    assert leader.stack is not None
    for number in range(count):
        leader.report(f"other{number}")
    assert leader.stack is None


@pytest.mark.parametrize(
    ("unchanged_ms", "has_limit", "leased_ms", "codes"),
    [
        (29_999, False, HANGING_MS - 1, []),
        (30_000, False, 40_000, ["long_task"]),
        (0, False, HANGING_MS, ["long_task"]),
        (None, False, HANGING_MS, ["long_task"]),
        (HANGING_MS, True, HANGING_MS, ["long_task"]),
        (HANGING_MS, False, HANGING_MS, ["hanging_task"]),
    ],
)
def test_only_an_unlimited_attempt_that_stays_in_one_place_hangs(
    leader, unchanged_ms, has_limit, leased_ms, codes
):
    if unchanged_ms is not None:
        leader.report(unchanged_ms=unchanged_ms, has_limit=has_limit)
    assert leader.codes(leased_ms) == codes
