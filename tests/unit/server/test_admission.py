"""What a leader does not propose: what old nodes cannot read, and queues that no URL reaches."""

from urllib.parse import urljoin

import pytest
from tests.support.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    DeleteQueue,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    SetQueue,
    SetSchedule,
    Sweep,
)
from raftq.protocol.entries import encode_entry
from raftq.protocol.errors import Conflict, DiskFull, InvalidRequest, RateLimited
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import NewTask, QueueChanges, Schedule, TaskFilter, TaskOptions
from raftq.protocol.topics import Publish
from raftq.protocol.values import SetValue
from raftq.server.admission import admit


def enqueues(queue, options=None):
    tasks = [NewTask(task_id(1), b"", options=options)]
    return [
        Enqueue(queue, tasks),
        EnqueueParts([EnqueuePart(queue, tasks)]),
        Ack([AckItem(1, None, [EnqueuePart(queue, tasks)])]),
        SetSchedule("s", Schedule(queue, b"", every_ms=1_000, options=options)),
    ]


@pytest.mark.parametrize(
    "command",
    [
        *enqueues("q", TaskOptions(name="f")),
        Sweep(SweepAction.CANCEL, TaskFilter(name="f")),
        DeleteQueue("q"),
    ],
)
def test_what_old_nodes_cannot_read_waits_for_the_end_of_the_upgrade(command):
    machine = Machine()
    machine.apply(encode_entry(3, 0, 0, []), 1)
    with pytest.raises(Conflict, match="finish the upgrade"):
        admit(command, machine, lambda: 0)
    machine.apply(encode_entry(4, 0, 0, []), 2)
    assert type(admit(command, machine, lambda: 0)) is type(command)


@pytest.mark.parametrize("name", [".", ".."])
def test_dot_segments_name_no_new_queue_and_old_ones_can_be_emptied(name):
    assert "/." not in urljoin("http://node/v1/queues/", f"{name}/tasks")  # RFC 3986, 5.2.4.
    driver = Driver()
    for command in (
        *enqueues(name),
        *enqueues("q", TaskOptions(confirm_within_ms=1, check_queue=name)),
        SetQueue(name, QueueChanges()),
        Sweep(SweepAction.MOVE, TaskFilter(), to_queue=name),
    ):
        with pytest.raises(InvalidRequest, match="no URL"):
            admit(command, driver.machine, lambda: 0)
    driver.enqueue(2, queue=name)
    driver.one(admit(enqueues(name)[0], driver.machine, lambda: 0))
    move = Sweep(SweepAction.MOVE, TaskFilter(queue=name), to_queue="q")
    assert driver.one(admit(move, driver.machine, lambda: 0)).tasks == 2


@pytest.mark.parametrize(
    ("shortage", "error"), [("disk_is_full", DiskFull), ("memory_is_short", RateLimited)]
)
def test_without_room_a_value_passes_only_if_an_ack_could_carry_it(shortage, error):
    machine, short = Machine(), {shortage: lambda: True}
    machine.apply(encode_entry(5, 0, 0, []), 1)
    small, large = (SetValue("k", 0, bytes(limits.RESULT_BYTES_MAX + n)) for n in (0, 1))
    assert admit(small, machine, int, **short) is small
    assert admit(large, machine, int) is large
    for command in (large, Publish("t", NewTask(task_id(1), b""))):
        with pytest.raises(error):
            admit(command, machine, int, **short)
