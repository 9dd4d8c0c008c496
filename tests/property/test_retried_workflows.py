"""Dense histories of deaths and retries in a workflow, which the general strategies rarely hit."""

from random import Random

import pytest
from tests.support.state_machine.comparison import Pair, restore_layout
from tests.support.state_machine.machines import Driver, task_id
from tests.support.state_machine.samples import seeds

from raftq.core.machine import Machine
from raftq.protocol import commands, limits
from raftq.protocol.fields import FINISHED_STATES, OnParentFailure, SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.options import KeyLimit, NewTask, TaskFilter, TaskOptions

IDS = [task_id(number) for number in range(1, 11)]


def new_workflow(random):
    def rarely(value, usual=None):
        return value if random.random() < 0.25 else usual

    def new_task(at):
        options = TaskOptions(
            depends_on=random.sample(IDS[:at], random.randint(1, 2)) if at > 1 else [],
            on_parent_failure=random.choice([OnParentFailure.RUN] * 2 + [*OnParentFailure]),
            order_key=rarely("k"),
            limit_key=rarely("one"),
            expires_after_ms=rarely(6_000, 0),
        )
        return NewTask(IDS[at], b"", 5, rarely(900, 0), 3, 0, options)

    tasks = [new_task(at) for at in range(len(IDS))]
    return [commands.SetLimit("one", KeyLimit(concurrency=1)), commands.Enqueue("a", tasks)]


def next_command(random, machine, number):
    tasks = [status for each in IDS if (status := machine.task(each))]
    token = random.choice([each.token for each in tasks if each.worker] or [1])
    dead = random.choice([each.id for each in tasks if each.state == "dead"] or IDS)
    often = [
        commands.WorkerLease(["a"], 2, 2_000, "w", str(number), random.randint(0, 1), True),
        commands.Fail([commands.FailItem(token, "x", is_final=True)]),
        commands.Fail([commands.FailItem(token, "x", is_final=True)]),
    ]
    sometimes = [
        RetryTask(dead),
        RetryTask(dead),
        commands.Fail([commands.FailItem(token, "x", delay_ms=random.choice([0, 300]))]),
        commands.Requeue([commands.RequeueItem(token, random.choice([0, 300]))]),
        commands.Suspend([commands.SuspendItem(token, str(number), timeout_ms=500)]),
    ]
    rarely = [
        commands.Ack([commands.AckItem(token)]),
        commands.Edit(random.choice(IDS), priority=random.choice([4, 6])),
        commands.Sweep(SweepAction.REDRIVE, TaskFilter()),
    ]
    return random.choice(often * 4 + sometimes * 2 + rarely)


@pytest.mark.parametrize("seed", seeds(4, 12))
def test_deaths_and_retries_match_the_model(seed, monkeypatch):
    restore_layout(monkeypatch)
    random, pair = Random(seed), Pair()
    pair.apply(new_workflow(random), 0, 0)
    for number in range(120):
        pair.apply([next_command(random, pair.replicas[0], number)], 100, 100)
        pair.replicas[1] = Machine.load(pair.replicas[1].dump())
        pair.replicas[1].check_invariants()
        assert len({each.content_hash() for each in pair.replicas}) == 1


@pytest.mark.parametrize("seed", seeds(4, 12))
def test_no_task_is_leased_before_its_parents_finish_however_slowly_they_notify(seed, monkeypatch):
    monkeypatch.setattr(limits, "CHILDREN_PER_ENTRY_MAX", 1)
    random, driver = Random(seed), Driver()
    driver.apply(*new_workflow(random))
    for number in range(300):
        driver.wall_at_ms += 50
        command = next_command(random, driver.machine, number)
        reply = driver.one(command)
        for lease in reply.leases if isinstance(command, commands.WorkerLease) else ():
            parents = driver.machine.task(lease.task_id).options.depends_on
            assert all(driver.machine.task(each).state in FINISHED_STATES for each in parents)
