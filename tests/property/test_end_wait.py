"""Ending a wait under the lease has the effects of a suspension that ends at once."""

import random

import pytest
from msgspec.structs import astuple, replace
from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    AnyWaitItem,
    Cancel,
    EndRuns,
    EndWait,
    Enqueue,
    Fail,
    FailItem,
    OpenWait,
    ReplayLease,
    RequestCancel,
    Signal,
)
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask

pytestmark = pytest.mark.slow

ID, *CHILDREN = map(task_id, range(1, 6))


def random_wait(rng, name):
    signals, tasks = rng.sample("abc", rng.randint(1, 2)), rng.sample(CHILDREN, rng.randint(1, 3))
    timeout_ms = rng.choice([None, None, 0, 30, 200])
    return rng.choice(
        [
            OpenWait(name, rng.randrange(200), note=b"note"),
            OpenWait(name, timeout_ms, signals=signals, is_closing=rng.random() < 0.3),
            OpenWait(name, timeout_ms, tasks=tasks),
            OpenWait(name, timeout_ms, signals=signals, tasks=tasks, is_first=True),
        ]
    )


@pytest.mark.parametrize("seed", range(30))
def test_end_wait_equals_a_suspension_that_ends_at_once(seed):
    rng, driver, waits = random.Random(seed), Driver(), []
    driver.one(Enqueue("q", [NewTask(ID, b"")]))
    driver.one(Enqueue("children", [NewTask(each, b"") for each in CHILDREN]))
    token = driver.one(ReplayLease(["q"], 1, 60_000, "w", "r", 0, True)).leases[0].token
    for position in range(1, 40):
        driver.index += 1
        driver.wall_at_ms += rng.choice([0, 0, 40])
        driver.one(ReplayLease(["children"], 1, 60_000, "w", str(position), 0, True))
        child = rng.choice(CHILDREN)
        death = Fail([FailItem(driver.machine.task(child).token or 999, "", is_final=True)])
        events = [Signal(ID, rng.choice("abc"), b""), death, RetryTask(child), Cancel([child])]
        driver.apply(*rng.choices([*events, RequestCancel(ID, 10**6)], [20, 10, 20, 1, 1], k=2))
        waits = [*waits[rng.randrange(2) :], random_wait(rng, str(position))]
        item = AnyWaitItem(token, rng.choice(waits).name, position=position, waits=waits)
        twin, before = Driver(Machine.load(driver.machine.dump())), list(driver.machine.dump())
        twin.index = driver.index = driver.index + 1
        step = driver.one(EndWait(*astuple(item))).step
        assert twin.one(EndRuns([item])).items[0].state == ("ready" if step else "scheduled")
        if step is None:
            assert list(driver.machine.dump()) == before
            continue
        woken = replace(twin.machine.record_of(ID).durable, is_resuming=False)
        assert astuple(driver.machine.record_of(ID).durable) == astuple(woken)
        waits = [each for each in waits if each.name != step.name]
