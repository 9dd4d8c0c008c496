"""For each command, a scenario in which its response is lost and the state changes before the
retry.

Every new command needs a scenario here.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tests.support.real_nodes.feeds import batch
from tests.support.state_machine.machines import LEASE_MS, START_AT_MS, task_id

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    BackgroundAck,
    Cancel,
    Checkpoint,
    ChosenLease,
    ChosenSweep,
    Command,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    EndRuns,
    EndWait,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    EnqueueParts,
    EvictOutcomes,
    EvictRecorded,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    FireSchedule,
    FoundCluster,
    FreeSlots,
    GroupDeleteQueue,
    GroupSetQueue,
    GroupSweep,
    KeyedSignal,
    KeyedSignalWithStart,
    Lease,
    OpenWait,
    RecallTasks,
    RecordFailures,
    RecordStep,
    ReplayLease,
    RequestCancel,
    Requeue,
    RequeueItem,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    SetTimeBack,
    Signal,
    SignalWithStart,
    StartWaits,
    StepTime,
    Suspend,
    SuspendItem,
    Sweep,
    TimedFailures,
    TimedStep,
    WaitItem,
    WidenWait,
    WorkerLease,
)
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import SweepAction
from raftq.protocol.groups import (
    CopySettings,
    GroupEntry,
    GroupState,
    JoinGroup,
    PreferLeader,
    PutGroup,
    RetireGroup,
    SpreadQueue,
    SpreadSettings,
)
from raftq.protocol.history import AttemptReport, Erase, MarkSecrets, ReportAttempts, RetryTask
from raftq.protocol.operations import NEEDS_IDEMPOTENCY_KEY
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
from raftq.protocol.steps import FailedStep, Recorded, RecordedStep, StepKind
from raftq.protocol.task_limits import DeclareLimit, LimitedTask, SetOverride, WithdrawLimit
from raftq.protocol.topics import Bind, OverridingPublish, Publish, PublishFollowUp, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue
from raftq.protocol.versions import Since

TICK_MS: Final = 2_000_000_000_000
"""This is far in the future, so that nothing else fires it."""


@dataclass(frozen=True)
class Story:
    """A command, and what happens around it."""

    before: Sequence[Command]
    command: Command
    since: Sequence[Command] = ()
    """The commands of other clients before the retry."""
    lease_ms: int = 0
    """Lease time that passes before they do."""
    wall_ms: int = 0
    hears: CommandReply | None = None
    """The expected response to the retry. None means the first response."""
    version: int = 0
    """The entry version that it needs, if older entries cannot have its command."""

    @property
    def is_marked(self) -> bool:
        """Whether it needs an idempotency key, because its ids and tokens do not identify a
        retry."""
        return isinstance(self.command, (Enqueue, *NEEDS_IDEMPOTENCY_KEY))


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
_OPEN: Final = GroupEntry(1, "extra", ["127.0.0.1:1"], GroupState.OPEN)
_DRAINING: Final = GroupEntry(1, "extra", ["127.0.0.1:1"], GroupState.DRAINING)
_JOIN: Final = JoinGroup("home", 1)
_SPREAD: Final = SpreadQueue(SpreadSettings("q", 0))
_LIMITED: Final = [LimitedTask("q", "f")]
_DECLARE: Final = DeclareLimit("k", KeyLimit(5), KeyLimit(1), _LIMITED)

STORIES: Final[Mapping[type[Command], Story]] = {
    Enqueue: Story([], _TASK, [_lease("r"), Ack([AckItem(1)])]),
    EnqueueParts: Story(
        [],
        EnqueueParts([EnqueuePart("q", [_new(1)]), EnqueuePart("p", [_new(2)])]),
        [_lease("r"), Ack([AckItem(1)])],
    ),
    EnqueueFollowUps: Story(
        [], EnqueueFollowUps([EnqueuePart("q", [_new(1)])]), [_lease("r"), Ack([AckItem(1)])]
    ),
    Lease: Story([_TASKS], _lease("mine", "w"), [_lease("r")]),
    WorkerLease: Story([_TASKS], WorkerLease(["q"], 1, LEASE_MS, "w", "mine", 1), [_lease("r")]),
    Ack: Story(_LEASED, Ack([AckItem(1, b"result")]), [Cancel([task_id(1)])]),
    BackgroundAck: Story(_LEASED, BackgroundAck([AckItem(1, b"result")]), [Cancel([task_id(1)])]),
    Fail: Story(_LEASED, Fail([FailItem(1, "broken")]), [_lease("r")]),
    Requeue: Story(_LEASED, Requeue([RequeueItem(1)]), [_lease("r")]),
    Extend: Story(
        _LEASED, Extend([ExtendItem(1, LEASE_MS, b"half")]), [_lease("r")], lease_ms=LEASE_MS
    ),
    Checkpoint: Story(
        _LEASED,
        Checkpoint(1, "charge", b"1", [EnqueuePart("q", [_new(2)])]),
        [_lease("r"), Ack([AckItem(2)])],
        hears=Recorded(RecordedStep("charge", StepKind.VALUE, START_AT_MS, b"1"), False),
    ),
    Suspend: Story(
        _LEASED,
        Suspend([SuspendItem(1, "approval", signals=["yes"])]),
        [Signal(task_id(1), "yes", b""), WorkerLease(["q"], 1, LEASE_MS, "rival", "r", 0, True)],
    ),
    ReplayLease: Story([_TASKS], ReplayLease(["q"], 1, LEASE_MS, "w", "mine", 1), [_lease("r")]),
    RecordStep: Story(
        _LEASED,
        RecordStep(1, "refund", b"1", [], 2, b"note", [FailedStep("ship", 1, "OSError", True)]),
        [RecordFailures(1, [FailedStep("ship", 1, "OSError", False)])],
        hears=Recorded(
            RecordedStep("refund", StepKind.VALUE, START_AT_MS, b"1", "", 2, b"note"), False
        ),
    ),
    RecordFailures: Story(
        _LEASED,
        RecordFailures(1, [FailedStep("ship", 1, "OSError", True)]),
        [RecordFailures(1, [FailedStep("ship", 1, "OSError", False)])],
        hears=Done(False, 0),
    ),
    TimedStep: Story(
        _LEASED,
        TimedStep(1, "refund", b"1", [], 2, b"", [], [(2, 20, 0)]),
        [RecordFailures(1, [FailedStep("ship", 1, "OSError", False)])],
        hears=Recorded(RecordedStep("refund", StepKind.VALUE, START_AT_MS, b"1", "", 2), False),
    ),
    TimedFailures: Story(
        _LEASED,
        TimedFailures(1, [FailedStep("ship", 1, "OSError", True)], durations=[(1, 20, 5)]),
        [RecordFailures(1, [FailedStep("ship", 1, "OSError", False)])],
        hears=Done(False, 0),
    ),
    Emit: Story(
        _LEASED,
        Emit([batch(1, 0, b"a", notes={"ask": 1})]),
        [Emit([batch(1, 1, b"b", notes={"ask": 0})])],
    ),
    StartWaits: Story(
        _LEASED,
        StartWaits([WaitItem(1, "ship", 0, is_backoff=True)]),
        [ReplayLease(["q"], 1, LEASE_MS, "rival", "r", 0, True)],
    ),
    Signal: Story([_TASK], Signal(task_id(1), "yes", b"")),
    SignalWithStart: Story([], SignalWithStart([EnqueuePart("q", [_new(1)])], "yes", b"")),
    KeyedSignal: Story([_TASK], KeyedSignal(task_id(1), "yes", b"", "key")),
    KeyedSignalWithStart: Story(
        [], KeyedSignalWithStart([EnqueuePart("q", [_new(1)])], "yes", b"", "key")
    ),
    EndWait: Story(
        _LEASED,
        EndWait(1, "approval", waits=[OpenWait("approval", signals=["yes"])]),
        [Signal(task_id(1), "yes", b"")],
    ),
    WidenWait: Story(
        [
            *_LEASED,
            Signal(task_id(1), "no", b""),
            EndWait(1, "approval", waits=[OpenWait("approval", 0, signals=["yes"])]),
        ],
        WidenWait(1, "approval", ["no"]),
        [Signal(task_id(1), "no", b"later")],
    ),
    RequestCancel: Story(_LEASED, RequestCancel(task_id(1), 1_000), [Cancel([task_id(1)])]),
    EndRuns: Story(
        _LEASED,
        EndRuns([AgainItem(1, b"next", [EnqueuePart("p", [_new(2)])])]),
        [ReplayLease(["q"], 1, LEASE_MS, "rival", "r", 0, True)],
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
    ChosenLease: Story([_TASKS], ChosenLease(_lease("mine", "w"), [2, 1]), [_lease("r")]),
    ChosenSweep: Story([_TASKS], ChosenSweep(SweepAction.CANCEL, TaskFilter(), sequences=[1, 2])),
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
    OverridingPublish: Story(
        [Bind("q", "t")], OverridingPublish("t", _new(1), ["priority"]), [Bind("r", "t")]
    ),
    PublishFollowUp: Story([Bind("q", "t")], PublishFollowUp("t", _new(1)), [Bind("r", "t")]),
    Publish: Story([Bind("q", "t")], Publish("t", NewTask(bytes(16), b"x")), [Bind("r", "t")]),
    SetValue: Story([], SetValue("k", 0, b"1", if_absent=True), [SetValue("k", 0, b"2")]),
    SetResult: Story([], SetResult("k", 0, b"1", if_absent=True), [SetResult("k", 0, b"2")]),
    # Only leaders propose it, and no client waits for the response.
    EvictOutcomes: Story([_TASK], EvictOutcomes(), hears=Done(False, 3)),
    EvictRecorded: Story([_TASK], EvictRecorded(0), hears=Done(False, 3)),
    FreeSlots: Story(_LEASED, FreeSlots([1]), hears=Done(False, 4)),
    ReleaseResults: Story([SetResult("k", 0, b"1")], ReleaseResults(0, 9), hears=Done(False, 3)),
    # A leader never repeats it, and each one extends the holds of stored tasks.
    RecallTasks: Story([_TASK], RecallTasks([task_id(2)]), hears=Done(True, 3)),
    MarkSecrets: Story(_LEASED, MarkSecrets(1, (0,)), hears=Done(False, 4)),
    ReportAttempts: Story(_LEASED, ReportAttempts([AttemptReport(task_id(1), 1, "q", "log")])),
    Erase: Story([*_LEASED, Ack([AckItem(1)])], Erase(task_id(1))),
    RetryTask: Story(
        [*_LEASED, Fail([FailItem(1, "broken", is_final=True)])],
        RetryTask(task_id(1), b"edited"),
        [_lease("r"), Fail([FailItem(2, "broken", is_final=True)])],
    ),
    AddToValue: Story([], AddToValue("k", 1, 0)),
    DeleteValues: Story([SetValue("k", 0, b"1")], DeleteValues(["k"]), [SetValue("k", 0, b"2")]),
    SetLimit: Story([], SetLimit("k", KeyLimit(1)), [SetLimit("k", KeyLimit(2))]),
    DeclareLimit: Story([], _DECLARE, [SetLimit("k", KeyLimit(2))], version=Since.TENANT_LIMITS),
    WithdrawLimit: Story(
        [_DECLARE], WithdrawLimit(_LIMITED), [_DECLARE], version=Since.TENANT_LIMITS
    ),
    SetOverride: Story(
        [],
        SetOverride("q", "f", KeyLimit(1)),
        [SetOverride("q", "f", KeyLimit(2))],
        version=Since.TENANT_LIMITS,
    ),
    SetQuota: Story([], SetQuota(Quota(tasks_max=5)), [SetQuota(Quota(tasks_max=6))]),
    SetSchedule: Story(
        [], SetSchedule("s", _HOURLY, TICK_MS), [SetSchedule("s", _EVERY_MINUTE, TICK_MS)]
    ),
    DeleteSchedule: Story(
        [SetSchedule("s", _HOURLY, TICK_MS)],
        DeleteSchedule("s"),
        [SetSchedule("s", _HOURLY, TICK_MS)],
    ),
    PutGroup: Story(
        [PutGroup("home", _OPEN)],
        PutGroup("home", _DRAINING, _OPEN),
        [PutGroup("home", _OPEN, _DRAINING)],
    ),
    JoinGroup: Story([], _JOIN),
    RetireGroup: Story([_JOIN], RetireGroup()),
    PreferLeader: Story([], PreferLeader("n1"), [PreferLeader("n2")]),
    SpreadQueue: Story([], _SPREAD, [DeleteQueue("q"), PreferLeader(None)]),
    CopySettings: Story(
        [_JOIN], CopySettings(SpreadSettings("q", 1)), [GroupDeleteQueue("q"), _JOIN]
    ),
    GroupSweep: Story([_TASKS], GroupSweep(SweepAction.CANCEL, TaskFilter(queue="q")), [_TASK]),
    GroupSetQueue: Story(
        [_SPREAD],
        GroupSetQueue("q", QueueChanges(paused=True)),
        [GroupSetQueue("q", QueueChanges(paused=False))],
    ),
    GroupDeleteQueue: Story([_SPREAD], GroupDeleteQueue("q"), [_SPREAD]),
    # A leader never retries it, but measures again how far the time is ahead.
    StepTime: Story([], StepTime(TICK_MS), hears=Done(False, 3)),
    SetTimeBack: Story([], SetTimeBack(TICK_MS), hears=Done(False, 3)),
    FireSchedule: Story(
        [SetSchedule("s", _HOURLY, TICK_MS)],
        FireSchedule("s", 1, TICK_MS, TICK_MS + limits.HOUR_MS, _new(1)),
        hears=Done(False, 3),  # Only leaders fire ticks, and no client waits for the response.
    ),
}
