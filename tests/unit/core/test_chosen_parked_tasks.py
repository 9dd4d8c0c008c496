"""A chosen lease may pass the older tasks of a limit key, but never exceeds the limit."""

import pytest
from tests.support.state_machine.machines import use_entry_version
from tests.support.state_machine.reloading import Cluster

from raftq.protocol.commands import Ack, AckItem, ChosenLease, Lease, SetLimit
from raftq.protocol.options import KeyLimit
from raftq.protocol.versions import Since


@pytest.mark.parametrize("is_upgraded", [True, False])
def test_a_parked_task_is_chosen_only_while_its_key_has_a_slot(is_upgraded, monkeypatch):
    def choose_newest():
        return cluster.one(ChosenLease(Lease(["q"], 2, 1_000, "w", "chosen"), [4, 3])).leases

    if not is_upgraded:
        use_entry_version(monkeypatch, Since.TENANT_LIMITS - 1)
    cluster = Cluster()
    cluster.one(SetLimit("k", KeyLimit(concurrency=1)))
    for number in range(1, 5):
        cluster.add(number, limit_key="k")
    first = cluster.take()
    assert not cluster.take() and not choose_newest()
    cluster.one(Ack([AckItem(first.token)]))
    leases = choose_newest()
    assert [lease.payload for lease in leases] == [b"call 4"] * is_upgraded
    cluster.one(Ack([AckItem(lease.token) for lease in (first, *leases)]))
    assert [cluster.succeed(), cluster.succeed()] == [b"call 2", b"call 3"]
