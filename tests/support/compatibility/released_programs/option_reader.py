"""Reads everything that has options from the nodes in `sys.argv[1]`, and writes some of it back.

The name of its queue, schedule and limit is `sys.argv[2]`.
"""

import sys

from raftq.client import Client

addresses, name = sys.argv[1:]
with Client(addresses) as client:
    (task,) = client.tasks(queue=name)
    assert task.options.fair_key == client.task(task.id).options.fair_key == "known"
    (lease,) = client.lease(name, worker="reader")
    client.ack(lease.token, result=b"done")
    assert client.result(task.id).result == b"done"
    if hasattr(client, "bindings"):
        assert client.bindings()[0].options.fair_key == "known"
    assert client.schedule(name).schedule.options.fair_key == "known"
    assert client.pause_schedule(name)
    assert {row.key: row.limit for row in client.limits()}[name].concurrency == 1
    assert client.set_limit(name, concurrency=2)
    assert client.quota().tasks_max == 1_000
