"""For each command a story in which its answer is lost, and much happens before it is repeated.

Whoever adds a command adds its story: what does its repetition hear?
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tests.support.machines import LEASE_MS, task_id

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    Command,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    FireSchedule,
    FoundCluster,
    Lease,
    Requeue,
    RequeueItem,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    SetTimeBack,
    Sweep,
)
from raftq.protocol.fields import SweepAction
from raftq.protocol.operations import MARKED
from raftq.protocol.options import (
    KeyLimit,
    NewTask,
    QueueChanges,
    Quota,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.replies import CommandReply, Done
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue

TICK_MS: Final = 2_000_000_000_000
"""Far away, so that nobody else fires it."""


@dataclass(frozen=True)
class Story:
    """A command, and what happens around it."""

    before: Sequence[Command]
    command: Command
    since: Sequence[Command] = ()
    """What others do before it is repeated."""
    lease_ms: int = 0
    """Lease time that passes before they do."""
    wall_ms: int = 0
    hears: CommandReply | None = None
    """What its repetition is told; None: the first answer."""

    @property
    def is_marked(self) -> bool:
        """Whether its caller gives it a mark: its ids and tokens do not tell a repetition."""
        return isinstance(self.command, (Enqueue, *MARKED))


def _new(number: int, options: TaskOptions | None = None, delay_ms: int = 0) -> NewTask:
    return NewTask(task_id(number), b"p", delay_ms=delay_ms, options=options)


def _lease(request_id: str, worker: str = "rival") -> Lease:
    return Lease(["q"], 1, LEASE_MS, worker, request_id)


_TASK: Final = Enqueue("q", [_new(1)])
_TASKS: Final = Enqueue("q", [_new(number) for number in (1, 2, 3, 4)])
_LEASED: Final = (_TASK, _lease("first", "w"))
"""The token is 1."""
_HOURLY: Final = Schedule("q", b"p", every_ms=limits.HOUR_MS)
_EVERY_MINUTE: Final = Schedule("q", b"p", every_ms=limits.MINUTE_MS)
_PREPARED: Final = TaskOptions(confirm_within_ms=limits.HOUR_MS)

STORIES: Final[Mapping[type[Command], Story]] = {
    Enqueue: Story([], _TASK, [_lease("r"), Ack([AckItem(1)])]),
    EnqueueParts: Story(
        [],
        EnqueueParts([EnqueuePart("q", [_new(1)]), EnqueuePart("p", [_new(2)])]),
        [_lease("r"), Ack([AckItem(1)])],
    ),
    Lease: Story([_TASKS], _lease("mine", "w"), [_lease("r")]),
    Ack: Story(_LEASED, Ack([AckItem(1, b"result")]), [Cancel([task_id(1)])]),
    Fail: Story(_LEASED, Fail([FailItem(1, "broken")]), [_lease("r")]),
    Requeue: Story(_LEASED, Requeue([RequeueItem(1)]), [_lease("r")]),
    Extend: Story(
        _LEASED, Extend([ExtendItem(1, LEASE_MS, b"half")]), [_lease("r")], lease_ms=LEASE_MS
    ),
    FoundCluster: Story([], FoundCluster("c1"), [FoundCluster("c2")]),
    Cancel: Story(
        [_TASKS], Cancel([task_id(1), task_id(2)]), wall_ms=2 * limits.RESULT_RETENTION_MS
    ),
    Confirm: Story(
        [Enqueue("q", [_new(1, _PREPARED)])], Confirm([task_id(1)]), [Cancel([task_id(1)])]
    ),
    Edit: Story(
        [Enqueue("q", [_new(1, delay_ms=limits.HOUR_MS)])],
        Edit(task_id(1), delay_ms=0),
        [_lease("r")],
    ),
    Sweep: Story([_TASKS], Sweep(SweepAction.CANCEL, TaskFilter(queue="q")), [_TASK]),
    SetQueue: Story(
        [_TASK],
        SetQueue("q", QueueChanges(paused=True)),
        [SetQueue("q", QueueChanges(paused=False))],
    ),
    DeleteQueue: Story(
        [SetQueue("q", QueueChanges())],
        DeleteQueue("q"),
        [SetQueue("q", QueueChanges(paused=True))],
    ),
    Bind: Story([], Bind("q", "t"), [Unbind("q", "t")]),
    Unbind: Story([Bind("q", "t")], Unbind("q", "t"), [Bind("q", "t")]),
    Publish: Story([Bind("q", "t")], Publish("t", NewTask(bytes(16), b"x")), [Bind("r", "t")]),
    SetValue: Story([], SetValue("k", 0, b"1", if_absent=True), [SetValue("k", 0, b"2")]),
    AddToValue: Story([], AddToValue("k", 1, 0)),
    DeleteValues: Story([SetValue("k", 0, b"1")], DeleteValues(["k"]), [SetValue("k", 0, b"2")]),
    SetLimit: Story([], SetLimit("k", KeyLimit(1)), [SetLimit("k", KeyLimit(2))]),
    SetQuota: Story([], SetQuota(Quota(tasks_max=5)), [SetQuota(Quota(tasks_max=6))]),
    SetSchedule: Story(
        [], SetSchedule("s", _HOURLY, TICK_MS), [SetSchedule("s", _EVERY_MINUTE, TICK_MS)]
    ),
    DeleteSchedule: Story(
        [SetSchedule("s", _HOURLY, TICK_MS)],
        DeleteSchedule("s"),
        [SetSchedule("s", _HOURLY, TICK_MS)],
    ),
    # A leader never repeats it: it looks anew how far the time is ahead.
    SetTimeBack: Story([], SetTimeBack(TICK_MS), hears=Done(False, 3)),
    FireSchedule: Story(
        [SetSchedule("s", _HOURLY, TICK_MS)],
        FireSchedule("s", 1, TICK_MS, TICK_MS + limits.HOUR_MS, _new(1)),
        hears=Done(False, 3),  # Only leaders fire ticks, and nobody waits for the answer.
    ),
}
