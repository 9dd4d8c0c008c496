"""Parents that join and race their children, against the reference model.

The general comparison rarely gets through a spawn, a death, a repair and a join in one run. These
runs consist of little else, and also check that no recorded wait ever sees another outcome.
"""

from random import Random

import pytest
from hypothesis import strategies as st
from tests.support.state_machine.comparison import Pair, restore_layout
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.model import steps
from tests.support.state_machine.samples import given_sample

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Checkpoint,
    Enqueue,
    EnqueuePart,
    Fail,
    FailItem,
    ReplayLease,
    SetLimit,
    SetQueue,
    Signal,
    StartWaits,
    WaitItem,
)
from raftq.protocol.history import Erase, RetryTask
from raftq.protocol.options import KeyLimit, NewTask, QueueChanges, Rate, TaskOptions

_TIGHT = {"CHILD_RESULT_BYTES_MAX": 5, "PINNED_RESULT_BYTES_MAX": 1_100}


class Family:
    """Chooses commands that are likely to apply to the tasks of a model."""

    def __init__(self, random, world):
        self.random, self.world, self.last_number = random, world, 0
        self.joined = {}
        """By a task and the name of a wait, the tasks that the wait names."""

    def command(self):
        random, tasks = self.random, self.world.tasks
        leased = [each for each in tasks if each.lease]
        if not any(each.is_live for each in tasks):
            return Enqueue("a", [self._new()])
        if leased and random.random() < 0.6:
            return self._run(random.choice(leased))
        if random.random() < 0.5:
            return ReplayLease(["a"], 1, 10_000, "w", str(random.random()), 0, True)
        dead = [each for each in tasks if each.state == "dead"]
        if dead and random.random() < 0.6:
            task = random.choice(dead)
            return RetryTask(
                task.new.id, None, random.choice([None, *(x.name for x in task.steps)])
            )
        chosen = random.choice(tasks).new.id
        return random.choice([Signal(chosen, "go", b"")] * 3 + [Erase(chosen), Cancel([chosen])])

    def _new(self, *parents):
        self.last_number += 1
        choice = self.random.choice
        options = TaskOptions(
            depends_on=list(parents),
            order_key=choice([None, None, None, "order"]),
            limit_key=choice([None, "limit"]),
        )
        return NewTask(task_id(self.last_number), b"", choice([4, 5]), options=options)

    def _run(self, task):
        random, name = self.random, str(self.random.random())
        if not task.watched and sum(each.is_live for each in self.world.tasks) < 4:
            first = self._new()
            children = [first, self._new(first.id), self._new()]
            return Checkpoint(task.token, name, b"", [EnqueuePart("a", children)])
        if task.watched and random.random() < 0.75:
            ids = random.sample(list(task.watched), random.randint(1, 2))
            is_first, timeout_ms = random.random() < 0.4, random.choice([None, None, 1_000])
            signals = ["go"] if is_first and random.random() < 0.6 else []
            self.joined[task.new.id, name] = ids
            item = WaitItem(task.token, name, timeout_ms, 0, signals, ids, is_first=is_first)
            return StartWaits([item])
        if random.random() < 0.5:
            return Fail([FailItem(task.token, random.choice(["E", "TaskFailed"]), is_final=True)])
        return Ack([AckItem(task.token, random.choice([b"1", b"too large"]))])


def _read_outcomes(machine, task, joined):
    """Yield what a replay of each recorded wait would see, and check that results are readable."""
    listed = machine.steps(task.new.id)
    outcomes = {each.id: each for each in listed.children}
    for step in (each for each in listed.steps if each.kind == "tasks"):
        read = [outcomes[x] for x in ([step.value] if step.value else joined[listed.id, step.name])]
        assert all(machine.task(each.id).result for each in read if each.is_result_pinned)
        read += [outcomes[each.cause_id] for each in read if each.cause_id]
        yield step.name, [(each.state, each.result, each.error, each.cause_id) for each in read]


@given_sample(st.integers(0, 2**32), sample=12, total=25)
def test_waits_for_children_match_the_model_and_never_change(seed):
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name, value in _TIGHT.items():
            monkeypatch.setattr(limits, name, value)
        restore_layout(monkeypatch)
        random, pair, seen = Random(seed), Pair(), {}
        family, rate = Family(random, pair.model.world), Rate(1, 1_000, 2)
        limited = [SetQueue("a", QueueChanges(rate=rate)), SetLimit("limit", KeyLimit(2, rate))]
        pair.apply([each for each in limited if random.random() < 0.4], 0, 0)
        for _ in range(150):
            commands = [family.command() for _ in range(random.choice([1, 1, 3]))]
            pair.apply(commands, 0, random.choice([0] * 10 + [1_000] * 4 + [limits.DAY_MS]))
            if random.random() < 0.1:
                pair.replicas[0] = Machine.load(pair.replicas[0].dump())
            machine = pair.replicas[0]
            machine.check_invariants()
            assert machine.state_hash == pair.replicas[1].state_hash
            assert machine.ready_count("a") == pair.model.ready_count("a")
            for task in pair.model.world.tasks:
                assert machine.steps(task.new.id) == steps.listed(task)
                for name, read in _read_outcomes(machine, task, family.joined):
                    assert seen.setdefault(name, read) == read
        assert machine.content_hash() == pair.replicas[1].content_hash()
