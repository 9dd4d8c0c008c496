"""When a replica's timer fires, and what is due then."""

from math import inf

import pytest
from tests.support.state_machine.machines import Driver

from raftq.consensus.clocks.leader_clock import GRACE_MS, LeaderClock
from raftq.consensus.replica.timers import (
    BUSY_SECONDS,
    IDLE_SECONDS,
    Timer,
    due_seconds,
    time_is_due,
)
from raftq.selftest.simulation.environment.event_loop import SimClock, World, new_process
from raftq.selftest.simulation.environment.network import HostNetwork, SimNetwork


class Replica:
    """Records when the timer fires, and schedules it as the test specifies."""

    def __init__(self) -> None:
        self.world = World("timer")
        network = SimNetwork(self.world)
        self.loop = new_process(
            self.world, "n1", SimClock(self.world, "n1", 0.0), HostNetwork(network, "n1")
        )
        network.hosts_up.add("n1")
        self.timer = Timer(self.loop, self._look)
        self.wakeups: list[float] = []
        self.due_seconds: float | None = None

    def _look(self) -> None:
        self.wakeups.append(self.world.now)
        self.timer.plan(self.due_seconds)

    def looked_after(self) -> float:
        """Return the time until the timer fires."""
        began, seen = self.world.now, len(self.wakeups)
        self.world.run(began + 1.0)
        return self.wakeups[seen] - began


@pytest.fixture
def replica() -> Replica:
    return Replica()


def test_busy_timer_fires_frequently(replica: Replica) -> None:
    replica.timer.plan(None)
    replica.world.run(1.01 * 10 * BUSY_SECONDS)
    assert len(replica.wakeups) == 10


@pytest.mark.parametrize(
    ("due_seconds", "expected"),
    [
        (0.05, 0.05),
        (0.003, 0.003),
        (7.0, IDLE_SECONDS),
        (float("inf"), IDLE_SECONDS),
        (0.0, BUSY_SECONDS),
        (-3.0, BUSY_SECONDS),
    ],
)
def test_idle_timer_fires_at_the_next_deadline(
    replica: Replica, due_seconds: float, expected: float
) -> None:
    replica.timer.plan(due_seconds)
    assert replica.looked_after() == pytest.approx(expected, abs=1e-3)


def test_new_work_moves_an_idle_wakeup_earlier(replica: Replica) -> None:
    replica.timer.plan(7.0)
    assert replica.timer.is_open
    replica.timer.plan(None)
    assert not replica.timer.is_open
    assert replica.looked_after() == pytest.approx(BUSY_SECONDS, abs=1e-3)


def test_planned_wakeup_is_never_postponed(replica: Replica) -> None:
    replica.timer.plan(0.05)
    replica.timer.plan(0.09)
    replica.due_seconds = 0.06
    assert replica.looked_after() == pytest.approx(0.05, abs=1e-3)
    assert replica.wakeups[1] - replica.wakeups[0] == pytest.approx(0.06, abs=1e-3)


def test_cancelled_timer_does_not_fire(replica: Replica) -> None:
    replica.timer.plan(0.05)
    replica.timer.cancel()
    replica.world.run(1.0)
    assert replica.wakeups == []


class Time:
    """A leader's clock with its sources, moved by hand."""

    def __init__(self, driver: Driver) -> None:
        self.seconds = 50.0
        self.wall_ms = driver.machine.wall_now_ms
        self.clock = LeaderClock(
            monotonic=lambda: self.seconds,
            own_wall_ms=lambda: self.wall_ms,
            majority=lambda: 1,
            voters=lambda: 1,
        )
        self.clock.start()

    def wait(self, milliseconds: int) -> None:
        for _ in range(milliseconds // 10):
            self.seconds += 0.01
            self.wall_ms += 10
            self.clock.tick()


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def time(driver: Driver) -> Time:
    return Time(driver)


def test_nothing_is_due_without_deadlines(driver: Driver, time: Time) -> None:
    driver.enqueue(1)
    assert due_seconds(driver.machine, time.clock) == inf


def test_a_lease_falls_due_at_its_deadline(driver: Driver, time: Time) -> None:
    driver.enqueue(1)
    driver.lease(lease_ms=5_000)
    assert due_seconds(driver.machine, time.clock) == 5.0
    time.wait(int(GRACE_MS) + 4_000)
    assert due_seconds(driver.machine, time.clock) == pytest.approx(1.0, abs=0.002)
    assert not time_is_due(driver.machine, time.clock)
    time.wait(1_010)
    assert due_seconds(driver.machine, time.clock) <= 0
    assert time_is_due(driver.machine, time.clock)


def test_scheduled_task_is_due_at_its_start_time(driver: Driver, time: Time) -> None:
    driver.enqueue(1)
    driver.lease(lease_ms=60_000)
    driver.enqueue(2, delay_ms=700)
    assert due_seconds(driver.machine, time.clock) == pytest.approx(0.7)
    time.wait(300)
    assert due_seconds(driver.machine, time.clock) == pytest.approx(0.4)
