"""Trees of follow-ups finish on a full node, even if their tasks cannot start at once."""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.full_leader import (
    KEYED,
    ROOM_BYTES,
    WINDOW,
    FullLeader,
    dying,
    shrink_room,
)

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Enqueue,
    EnqueuePart,
    SetQueue,
)
from raftq.protocol.limits import DAY_MS, MINUTE_MS
from raftq.protocol.options import NewTask, QueueChanges, TaskOptions
from raftq.server.admission.working_room import Purpose


@pytest.fixture(autouse=True)
def small_room(monkeypatch):
    shrink_room(monkeypatch)
    monkeypatch.setattr(limits, "WORKING_ROOM_BYTES", ROOM_BYTES // 2)
    monkeypatch.setattr(limits, "FOLLOW_UPS_MAX", 12)
    monkeypatch.setattr(limits, "LEASE_WINDOW_TASKS", WINDOW // 2)
    monkeypatch.setattr(limits, "TOMBSTONE_MS", 0)
    monkeypatch.setattr("tests.support.asyncs.TEST_SECONDS", 3_600)
    monkeypatch.setattr("tests.support.fakes.skipped_waits._MOMENT_SECONDS", 0)  # No sockets.


STARTS = {
    "now": lambda parent, earlier: {},
    "delay": lambda parent, earlier: {"delay_ms": MINUTE_MS},
    "staggered delays": lambda parent, earlier: {"delay_ms": MINUTE_MS * (1 + len(earlier))},
    "one order key": lambda parent, earlier: ordered(parent.payload),
    "order key of the parent": lambda parent, earlier: ordered(parent.token),
    "mixed order keys": lambda parent, earlier: ordered((parent.payload, len(earlier) % 3)),
    "delay and order key": lambda parent, earlier: {"delay_ms": MINUTE_MS} | ordered(parent.token),
    "chain": lambda parent, earlier: {
        "options": TaskOptions(depends_on=[task.id for task in earlier[-1:]])
    },
}


def ordered(key):
    return {"options": TaskOptions(order_key=str(key))}


def tree(levels):
    """Return a handler. Each level has a width, a key of `STARTS` and a queue."""

    async def handler(leader, lease):
        depth, tasks, follow_ups = len(lease.payload), [], []
        if depth < len(levels):
            width, start, queue = levels[depth]
            for _ in range(width):
                fields = {"options": KEYED} | STARTS[start](lease, tasks)
                tasks.append(NewTask(next(leader.ids), bytes(depth + 1), **fields))
            follow_ups = [EnqueuePart(queue, tasks)]
        await leader.write(Ack([AckItem(lease.token, None, follow_ups)]))

    return handler


async def work_with_pauses(leader, handler):
    """Let time pass only while nothing can run, so that all admissible fan-outs come first."""
    running, idle_polls = [], 0
    while idle_polls < 5:
        leases = await leader.take("q", "r", wait=1)
        idle_polls = 0 if leases else idle_polls + 1
        leader.replica.wall_ms += 0 if leases else MINUTE_MS
        running += [asyncio.create_task(handler(leader, lease)) for lease in leases]
    for task in running:
        task.cancel() or task.result()


@pytest.mark.parametrize(
    ("levels", "concurrency"),
    [
        *[([(8, start, "q"), (8, "now", "q")], None) for start in STARTS],
        ([(8, "delay", "q"), (8, "delay", "q")], None),
        ([(8, "now", "r"), (1, "delay", "r"), (8, "now", "r")], 3),
        ([(8, "one order key", "r"), (1, "staggered delays", "q"), (8, "chain", "r")], 1),
        ([(8, "now", "q"), (1, "one order key", "q"), (8, "mixed order keys", "q")], 1),
        ([(4, "chain", "q"), (4, "now", "q"), (4, "mixed order keys", "q")], 1),
    ],
    ids=str,
)
@pytest.mark.slow
@in_virtual_time
async def test_follow_ups_that_start_late_have_room_to_fan_out(levels, concurrency):
    leader = FullLeader()
    leader.enqueue(count=200 // levels[0][0], payload=b"")
    leader.apply(*[SetQueue(queue, QueueChanges(concurrency=concurrency)) for queue in "qr"])
    await work_with_pauses(leader, tree(levels))
    assert not leader.machine.live_tasks


@pytest.mark.parametrize(("queue", "delay_ms"), [("q", DAY_MS), ("unserved", 0)])
@in_virtual_time
async def test_newer_tasks_that_cannot_run_hold_back_no_tree(queue, delay_ms):
    leader = FullLeader()
    leader.enqueue(count=3, payload=b"")
    leader.apply(Enqueue(queue, [NewTask(next(leader.ids), b"", 5, delay_ms) for _ in range(20)]))
    leader.enqueue("broken", 33)
    await leader.work(dying, "broken")
    assert leader.reserve.room.left(leader.machine, Purpose.GROW) < 0
    await work_with_pauses(leader, tree([(8, "delay", "q")] * 2))
    assert leader.machine.live_tasks == 20 + 33
