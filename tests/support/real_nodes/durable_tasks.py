"""Puts tasks into the states of durable work through the low-level client."""

import msgspec
from tests.support.real_nodes.history import payload

from raftq.protocol.commands import (
    AnyWaitItem,
    OpenWait,
    SuspendItem,
    WaitItem,
)
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.steps import NEEDS_PREFIX, PATCH_PREFIX, FailedStep

DECISION = "Decision(by: str, ok: bool)"
NOTE = b"secret-note!"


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


def with_failed_steps(client, queue, tries=2):
    """Return the lease of a saga that caught a failure of `ship`, and then failed in `mail`."""
    client.enqueue(queue, payload("fulfil", 7))
    (lease,) = client.lease(queue, worker="w1", takes_steps=True)
    failures = [
        FailedStep("ship", 1 + n, f"try {n} of {tries}: CarrierDown: <b>\x1b[2J", True, NOTE)
        for n in range(1, tries)
    ]
    failures.append(FailedStep("ship", tries + 1, "CarrierDown: no route", True, NOTE))
    client.checkpoint(lease.token, "charge", b"\x01", position=1, note=NOTE)
    client.checkpoint(lease.token, "refund", b"\x02", position=tries + 2, failures=failures)
    client.record_failures(lease.token, [FailedStep("mail", tries + 3, "OSError: refused", False)])
    return lease


def in_backoff(client, queue):
    lease = with_failed_steps(client, queue)
    client.suspend_many([WaitItem(lease.token, "ship", timeout_ms=3_600_000, is_backoff=True)])
    return str(lease.uuid)


def left_to_newer_code(client, queue, polls=0):
    """Return the id of a patched task of version 2, which older workers have left repeatedly."""
    lease, note = with_steps(client, queue), msgspec.msgpack.encode({"v": 2})
    client.checkpoint(lease.token, f"{PATCH_PREFIX}fraud-check", b"", position=3, note=note)
    needs = f"{NEEDS_PREFIX}version 2"
    for _ in range(polls):
        client.suspend_many([WaitItem(lease.token, needs, 2, is_backoff=True)])
        (lease,) = client.lease(queue, worker="old", wait=10, takes_failures=True)
    client.suspend_many([WaitItem(lease.token, needs, 3_600_000, is_backoff=True)])
    return str(lease.uuid)


def waiting_for_first(client, queue):
    """Return the ids of a task that waits for the signal `stop` or two tasks, and of those."""
    lease = with_steps(client, queue)
    others = [client.enqueue(queue, payload("quote"), delay="1h").uuid for _ in range(2)]
    tasks = [each.bytes for each in others]
    wait = WaitItem(lease.token, "race", signals=["stop"], tasks=tasks, position=3, is_first=True)
    client.suspend_many([wait])
    return [str(each) for each in (lease.uuid, *others)]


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


def with_open_waits(client, queue):
    """Return the id of a task that sleeps, and waits for the signals `decided` and `stop`."""
    lease = with_steps(client, queue)
    assert lease.combines_waits
    waits = [
        OpenWait("listen", signals=["stop"]),
        OpenWait("remind", 3_600_000),
        OpenWait("decision", signals=["decided"], value_type=DECISION),
    ]
    item = AnyWaitItem(lease.token, "listen", position=3, waits=waits)
    assert client.end_wait(item) is None
    client.end_runs([item])
    return str(lease.uuid)


def dead_payroll(client, queue, people=3):
    """Return the id of a dead task that has paid all people, except that `pay-1` failed."""
    client.enqueue(queue, payload("payroll"))
    (lease,) = client.lease(queue, worker="w1", takes_steps=True)
    client.record_failures(lease.token, [FailedStep("pay-1", 2, "OSError: 503", True)])
    for person in (0, *range(2, people)):
        client.checkpoint(lease.token, f"pay-{person}", b"", position=person + 1)
    client.fail(lease.token, "OSError: 503", is_final=True)
    return str(lease.uuid)
