"""A scenario that uses every kind of task, key, limit and schedule.

Add each new part of a format here before you write the fixture of that format.
"""

import asyncio
from collections.abc import Sequence

from tests.support.compatibility.format_fixtures.writing import Propose, payload, task_id

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Checkpoint,
    ClosingWaitItem,
    Command,
    Confirm,
    DeleteQueue,
    EndRuns,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    EvictRecorded,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    FireSchedule,
    FreeSlots,
    GroupSetQueue,
    KeyedSignal,
    Lease,
    RecalledTask,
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
    Signal,
    SignalWithStart,
    StartWaits,
    StepTime,
    Suspend,
    SuspendItem,
    Sweep,
    WaitItem,
    WorkerLease,
)
from raftq.protocol.feeds import Emit, FeedBatch, FeedEntry, pack_entries
from raftq.protocol.fields import (
    BackoffKind,
    OnConflict,
    OnParentFailure,
    Overlap,
    SweepAction,
    TaskState,
)
from raftq.protocol.groups import (
    GroupEntry,
    GroupState,
    PreferLeader,
    PutGroup,
    SpreadQueue,
    SpreadSettings,
)
from raftq.protocol.history import Erase, MarkSecrets, RetryTask
from raftq.protocol.idempotency import key_from_caller, released_key
from raftq.protocol.options import (
    Backoff,
    KeyLimit,
    NewTask,
    QueueChanges,
    Quota,
    Rate,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.replies import Done, Leased, Rejected
from raftq.protocol.steps import REPAIR_SIGNAL, FailedStep
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.topics import Bind, OverridingPublish, Publish, PublishFollowUp
from raftq.protocol.values import AddToValue, ReleaseResults, SetResult, SetValue

HOUR_MS = 3_600_000
TICK_AT_MS = 2_000_000_000_000
"""The schedules' tick is far in the future, so that only this scenario fires them."""
LEASE_MS = limits.LEASE_MS_MAX // 2
_DEBOUNCED = TaskOptions(debounce_key="document 7", debounce_max_ms=HOUR_MS)


async def _do(propose: Propose, *commands: Command) -> None:
    for command in commands:
        reply = await propose(command)
        assert not isinstance(reply, Rejected), (command, reply)


def _new(number: int, options: TaskOptions | None = None, *, priority: int = 5) -> NewTask:
    return NewTask(task_id(number), payload(number), priority, options=options)


async def _lease(propose: Propose, queue: str, count: int, request: str) -> list[int]:
    """Lease tasks and return their tokens."""
    reply = await propose(Lease([queue], count, LEASE_MS, "worker@host", request))
    assert isinstance(reply, Leased) and len(reply.leases) == count, (queue, reply)
    return [lease.token for lease in reply.leases]


async def before_the_snapshot(propose: Propose) -> None:
    """Create the snapshot's contents."""
    await _plain(propose)
    await _keys(propose)
    await _families(propose)
    await _settings(propose)
    await _names(propose)
    await _queues(propose)
    await _durable(propose)
    await _failures(propose, "failures", 130)
    await _long_lived(propose, "rounds", 170)
    await _debounced(propose)
    await _recalled(propose)
    await _tenants(propose, "tenants", 200)
    await _released_client(propose, "tenants", 240)
    await _two_phase(propose, "two-phase", 250)
    await _groups(propose)
    await _do(propose, Enqueue("marked", [_new(85)]))
    (marked,) = await _lease(propose, "marked", 1, "marked")
    await _do(
        propose,
        Bind("subscriber", "orders.*"),
        Bind("subscriber", "#", options=TaskOptions(name="audit")),
        SetQueue("subscriber", QueueChanges(expires_unused_ms=HOUR_MS)),
        Publish("orders.created", _new(80)),
        SetValue("result", HOUR_MS, b"7"),
        AddToValue("counter", 3, 0),
        SetResult("released", HOUR_MS, b"8"),
        ReleaseResults(0, 1_000),
        FreeSlots([*range(1, 6)]),
        MarkSecrets(marked, (0, "password")),
        Enqueue("timestamp", [NewTask(task_id(82), payload(82), not_before_at_ms=TICK_AT_MS)]),
        SetQueue("recorded-again", QueueChanges(history_ms=0)),
        SetQueue("recorded-again", QueueChanges(history_ms=HOUR_MS)),
        StepTime(0, expected_ms=5_000),
    )
    await propose(AddToValue("counter", 1, 0), mark=key_from_caller(b"chosen by the caller"))
    await _reservation(propose)


async def after_the_snapshot(propose: Propose) -> None:
    """Create the journal's contents: more tasks, and changes to the snapshot's tasks."""
    await _failures(propose, "later-failures", 135)
    await _long_lived(propose, "later-rounds", 175)
    await _tenants(propose, "later-tenants", 220)
    await _released_client(propose, "later-tenants", 245)
    await _two_phase(propose, "later-two-phase", 255)
    await _do(propose, Enqueue("plain", _plain_tasks(range(10, 13))))
    ready, requeued = await _lease(propose, "plain", 2, "behind-the-snapshot")
    await _do(
        propose,
        MarkSecrets(requeued, ("*",)),
        FreeSlots([ready]),
        Ack([AckItem(ready, b"late")]),
        Requeue([RequeueItem(requeued, HOUR_MS)]),
        Enqueue("later", [NewTask(task_id(13), payload(13), not_before_at_ms=TICK_AT_MS)]),
        Confirm([task_id(45)]),
        Publish("orders.paid", _new(81)),
        WorkerLease(["subscriber"], 2, LEASE_MS, "worker@host", "with-prefetch", 1),
        Cancel([task_id(44)]),
        Signal(task_id(91), "approved", b"by accounting"),
        RetryTask(task_id(93), from_step="ship"),
        Signal(task_id(132), REPAIR_SIGNAL, b""),
        Enqueue("debounced", [_new(102, _DEBOUNCED)]),
        RetryTask(task_id(110)),
        Sweep(SweepAction.MOVE, TaskFilter(queue="later"), tasks_max=1, to_queue="moved"),
        GroupSetQueue("spread", QueueChanges(paused=True)),
        EnqueueFollowUps([EnqueuePart("plain", [_new(14)])]),
        PublishFollowUp("orders.paid", _new(83)),
        OverridingPublish("orders.paid", _new(84), ["priority"]),
        EvictRecorded(0),
    )


def _plain_tasks(numbers: Sequence[int]) -> list[NewTask]:
    return [_new(number) for number in numbers]


async def _plain(propose: Propose) -> None:
    """Plain tasks: done, failed, requeued, leased, dead, ready and scheduled."""
    await _do(propose, Enqueue("plain", _plain_tasks(range(1, 8))))
    done, failed, requeued, leased = await _lease(propose, "plain", 4, "first")
    await _do(
        propose,
        Ack([AckItem(done, b"result")]),
        Fail([FailItem(failed, "broken")]),
        Requeue([RequeueItem(requeued)]),
        Extend([ExtendItem(leased, 2 * LEASE_MS, b"half")]),
        Enqueue("plain", [NewTask(task_id(8), payload(8), 0, attempts_max=1)]),
    )
    (dying,) = await _lease(propose, "plain", 1, "dying")
    await _do(
        propose,
        Fail([FailItem(dying, "beyond repair")]),
        Enqueue("later", [NewTask(task_id(9), payload(9), 3, HOUR_MS)]),
    )


async def _keys(propose: Propose) -> None:
    """Unique, order, limit and fair keys, with holders and waiting tasks."""
    backoff = Backoff(5_000, BackoffKind.LINEAR, HOUR_MS, 10)
    in_order = TaskOptions(order_key="account 7", backoff=backoff, crashes_max=2)
    limited = TaskOptions(limit_key="printer")
    await _do(
        propose,
        SetLimit("printer", KeyLimit(concurrency=1)),
        SetLimit("mail", KeyLimit(rate=Rate(10, 60_000, 5))),
        Enqueue("ordered", [_new(number, in_order) for number in (20, 21, 22)]),
        Enqueue("limited", [_new(number, limited) for number in (23, 24, 25)]),
        Enqueue("limited", [_new(26, TaskOptions(limit_key="mail"), priority=9)]),
        Enqueue("fair", [_new(27, TaskOptions(fair_key="a")), _new(28, TaskOptions(fair_key="b"))]),
        Enqueue("fair", [_new(29, TaskOptions(fair_key="a")), _new(30)]),
        Enqueue("unique", [_new(31, TaskOptions(unique_key="daily"))]),
        Enqueue("unique", [_new(32, TaskOptions(unique_key="hour", unique_ms=HOUR_MS))]),
    )
    await _lease(propose, "fair", 1, "fair")
    await _lease(propose, "ordered", 1, "ordered")
    await _lease(propose, "limited", 2, "limited")  # One of `printer` and one of `mail`; two park.
    replacing = TaskOptions(unique_key="daily", on_conflict=OnConflict.REPLACE)
    await _do(propose, Enqueue("unique", [_new(33, replacing)]))


async def _families(propose: Propose) -> None:
    """Parents and children, prepared tasks, and every final state."""
    children = TaskOptions(depends_on=[task_id(40), task_id(41)])
    waiting = TaskOptions(depends_on=[task_id(8)], on_parent_failure=OnParentFailure.WAIT)
    prepared = TaskOptions(confirm_within_ms=HOUR_MS, check_queue="checks")
    await _do(
        propose,
        Enqueue("family", [_new(40), _new(41), _new(42, children), _new(43, waiting)]),
        Enqueue("prepared", [_new(44, prepared), _new(45, prepared)]),
        Enqueue("ends", [_new(46, TaskOptions(expires_after_ms=1))]),
        Enqueue("ends", [_new(47, TaskOptions(expires_after_ms=HOUR_MS)), _new(48), _new(49)]),
        Enqueue("checked", [_new(50, TaskOptions(confirm_within_ms=1, check_queue="checks"))]),
    )
    (parent,) = await _lease(propose, "family", 1, "parent")
    _, done = await _lease(propose, "ends", 2, "ends")  # The first one is cancelled below.
    await _do(
        propose,
        Ack([AckItem(parent, b"for the child")]),
        Ack([AckItem(done)]),
        Cancel([task_id(47)]),
        Enqueue("gone", [_new(51, TaskOptions(result_ttl_ms=1))]),
        Enqueue("gone", [_new(52, TaskOptions(result_ttl_ms=HOUR_MS // 2))]),
    )
    tokens = await _lease(propose, "gone", 2, "gone")
    await _do(propose, Ack([AckItem(token, b"x") for token in tokens]))


async def _settings(propose: Propose) -> None:
    """Settings of queues, the quota, and schedules."""
    settings = QueueChanges(
        paused=True,
        concurrency=3,
        rate=Rate(5, 1_000, 2),
        attempts_max=7,
        tasks_max=1_000,
        enqueue_rate=Rate(100, 1_000, 50),
        fair_weights={"a": 3},
    )
    nightly = Schedule(
        "nightly", payload(60), cron="5 4 * * *", timezone="Europe/Vienna", overlap=Overlap.SKIP
    )
    often = Schedule("often", payload(61), every_ms=60_000, jitter_ms=500, paused=True)
    await _do(
        propose,
        SetQueue("set", settings),
        Enqueue("set", [_new(53)]),
        SetQueue("fair", QueueChanges(fair_weights={"a": 3})),
        SetQuota(Quota(tasks_max=1_000_000, enqueue_rate=Rate(1_000, 1_000, 500))),
        SetSchedule("often", often, TICK_AT_MS),
    )
    reply = await propose(SetSchedule("nightly", nightly, TICK_AT_MS))
    assert isinstance(reply, Done) and reply.is_changed
    fire = FireSchedule("nightly", reply.index, TICK_AT_MS, TICK_AT_MS + 60_000, _new(60))
    await _do(propose, fire)


async def _names(propose: Propose) -> None:
    """Tasks with names, done, dead and waiting; a deleted queue."""
    named = [_new(number, TaskOptions(name="invoice")) for number in (71, 72)]
    call = NewTask(task_id(70), b"\x94\x01\xa4send\x90\x80")
    await _do(
        propose, Enqueue("named", [call, *named]), SetQueue("typo", QueueChanges(paused=True))
    )
    done, dead = await _lease(propose, "named", 2, "named")
    await _do(
        propose,
        Ack([AckItem(done, b"\x05")]),
        Fail([FailItem(dead, "no such customer", is_final=True)]),
        DeleteQueue("typo"),
    )


async def _queues(propose: Propose) -> None:
    """A queue that waits for its rate, and a deleted one to which an outcome still refers."""
    await _do(
        propose,
        SetQueue("hourly", QueueChanges(rate=Rate(1, HOUR_MS, 1))),
        Enqueue("hourly", _plain_tasks([75, 76])),
        Enqueue("deleted", _plain_tasks([77])),
        Cancel([task_id(77)]),
        DeleteQueue("deleted"),
    )
    await _lease(propose, "hourly", 1, "hourly")


async def _durable(propose: Propose) -> None:
    """Steps, each kind of wait, unread signals, resumable tasks and debounced calls."""
    await _do(propose, Enqueue("durable", _plain_tasks(range(90, 95))))
    sleeper, approval, parent, dead, other = await _lease(propose, "durable", 5, "durable")
    await _do(
        propose,
        Suspend([SuspendItem(sleeper, "cool-off", until_ms=TICK_AT_MS)]),
        Suspend([SuspendItem(approval, "approval", HOUR_MS, signals=["approved", "rejected"])]),
        Checkpoint(parent, "start", b"", [EnqueuePart("children", _plain_tasks([95, 96]))]),
        Suspend([SuspendItem(parent, "join", tasks=[task_id(95), task_id(96)])]),
        Checkpoint(dead, "charge", b"receipt"),
        Checkpoint(dead, "ship", b"parcel"),
        Enqueue("resumable", [_new(97, TaskOptions(depends_on=[task_id(93)]))]),
        Enqueue("resumable", [_new(98, TaskOptions(depends_on=[task_id(94), task_id(97)]))]),
        Fail([FailItem(each, "outage", is_final=True) for each in (dead, other)]),
        Signal(task_id(95), "unread", b"early"),
        KeyedSignal(task_id(96), "unread", b"early", "event 1"),
        Enqueue("debounced", [_new(number, _DEBOUNCED) for number in (100, 101)]),
    )
    (child,) = await _lease(propose, "children", 1, "child")
    await _do(propose, Ack([AckItem(child, b"for the parent")]))


async def _failures(propose: Propose, queue: str, first: int) -> None:
    """Positions, notes, failed steps, a backoff, a wait that ended an attempt, and a divergence."""
    await _do(propose, Enqueue(queue, _plain_tasks(range(first, first + 3))))
    reply = await propose(ReplayLease([queue], 3, LEASE_MS, "worker@host", queue, 0, True))
    backing_off, waiting, dead = [lease.token for lease in reply.leases]
    caught = FailedStep("ship", 1, "OSError: no route", True, b"the exception")
    await _do(
        propose,
        RecordFailures(backing_off, [caught]),
        StartWaits([WaitItem(backing_off, "ship", HOUR_MS, is_backoff=True)]),
        RecordStep(waiting, "refund", b"receipt", [], 2, b"digests", [caught]),
        StartWaits([WaitItem(waiting, "approval", signals=["yes"], position=3, note=b"version")]),
        RecordFailures(dead, [FailedStep("ship", 1, "OSError", False)], "approval", "skipped"),
        Fail([FailItem(dead, "outage", is_final=True)]),
    )


async def _long_lived(propose: Propose, queue: str, number: int) -> None:
    """A task in its second round, with a feed, an unread signal and a cancellation request."""

    async def take(request: str) -> int:
        reply = await propose(ReplayLease([queue], 1, LEASE_MS, "w", f"{queue}-{request}", 0, True))
        return reply.leases[0].token

    await _do(propose, SignalWithStart([EnqueuePart(queue, [_new(number)])], "note", b"unread"))
    token, entries = await take("first"), pack_entries([FeedEntry("url", b"https://pay")])
    await _do(
        propose,
        Emit([FeedBatch(token, 0, entries, {"ask": 1})]),
        EndRuns([AgainItem(token, b"second round")]),
    )
    wait = ClosingWaitItem(await take("second"), "idle", HOUR_MS, signals=["message"], position=1)
    await _do(propose, EndRuns([wait]), RequestCancel(task_id(number), HOUR_MS))


async def _debounced(propose: Propose) -> None:
    """Dead calls that newer ones have outdated, and a parked call with an inherited position."""
    outdated = TaskOptions(debounce_key="document 8")
    for number in (110, 111, 112):
        await _do(propose, Enqueue("outdated", [_new(number, outdated)]))
        (token,) = await _lease(propose, "outdated", 1, f"outdated-{number}")
        await _do(propose, Fail([FailItem(token, "outage", is_final=True)]))
    limited = TaskOptions(debounce_key="document 9", limit_key="printer")
    await _do(propose, Enqueue("inherited", [_new(113, limited), _new(114), _new(115, limited)]))
    await _lease(propose, "inherited", 1, "inherited")


async def _recalled(propose: Propose) -> None:
    """A task that has come back from the history, and one that is only held."""
    await _do(propose, Enqueue("recalled", _plain_tasks([150, 151])), Cancel([task_id(150)]))
    await _do(propose, Erase(task_id(150)))
    # Only the evicted task's own sequence number is free, and the others are ignored.
    tasks = [RecalledTask(task_id(150), x, "recalled", TaskState.CANCELLED) for x in range(1, 200)]
    await _do(propose, RecallTasks([task_id(151)], tasks))


async def _tenants(propose: Propose, queue: str, first: int) -> None:
    """Declarations, overrides, tenants' buckets, and lanes with packed rows and a delegate."""
    hourly = KeyLimit(concurrency=1, rate=Rate(1, HOUR_MS))
    tasks = [LimitedTask(queue, "export"), LimitedTask(queue, "retired", is_default_queue=False)]
    calls = [
        *[TaskOptions(name="export")] * 3,  # These are packed rows, of which two are parked.
        *[TaskOptions(name="export", fair_key=key) for key in ("a", "a", "vip", "vip", "vip")],
        *[TaskOptions(name="throttled")] * 3,
        *[TaskOptions(name="slow")] * 2,
        TaskOptions(name="export", limit_key=UNLIMITED_KEY),
    ]
    await _do(
        propose,
        Enqueue(queue, [_new(number, options) for number, options in enumerate(calls, first)]),
        DeclareLimit(queue, KeyLimit(10, Rate(100, HOUR_MS, 10)), hourly, tasks),
        WithdrawLimit(tasks[1:]),
        SetOverride(queue, "export", KeyLimit(2, Rate(2, HOUR_MS, 2)), fair_key="vip"),
        SetOverride(queue, "throttled", KeyLimit(concurrency=1)),
        SetOverride(queue, "slow", hourly),
        SetOverride(queue, "removed", hourly),
        SetOverride(queue, "removed", NO_LIMIT),
    )
    reply = await propose(Lease([queue], len(calls), LEASE_MS, "worker@host", queue))
    tokens = {lease.task_id: lease.token for lease in reply.leases}
    assert len(tokens) == 7, reply
    # Tenant "a" then has only its empty bucket, and the next throttled call is a delegate.
    await _do(propose, Ack([AckItem(tokens[task_id(first + at)]) for at in (3, 8)]))


async def _released_client(propose: Propose, queue: str, number: int) -> None:
    """A call and a schedule of raftq 0.3.0, which the declaration of `_tenants` does not bind."""
    export = TaskOptions(name="export")
    schedule = Schedule(queue, payload(number + 1), every_ms=HOUR_MS, options=export)
    for command in Enqueue(queue, [_new(number, export)]), SetSchedule(queue, schedule, TICK_AT_MS):
        assert not isinstance(await propose(command, mark=released_key(None)), Rejected)


async def _two_phase(propose: Propose, queue: str, first: int) -> None:
    """A running holder of a unique key, its confirmed replacement, and an unconfirmed one."""
    replacing = TaskOptions(
        unique_key=queue, on_conflict=OnConflict.REPLACE, confirm_within_ms=HOUR_MS
    )
    await _do(
        propose,
        Enqueue(queue, [_new(first, TaskOptions(unique_key=queue))]),
        Enqueue(queue, [_new(first + 1, replacing)]),
        Enqueue(queue, [_new(first + 2, replacing)]),
    )
    await _lease(propose, queue, 1, queue)
    await _do(propose, Confirm([task_id(first + 1)]))


async def _reservation(propose: Propose) -> None:
    """A call with a limit key and an override, which is overtaken at each and then reserves one.

    A reservation lasts only as long as the call has waited, so the snapshot must follow at once.
    """
    queue, tasks = "reserving", [LimitedTask("reserving", name) for name in ("both", "key")]
    of_key, of_override = TaskOptions(name="key"), TaskOptions(name="both", limit_key=UNLIMITED_KEY)
    calls = [of_key, of_override, TaskOptions(name="both"), *[of_key, of_override] * 2]
    await _do(
        propose,
        DeclareLimit(queue, KeyLimit(1), NO_LIMIT, tasks),
        SetOverride(queue, "both", KeyLimit(1)),
        Enqueue(queue, [_new(number, options) for number, options in enumerate(calls, 260)]),
    )
    reply = await propose(Lease([queue], len(calls), LEASE_MS, "worker@host", queue))
    tokens = [lease.token for lease in reply.leases]
    for turn in range(2):
        await _do(propose, Ack([AckItem(tokens[turn])]))
        tokens += await _lease(propose, queue, 1, f"{queue}-{turn}")
    await asyncio.sleep(5)
    await _do(propose, Ack([AckItem(tokens[2])]))
    reply = await propose(Lease([queue], 1, LEASE_MS, "worker@host", f"{queue}-reserved"))
    assert not reply.leases, reply


async def _groups(propose: Propose) -> None:
    """A home group with a spread queue, a preferred leader, and a retired extra group.

    Readers of the fixture would try to connect to a group that is not retired.
    """
    retired = GroupEntry(1, "extra", ["127.0.0.1:1"], GroupState.RETIRED)
    await _do(
        propose,
        SpreadQueue(SpreadSettings("spread", 0)),
        PutGroup("installation", retired),
        GroupSetQueue("spread", QueueChanges(attempts_max=2)),
        PreferLeader("n1"),
    )
