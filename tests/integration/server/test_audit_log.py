"""Calls in bulk displace only their own entries of the audit log, also across a restart."""

import re

import pytest
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster

KEPT = 20
SHORT_LOG = f"""
from raftq.server.access import audit
audit._CHANGES_MAX = {KEPT}
from raftq.node.main import main
main()
"""
BULK_CALLS = {
    "set_schedule": lambda client, n: client.set_schedule(f"s{n}", "q", b"", cron="@yearly"),
    "set_limit": lambda client, n: client.set_limit(f"k{n}", concurrency=1),
    "bind": lambda client, n: client.bind("q", f"topic.t{n}"),
    "cancel": lambda client, n: client.cancel(client.enqueue("q", b"").id),
}


@pytest.fixture
def node(tmp_path):
    with LocalCluster(tmp_path, 1, program=("-c", SHORT_LOG)) as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def client(node):
    with Client(node.native, timeout=60) as client:
        yield client


def accounted_for(changes, operation):
    own = [change for change in changes if change.operation == operation]
    return len(own) + sum(int(n) for x in own for n in re.findall(r"earlier_omitted=(\d+)", x.what))


def test_bulk_calls_are_counted_and_leave_an_earlier_change_listed(client):
    client.pause("billing")
    for operation, call in BULK_CALLS.items():
        for n in range(2 * KEPT):
            call(client, n)
        changes = client.changes("n1")
        assert len(changes) == KEPT
        assert changes[0].what == 'queue="billing" changes={"paused":true}'
        assert changes[-1].operation == operation
    assert [accounted_for(changes, operation) for operation in BULK_CALLS] == [2 * KEPT] * 4


def test_restart_keeps_the_same_entries_and_continues_their_count(node, client):
    wait_until(lambda: client.search().coverage.is_available, "the history", 60)
    client.pause("billing")
    for n in range(3 * KEPT):
        BULK_CALLS["set_schedule"](client, n)
    before = client.changes("n1")
    assert before[0].operation == "set_queue"
    client.search()  # The history answers after it has stored the earlier entries.
    node.stop()
    node.start()
    wait_until(lambda: client.changes("n1") == before, "the stored entries", 60)
    BULK_CALLS["set_schedule"](client, 3 * KEPT)
    assert accounted_for(client.changes("n1"), "set_schedule") == 3 * KEPT + 1
