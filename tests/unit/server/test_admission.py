"""A leader rejects commands that old nodes cannot apply, and queue names that URLs cannot have."""

from urllib.parse import urljoin

import pytest
from tests.support.state_machine.machines import Driver, task_id

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Checkpoint,
    DeleteQueue,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    EnqueueParts,
    RecordFailures,
    RecordStep,
    SetQueue,
    SetSchedule,
    Signal,
    StartWaits,
    Suspend,
    SuspendItem,
    Sweep,
    WaitItem,
)
from raftq.protocol.errors import (
    Conflict,
    DiskFull,
    InvalidRequest,
    NotReady,
    QueueFull,
    RateLimited,
)
from raftq.protocol.feeds import Emit, FeedBatch
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask, QueueChanges, Schedule, TaskFilter, TaskOptions
from raftq.protocol.topics import Bind, Publish, PublishFollowUp
from raftq.protocol.values import SetValue
from raftq.protocol.wire.entries import encode_entry
from raftq.server.admission.checks import admit
from raftq.server.admission.reserve import Reserve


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
def test_new_features_are_rejected_until_the_upgrade_has_finished(command):
    machine = Machine()
    machine.apply(encode_entry(3, 0, 0, []), 1)
    with pytest.raises(Conflict, match="finish the upgrade"):
        admit(command, machine, lambda: 0)
    machine.apply(encode_entry(4, 0, 0, []), 2)
    assert type(admit(command, machine, lambda: 0)) is type(command)


_DEBOUNCED = TaskOptions(debounce_key="k")
_NOT_DEBOUNCED = [
    enqueues("q", _DEBOUNCED)[3],
    Bind("q", "t", options=_DEBOUNCED),
    Publish("t", NewTask(task_id(1), b"", options=_DEBOUNCED)),
]


@pytest.mark.parametrize(
    "command",
    [
        Checkpoint(1, "charge", b""),
        Suspend([SuspendItem(1, "nap", 1)]),
        Signal(task_id(1), "yes", b""),
        RetryTask(task_id(1), from_step="charge"),
        *enqueues("q", _DEBOUNCED)[:3],
        *enqueues("q", TaskOptions(debounce_max_ms=1))[:3],
        *_NOT_DEBOUNCED,
    ],
)
def test_durable_work_stays_out_of_the_log_until_the_upgrade_has_finished(command):
    machine = Machine()
    machine.apply(encode_entry(5, 0, 0, []), 1)
    with pytest.raises((Conflict, NotReady), match="finish the upgrade"):
        admit(command, machine, lambda: 0)
    machine.apply(encode_entry(6, 0, 0, []), 2)
    if command in _NOT_DEBOUNCED:
        with pytest.raises(InvalidRequest, match="cannot be debounced"):
            admit(command, machine, lambda: 0)
    else:
        assert admit(command, machine, lambda: 0) == command


@pytest.mark.parametrize(
    "command",
    [RecordStep(1, "charge", b""), RecordFailures(1, []), StartWaits([WaitItem(1, "nap", 1)])],
)
def test_positions_and_failures_stay_out_of_the_log_until_the_upgrade_has_finished(command):
    machine = Machine()
    machine.apply(encode_entry(7, 0, 0, []), 1)
    with pytest.raises(NotReady, match="finish the upgrade"):
        admit(command, machine, lambda: 0)
    machine.apply(encode_entry(8, 0, 0, []), 2)
    assert admit(command, machine, lambda: 0) == command


def test_feeds_stay_out_of_the_log_until_the_upgrade_has_finished():
    machine, command = Machine(), Emit([FeedBatch(1, 0, b"")])
    machine.apply(encode_entry(9, 0, 0, []), 1)
    with pytest.raises(NotReady, match="finish the upgrade"):
        admit(command, machine, lambda: 0)
    machine.apply(encode_entry(10, 0, 0, []), 2)
    assert admit(command, machine, lambda: 0) == command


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
        with pytest.raises(InvalidRequest, match="not valid in a URL"):
            admit(command, driver.machine, lambda: 0)
    driver.enqueue(2, queue=name)
    driver.one(admit(enqueues(name)[0], driver.machine, lambda: 0))
    move = Sweep(SweepAction.MOVE, TaskFilter(queue=name), to_queue="q")
    assert driver.one(admit(move, driver.machine, lambda: 0)).tasks == 2


@pytest.mark.parametrize(
    ("shortage", "error"), [("disk_is_full", DiskFull), ("memory_is_short", RateLimited)]
)
def test_during_a_shortage_a_value_passes_only_if_an_ack_could_carry_it(shortage, error):
    reserve = Reserve(
        lambda: shortage == "disk_is_full", lambda: shortage == "memory_is_short", int
    )
    machine = Machine()
    machine.apply(encode_entry(5, 0, 0, []), 1)
    small, large = (SetValue("k", 0, bytes(limits.RESULT_BYTES_MAX + n)) for n in (0, 1))
    assert admit(small, machine, int, reserve.shortage) is small
    assert admit(large, machine, int) is large
    for command in (large, Publish("t", NewTask(task_id(1), b""))):
        with pytest.raises(error):
            admit(command, machine, int, reserve.shortage)


@pytest.mark.parametrize("kind", ["enqueue", "publish"])
@pytest.mark.parametrize("full", ["limit", "disk", "memory"])
def test_follow_ups_of_bridges_pass_where_new_tasks_do_not(kind, full, monkeypatch):
    cluster, task = Driver(), NewTask(task_id(2), b"")
    cluster.one(Bind("q", "t"))
    cluster.enqueue(1)
    if full == "limit":
        monkeypatch.setattr(limits, "TASKS_LIVE_MAX", 1)
    reserve = Reserve(lambda: full == "disk", lambda: full == "memory")
    parts = [EnqueuePart("q", [task])]
    new, follow_up = {
        "enqueue": (EnqueueParts(parts), EnqueueFollowUps(parts)),
        "publish": (Publish("t", task), PublishFollowUp("t", task)),
    }[kind]
    with pytest.raises((QueueFull, DiskFull, RateLimited)):
        admit(new, cluster.machine, int, reserve.shortage)
    admitted = admit(follow_up, cluster.machine, int, reserve.shortage)
    assert reserve.admit(admitted, cluster.machine) is follow_up
