"""The secrets that a worker marks survive snapshots, and end with their task."""

import pytest
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import Cancel, Enqueue
from raftq.protocol.history import MarkSecrets
from raftq.protocol.options import NewTask
from raftq.protocol.wire.envelope import call_payload, call_text

TASK = NewTask(b"0123456789abcdef", call_payload("f", [1, 2], {"key": 3}, secret=[0]))


@pytest.fixture
def cluster():
    cluster = Cluster()
    cluster.one(Enqueue("q", [TASK]))
    cluster.one(MarkSecrets(cluster.take().token, ("key",)))
    return cluster


def shown(cluster):
    return call_text(cluster.machine.payload(TASK.id).payload)


def test_marks_outlast_the_lease_and_leave_the_stored_payload_unchanged(cluster):
    cluster.pass_lease_ms(60_000)
    assert shown(cluster) == "f(***, 2, key=***)"
    assert cluster.one(Enqueue("q", [TASK])).tasks[0].id == TASK.id
    assert cluster.take().payload == TASK.payload


def test_too_many_places_mask_every_argument(cluster):
    cluster.one(MarkSecrets(1, tuple(range(10, 26))))
    assert shown(cluster) == "f(***, ***, key=***)"


def test_a_finished_task_neither_keeps_nor_accepts_marks(cluster):
    cluster.one(Cancel([TASK.id]))
    assert cluster.one(MarkSecrets(1, (1,))).code == "lease_lost"
    assert not cluster.machine.secret_places
