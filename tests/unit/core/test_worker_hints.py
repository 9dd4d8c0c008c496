"""A lease reports the earlier crashes of its task to the worker."""

from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import Fail, FailItem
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
