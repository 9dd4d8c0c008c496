"""A lease whose slot is freed continues, and its end frees no second slot."""

import pytest
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    FreeSlots,
    Requeue,
    RequeueItem,
    SetLimit,
    SetQueue,
)
from raftq.protocol.options import KeyLimit, QueueChanges

ENDS = {
    "ack": lambda lease: [Ack([AckItem(lease.token)])],
    "failure": lambda lease: [Fail([FailItem(lease.token, "broken", 0)])],
    "requeue": lambda lease: [Requeue([RequeueItem(lease.token)])],
    "cancel": lambda lease: [Cancel([lease.task_id]), Ack([AckItem(lease.token)])],
    "expiry": lambda lease: [Extend([ExtendItem(lease.token, 100)])],
}


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(
    ("limit", "key"),
    [
        (SetQueue("q", QueueChanges(concurrency=1)), None),
        (SetLimit("k", KeyLimit(concurrency=1)), "k"),
    ],
)
def test_a_slot_is_freed_exactly_once(limit, key, end):
    cluster = Cluster()
    cluster.one(limit)
    for number in (1, 2, 3):
        cluster.add(number, limit_key=key)
    first = cluster.take()
    assert not cluster.take()
    cluster.one(FreeSlots([first.token, first.token, first.token + 1]))
    second = cluster.take()
    assert not cluster.take() and cluster.states(1, 2) == "leased leased"
    cluster.apply(*ENDS[end](first))
    cluster.pass_lease_ms(100)
    assert not cluster.take() and not cluster.machine.is_lease_held(first.token)
    cluster.one(Ack([AckItem(second.token)]))
    assert cluster.take()
