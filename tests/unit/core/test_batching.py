"""Batched execution has the same effect as executing commands one by one."""

from random import Random

import pytest
from tests.support.state_machine.machines import LEASE_MS, Driver, task_id
from tests.support.state_machine.samples import seeds

from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Command,
    Enqueue,
    EnqueuePart,
    Fail,
    FailItem,
    Lease,
    SetQueue,
)
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions


def _tasks(random: Random, first: int, count: int) -> list[NewTask]:
    """Return tasks of which most are plain."""
    options = [None] * 8 + [TaskOptions(limit_key="k"), TaskOptions(expires_after_ms=5)]
    return [
        NewTask(
            task_id(first + number),
            bytes(random.randrange(3)),
            priority=random.choice((5, 5, 5, 5, 1)),
            delay_ms=random.choice((0, 0, 0, 0, 0, 2)),
            options=random.choice(options),
        )
        for number in range(count)
    ]


def _commands(random: Random, turn: int) -> list[Command]:
    """Return the commands of an entry; many acks are of tasks that are leased."""
    first = 100 * turn + 1
    queue = random.choice(("a", "a", "b"))
    leases = [
        Lease(["b", "a"], random.randint(1, 40), LEASE_MS, "w", f"r{first}-{each}")
        for each in range(3)
    ]
    tokens = [random.randint(max(1, 40 * turn - 60), 40 * turn + 30) for _ in range(30)]
    acks: list[Command] = []
    while tokens:
        count = random.choice((1, 1, 1, 9))
        items = [AckItem(token, random.choice((None, None, b"result"))) for token in tokens[:count]]
        if random.random() < 0.1:
            follow_up = EnqueuePart("c", [NewTask(task_id(first + 50 + len(tokens)), b"")])
            items[-1] = AckItem(items[-1].token, None, [follow_up])
        acks.append(Ack(items))
        del tokens[:count]
    some = [Enqueue(queue, _tasks(random, first + each, 1)) for each in range(20)]
    rest = Enqueue(queue, _tasks(random, first + 20, 30))
    failed = Fail([FailItem(random.randint(1, 40 * turn + 30), "no", delay_ms=0)])
    return [*some, rest, *leases, failed, Cancel([task_id(first)]), *acks]


@pytest.mark.parametrize("seed", seeds(3, 10))
def test_commands_have_the_same_effect_in_one_entry_as_in_separate_entries(seed: int) -> None:
    random, together, alone = Random(seed), Driver(), Driver()
    changes = QueueChanges(concurrency=random.choice((None, 25)), ageing_ms=random.choice((0, 1)))
    for driver in (together, alone):
        driver.one(SetQueue("a", changes))
    for turn in range(6):
        commands = _commands(random, turn)
        applied = together.apply(*commands, lease_ms=random.choice((0, LEASE_MS // 2)))
        parts = [alone.apply(lease_ms=together.machine.lease_now_ms - alone.machine.lease_now_ms)]
        parts += [alone.apply(command) for command in commands]
        assert applied.replies == [reply for part in parts for reply in part.replies]
        assert applied.finished == [task for part in parts for task in part.finished]
        assert together.hashes() == alone.hashes()
        for driver in (together, alone):
            driver.wall_at_ms += 3
    queues = together.machine.queue_list().queues
    assert sum(queue.counts[TaskState.DONE] for queue in queues) > 10
