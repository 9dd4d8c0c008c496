"""Dense histories of debounced calls, which the general strategies reach only rarely."""

from random import Random

import pytest
from tests.support.state_machine.comparison import Pair, restore_layout
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.samples import seeds

from raftq.core.machine import Machine
from raftq.protocol import commands
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, TaskFilter, TaskOptions


def new_task(random, number):
    def rarely(value, usual=None):
        return value if random.random() < 0.15 else usual

    key = random.choice(["d1", "d1", "d2", None])
    options = TaskOptions(
        debounce_key=key,
        debounce_max_ms=random.choice([0, 300, 300]) if key else 0,
        order_key=None if key else rarely("debounce:d1"),
        limit_key=random.choice(["one", None]),
        fair_key=rarely("tenant"),
        expires_after_ms=rarely(900, 0),
    )
    new = NewTask(task_id(number), b"", rarely(6, 5), random.choice([0, 200]), 2, 0, options)
    return commands.Enqueue(rarely("b", "a"), [new])


def next_command(random, world, number):
    token = random.choice([each.token for each in world.tasks if each.lease] or [1])
    live = random.choice([each.new.id for each in world.tasks if each.is_live] or [task_id(1)])
    often = [
        new_task(random, number),
        new_task(random, number),
        commands.WorkerLease(["a", "b"], random.randint(1, 2), 2_000, "w", str(number), 0, True),
    ]
    others = [
        commands.Ack([commands.AckItem(token)]),
        commands.Fail([commands.FailItem(token, "x", is_final=True)]),
        commands.Fail([commands.FailItem(token, "x", delay_ms=random.choice([0, 100]))]),
        commands.Requeue([commands.RequeueItem(token, random.choice([0, 100]))]),
        commands.Checkpoint(token, "step", b""),
        commands.Cancel([live]),
        commands.Edit(live, priority=random.choice([5, 6])),
        RetryTask(live, random.choice([None, b"edited"])),
        commands.Sweep(
            random.choice([SweepAction.REDRIVE, SweepAction.MOVE]), TaskFilter(), to_queue="a"
        ),
    ]
    return random.choice(often * 3 + others)


@pytest.mark.parametrize("seed", seeds(4, 12))
def test_calls_match_the_model_and_start_in_order(seed, monkeypatch):
    restore_layout(monkeypatch)
    random, pair, newest = Random(seed), Pair(), {}
    settings = commands.SetQueue("a", QueueChanges(ageing_ms=400))
    pair.apply([commands.SetLimit("one", KeyLimit(concurrency=1)), settings], 0, 0)
    for number in range(1, 120):
        elapsed_ms = random.choice([0, 100, 300])
        pair.apply([next_command(random, pair.model.world, number)], elapsed_ms, elapsed_ms)
        pair.replicas[1] = Machine.load(pair.replicas[1].dump())
        pair.replicas[1].check_invariants()
        assert len({each.content_hash() for each in pair.replicas}) == 1
        for task in pair.model.world.where(lambda each: each.debounce_key and each.lease):
            assert task.number >= newest.get(task.debounce_key, 0), "it runs after a newer call"
            newest[task.debounce_key] = task.number
