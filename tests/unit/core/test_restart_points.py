"""The steps that are shown for `--from-step` are those that the state machine drops."""

from random import Random

from tests.support.state_machine.machines import task_id
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import (
    Checkpoint,
    Fail,
    FailItem,
    RecordFailures,
    RecordStep,
    ReplayLease,
)
from raftq.protocol.history import RetryTask
from raftq.protocol.restart_points import restart_points
from raftq.protocol.steps import FailedStep

NAMES = [*"abcdef", "raftq.patch:fee"]


def with_dead_task(random):
    """Mix failures, steps that are stored out of order, and steps of older workers."""
    cluster = Cluster()
    cluster.add(1)
    token = cluster.one(ReplayLease(["q"], 1, 10_000, "w", "r", 0, True)).leases[0].token
    for position in random.sample(range(1, 12), 8):
        name = random.choice(NAMES)
        failure = FailedStep(name, position, "OSError", random.random() < 0.5)
        records = [
            RecordStep(token, name, b"", [], position, b"", []),
            Checkpoint(token, name, b"", []),
            RecordFailures(token, [failure]),
        ]
        cluster.one(random.choice(records))
    cluster.one(Fail([FailItem(token, "outage", 0, True)]))
    return cluster


def test_the_listed_steps_are_the_dropped_steps_of_the_application():
    for seed in range(200):
        random = Random(seed)
        cluster = with_dead_task(random)
        before = cluster.machine.steps(task_id(1))
        points = restart_points(before)
        assert set(points.kept) == {record.name for record in before.steps + before.failures}
        name = random.choice(list(points.kept))
        assert cluster.one(RetryTask(task_id(1), from_step=name)).is_changed
        dropped = set(before.steps) - set(cluster.machine.steps(task_id(1)).steps)
        assert set(points.repeated(name)) == {step.name for step in dropped} - {NAMES[-1]}, seed
