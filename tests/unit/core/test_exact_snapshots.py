"""Entries before version 11 depend on state that a snapshot omits. Later ones do not."""

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play
from tests.support.state_machine.state_fields import StateComparison

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Enqueue,
    Lease,
    RecalledTask,
    RecallTasks,
    Suspend,
    SuspendItem,
)
from raftq.protocol.history import Erase
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.versions import ENTRY_VERSION

JOB = task_id(1)


class Replicas:
    """Two replicas, one of which restarts from a snapshot."""

    def __init__(self, version, version_after_restart):
        self.both = self.running, self.restarted = Play(version=version), Play(version=version)
        self._version_after_restart = version_after_restart

    def apply(self, *commands, ms=0):
        for play in self.both:
            play.apply(*commands, lease_ms=ms, wall_ms=ms)

    def wait(self, seconds):
        for _ in range(seconds // 5):
            self.apply(ms=5_000)

    def restart(self):
        self.restarted.machine = Machine.load(self.restarted.machine.dump())

    def upgrade(self):
        for play in self.both:
            play.version = self._version_after_restart


def enqueue(number, *parents):
    options = TaskOptions(result_ttl_ms=30_000, depends_on=[*map(task_id, parents)])
    return Enqueue("q", [NewTask(task_id(number), b"", options=options)])


def lease(count):
    return Lease(["q"], count, 30_000, "worker", "request")


def join_of_a_finished_job(replicas):
    replicas.apply(enqueue(1), lease(1), Ack([AckItem(1)]), RecallTasks([JOB]))
    replicas.wait(45)
    replicas.restart()


def join_whose_hold_has_ended(replicas):
    join_of_a_finished_job(replicas)
    replicas.wait(540)


def fan_in_of_an_evicted_parent(replicas):
    replicas.apply(enqueue(1), lease(1), Ack([AckItem(1)]))
    recalled = RecalledTask.of(replicas.running.machine.task(JOB))
    replicas.wait(45)
    replicas.apply(RecallTasks(evicted=[recalled]), enqueue(2, 1), Cancel([task_id(2)]))
    replicas.wait(45)
    replicas.restart()


def erasure_of_a_pinned_child(replicas):
    join = Suspend([SuspendItem(2, "join", tasks=[JOB, task_id(3)])])
    replicas.apply(*map(enqueue, (1, 2, 3)), lease(2), join, Ack([AckItem(1, b"large")]))
    replicas.wait(45)
    replicas.restart()
    replicas.apply(Erase(JOB))


def new_child_during_a_large_fan_out(replicas):
    """Task 2 loses its only child while its notification is pending, and then gets another one."""
    children = [enqueue(10 + at, parent) for at, parent in enumerate([2, 1, 1, 1, 3, 3])]
    replicas.apply(*map(enqueue, (1, 2, 3)), *children, lease(3))
    replicas.apply(Ack([*map(AckItem, (1, 2, 3))]), Cancel([task_id(10)]))
    replicas.restart()
    replicas.upgrade()
    replicas.apply(enqueue(20, 2))


@pytest.fixture(
    params=[
        join_of_a_finished_job,
        join_whose_hold_has_ended,
        fan_in_of_an_evicted_parent,
        erasure_of_a_pinned_child,
        new_child_during_a_large_fan_out,
    ]
)
def run_workload(request, monkeypatch):
    monkeypatch.setattr(limits, "CHILD_RESULT_BYTES_MAX", 1)
    monkeypatch.setattr(limits, "CHILDREN_PER_ENTRY_MAX", 1)

    def run(version, version_after_restart):
        """Return both state machines, and whether their hashes were always equal."""
        replicas = Replicas(version, version_after_restart)
        request.param(replicas)
        replicas.upgrade()
        machines, have_agreed = [play.machine for play in replicas.both], True
        for _ in range(200):
            replicas.wait(5)
            have_agreed &= machines[0].state_hash == machines[1].state_hash
        return machines, have_agreed

    return run


@pytest.mark.parametrize("version", [10, ENTRY_VERSION], ids=["upgraded", "new"])
def test_restarted_replica_agrees_past_every_retention(run_workload, version):
    machines, have_agreed = run_workload(version, ENTRY_VERSION)
    assert have_agreed
    StateComparison().check(*machines)
    assert not machines[0]._table.tasks.tombstones


def test_old_entries_keep_the_rules_by_which_old_nodes_diverge(run_workload):
    _, have_agreed = run_workload(10, 10)
    assert not have_agreed


def test_comparison_ignores_the_layout_of_the_heap_of_unique_keys():
    play = Play()
    for number, key in enumerate("cba", 1):
        options = TaskOptions(unique_key=key, unique_ms=60_000)
        play.apply(Enqueue("q", [NewTask(task_id(number), b"", options=options)]))
    StateComparison().check(play.machine, Machine.load(play.machine.dump()))
