"""A lease reports the earlier crashes of its task, and a crash can keep its place in line."""

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import Enqueue, Fail, FailItem, Lease
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased


def test_only_the_attempt_whose_crash_kills_the_task_is_marked_as_the_last():
    cluster = Cluster()
    cluster.add(1, crashes_max=3)
    hints = []
    while lease := cluster.take():
        cluster.machine.add_worker_hints(Leased([lease]), isolates=True)
        hints.append((lease.crashes, lease.needs_isolation, lease.dies_on_crash))
        cluster.one(Fail([FailItem(lease.token, "killed", delay_ms=0, is_crash=True)]))
    assert hints == [(0, False, False), (1, True, False), (2, True, True)]
    assert cluster.state(1) == "dead"


@pytest.mark.parametrize(
    ("version", "is_crash", "order"),
    [(12, True, [1, 2]), (12, False, [2, 1]), (11, True, [2, 1])],
)
def test_only_a_crash_without_a_delay_returns_to_the_front(version, is_crash, order):
    play = Play(version=version)
    play.apply(Enqueue("q", [NewTask(task_id(number), b"") for number in (1, 2)]))
    ((lease,),) = [reply.leases for reply in play.apply(Lease(["q"], 1, 10_000, "w", "first"))]
    play.apply(Fail([FailItem(lease.token, "killed", delay_ms=0, is_crash=is_crash)]))
    (reply,) = play.apply(Lease(["q"], 2, 10_000, "w", "second"))
    assert [lease.task_id for lease in reply.leases] == [*map(task_id, order)]
