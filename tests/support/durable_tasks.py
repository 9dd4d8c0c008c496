"""Puts tasks into the states of durable work through the low-level client."""

import msgspec
from tests.support.history import payload

from raftq.protocol.commands import SuspendItem
from raftq.protocol.options import NewTask, TaskOptions


def with_steps(client, queue):
    """Enqueue and lease a task, record the steps `reserve` and `charge`, and return the lease."""
    client.enqueue(queue, payload("fulfil", 7))
    (lease,) = client.lease(queue, worker="w1")
    client.checkpoint(lease.token, "reserve", msgspec.msgpack.encode({"shelf": "B4"}))
    client.checkpoint(lease.token, "charge", b"not MessagePack")
    return lease


def suspended(client, queue, **wait):
    """Return the id of a task with steps that waits in the step `approval`."""
    lease = with_steps(client, queue)
    client.suspend_many([SuspendItem(lease.token, "approval", **wait)])
    return str(lease.uuid)


def dead_with_steps(client, queue):
    lease = with_steps(client, queue)
    client.fail(lease.token, "OSError: no route", is_final=True)
    return str(lease.uuid)


def dead_group(client, queue):
    """Return the ids of two dead tasks, of their cancelled join, and of the task after that."""
    left, right = (client.enqueue(queue, payload("charge", n)).uuid for n in (1, 2))
    join = client.enqueue(queue, payload("ship"), depends_on=[left, right]).uuid
    last = client.enqueue(queue, payload("notify"), depends_on=join).uuid
    for lease in client.lease(queue, worker="w1", count=2):
        client.fail(lease.token, "OSError: no route", is_final=True)
    return [str(each) for each in (left, right, join, last)]


def debounced(client, queue, delay_ms=3_600_000):
    """Enqueue a call whose debounce key is the queue's name, and return its id."""
    options = TaskOptions(debounce_key=queue)
    task = NewTask(client.new_id(), payload("index"), delay_ms=delay_ms, options=options)
    return str(client.enqueue_many(queue, [task])[0].uuid)
