"""Helpers for the tests of the history of tasks."""

from tests.support.processes import children_of, command_line
from tests.support.real_nodes.nodes import call, wait_until

from raftq.protocol.commands import AckItem
from raftq.protocol.wire.envelope import call_payload


def payload(name, *args, secret=(), **kwargs):
    return call_payload(name, args, kwargs, secret)


def traced(kind, message, line=7):
    """Return an error as a worker stores it."""
    frames = f'  File "/srv/shop/mail.py", line {line}, in send\n    deliver()\n'
    return f"{kind}: {message}\n\nTraceback (most recent call last):\n{frames}{kind}: {message}\n"


def finish(client, queue, payloads, result=b"ok"):
    """Enqueue, lease and ack tasks, and return their ids."""
    ids = [each.id for each in client.enqueue_many(queue, payloads)]
    left = len(ids)
    while left:
        leases = client.lease(queue, worker="w1", count=min(left, 1_000))
        client.ack_many([AckItem(each.token, result) for each in leases])
        left -= len(leases)
    return ids


def found(client, text="", **where):
    """Return the tasks of all pages of a search."""
    tasks, before = [], 0
    while before is not None:
        page = client.search(text, before=before, **where)
        tasks, before = tasks + page.tasks, page.next_before
    return tasks


def node_search(node, query="count_max=1000"):
    """Return the pages of a search on one node: the ids of all tasks, and the last coverage."""
    ids, before = [], 0
    while before is not None:
        page = call(node, "GET", f"/v1/search?{query}&before={before}").json
        ids, before = ids + [each["id"] for each in page["tasks"]], page["next_before"]
    return ids, page["coverage"]


def history_pid(node):
    """Return the pid of a node's history process."""

    def children():
        return [pid for pid in children_of(node.pid) if "raftq.history" in command_line(pid)]

    wait_until(children, "the history process")
    return children()[0]
