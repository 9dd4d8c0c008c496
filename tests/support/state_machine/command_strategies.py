"""Hypothesis strategies for commands that interact, because they share few ids and keys.

Commands are drawn with placeholders for tasks and tokens, which a `Scene` replaces with existing
ones. The strategies are therefore built only once, and most commands have an effect.
"""

from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias, TypeVar

from hypothesis import strategies as st
from msgspec.structs import astuple, replace
from tests.support.state_machine.machines import START_AT_MS, task_id

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    AnyWaitItem,
    BackgroundAck,
    Cancel,
    CancelledItem,
    Checkpoint,
    ChosenLease,
    ChosenSweep,
    ClosingWaitItem,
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
    waits_of,
)
from raftq.protocol.feeds import Emit, FeedBatch, FeedEntry, pack_entries
from raftq.protocol.fields import (
    BackoffKind,
    OnConflict,
    OnParentFailure,
    Overlap,
    ShownState,
    SweepAction,
    TaskState,
)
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
from raftq.protocol.options import (
    Backoff,
    KeyLimit,
    NewTask,
    QueueChanges,
    QueueSettings,
    Quota,
    Rate,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.placement import in_group
from raftq.protocol.steps import FailedStep
from raftq.protocol.task_limits import (
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.topics import (
    OVERRIDABLE,
    Bind,
    OverridingPublish,
    Publish,
    PublishFollowUp,
    Unbind,
)
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue

T = TypeVar("T")
Strategy: TypeAlias = st.SearchStrategy[object]
Kinds: TypeAlias = Mapping[type[Command], st.SearchStrategy[Command]]

NUMBERS: Final = 16
"""Tasks have the ids of the numbers from 1 to this."""
QUEUES: Final = ("a", "b", "c")
LONG: Final = b"over the limit"

_PLACES: Final = 8
_places = st.integers(0, _PLACES - 1)
_place_ids = _places.map(task_id)
queues = st.sampled_from(["a", "a", "a", "b", "c"])
CALL: Final = b"\x94\x01\xa1f\x90\x80"
"""An App's `f()`."""
payloads = st.sampled_from([b"1234", b"1234", b"1234", LONG, CALL])
names = st.sampled_from(["f", "g"])
priorities = st.sampled_from([0, 5, 5, 5, 9])
delays_ms = st.sampled_from([0, 0, 0, 1, 500, 2_000])
leases_ms = st.sampled_from([100, 1_000, 2_500])
results = st.sampled_from([None, b"", b"1234", b"12345"])
instants = st.sampled_from([START_AT_MS + 400, START_AT_MS + 3_000, START_AT_MS + 9_000])


def some(
    cls: type[T], given: Mapping[str, Strategy] | None = None, /, **fields: Strategy
) -> st.SearchStrategy[T]:
    """Return values of a type with all of the given fields, and some of the others."""
    drawn = st.fixed_dictionaries(dict(given or {}), optional=fields)
    return drawn.map(lambda values: cls(**values))


def weighted(*strategies: st.SearchStrategy[T]) -> st.SearchStrategy[T]:
    """Draw from each strategy in proportion to how often it is listed.

    `one_of` cannot do this, because it removes duplicates and flattens nested choices.
    """
    return st.sampled_from(strategies).flatmap(lambda chosen: chosen)


# ---------------------------------------------------------------- tasks and their options

backoffs = st.builds(
    Backoff,
    base_ms=st.sampled_from([0, 1, 300]),
    kind=st.sampled_from(list(BackoffKind)),
    max_ms=st.sampled_from([0, 1_000]),
    jitter_percent=st.sampled_from([0, 50, 100]),
)
rates = st.builds(
    Rate,
    count=st.integers(1, 3),
    per_ms=st.sampled_from([1, 700, 1_000]),
    burst=st.integers(1, 3),
)
unique_keys = st.sampled_from(["u1", "u2"])
order_keys = st.sampled_from(["o1", "o1", "o2"])
limit_keys = st.sampled_from(["l1", "l1", "l2"])
fair_keys = st.sampled_from(["f1", "f2", "f3"])
_keys_or_unlimited = st.sampled_from(["l1", "l1", "l1", "l2", UNLIMITED_KEY])
ttls_ms = st.sampled_from([1, 1_000, 10_000, limits.RESULT_RETENTION_MS])
policies = st.sampled_from(list(OnParentFailure))
conflicts = st.sampled_from(list(OnConflict))

_EXPIRY: Final[dict[str, Strategy]] = {
    "expires_at_ms": instants,
    "expires_after_ms": st.sampled_from([1, 900]),
}
_UNIQUE: Final[dict[str, Strategy]] = {
    "unique_key": unique_keys,
    "on_conflict": conflicts,
    "unique_ms": st.sampled_from([0, 0, 800]),
}
_PARENTS: Final[dict[str, Strategy]] = {
    "depends_on": st.lists(_place_ids, min_size=1, max_size=3),
    "on_parent_failure": policies,
}
_PREPARED: Final[dict[str, Strategy]] = {
    "confirm_within_ms": st.sampled_from([1, 900]),
    "check_queue": st.sampled_from([None, "a", "b", "check"]),
}
_ONE_EACH: Final[dict[str, Strategy]] = {
    "name": names,
    "backoff": backoffs,
    "crashes_max": st.integers(0, 2),
    "order_key": order_keys,
    "limit_key": _keys_or_unlimited,
    "fair_key": fair_keys,
    "result_ttl_ms": ttls_ms,
}
_LIMIT: Final[dict[str, Strategy]] = {"limit_key": limit_keys}
_ORDER: Final[dict[str, Strategy]] = {"order_key": order_keys}
_FAIR: Final[dict[str, Strategy]] = {"fair_key": fair_keys}
THEMES: Final[dict[str, st.SearchStrategy[TaskOptions]]] = {
    "order": some(TaskOptions, _ORDER, backoff=backoffs, **_EXPIRY),
    "limits": some(TaskOptions, _LIMIT, **_EXPIRY, **_FAIR),
    "fairness": some(TaskOptions, _FAIR, **_LIMIT),
    "unique": some(TaskOptions, _UNIQUE, **_ORDER),
    "workflows": some(TaskOptions, _PARENTS, result_ttl_ms=ttls_ms, **_LIMIT),
    "prepared": some(TaskOptions, _PREPARED, **_PARENTS, **_ONE_EACH),
    "names": some(TaskOptions, {"name": names}, **_ORDER),
    "everything": some(TaskOptions, **_EXPIRY, **_UNIQUE, **_PARENTS, **_PREPARED, **_ONE_EACH),
}
"""Sets of options that make the tasks of one example interact."""


def tasks_with(options: st.SearchStrategy[TaskOptions]) -> st.SearchStrategy[NewTask]:
    return st.builds(
        NewTask,
        id=_place_ids,
        payload=payloads,
        priority=priorities,
        delay_ms=delays_ms,
        attempts_max=st.integers(0, 3),
        not_before_at_ms=weighted(st.just(0), st.just(0), st.just(0), instants),
        options=weighted(st.none(), options, options, options),
    )


new_tasks = tasks_with(st.one_of(*THEMES.values()))
plain_tasks = st.builds(
    NewTask,
    id=_place_ids,
    payload=payloads,
    priority=priorities,
    delay_ms=delays_ms,
    attempts_max=st.integers(1, 3),
)

# ---------------------------------------------------------------- the life cycle

plain_enqueues: st.SearchStrategy[Command] = st.builds(
    Enqueue, queue=queues, tasks=st.lists(plain_tasks, min_size=1, max_size=4)
)
leases: st.SearchStrategy[Command] = st.builds(
    Lease,
    queues=st.lists(queues, min_size=1, max_size=3),
    count=st.integers(1, 4),
    lease_ms=leases_ms,
    worker=st.sampled_from(["w1", "w2", "w3"]),
    request_id=st.integers(1, 30).map(str),
)
worker_leases: st.SearchStrategy[Command] = st.builds(
    lambda lease, *more: WorkerLease(*astuple(lease), *more),
    leases,
    st.integers(0, 4),
    st.booleans(),
)
_tokens = st.integers(1, _PLACES)
_rarely = st.sampled_from([False, False, False, True])
_errors = st.sampled_from(["x", "yy"])


def _reports(
    ack: st.SearchStrategy[AckItem],
    fail: st.SearchStrategy[FailItem],
    extend: st.SearchStrategy[ExtendItem],
) -> Kinds:
    requeue = st.builds(RequeueItem, _tokens, delays_ms)
    return {
        Ack: st.builds(Ack, st.lists(ack, min_size=1, max_size=3)),
        Fail: st.builds(Fail, st.lists(fail, min_size=1, max_size=3)),
        Requeue: st.builds(Requeue, st.lists(requeue, min_size=1, max_size=2)),
        Extend: st.builds(Extend, st.lists(extend, min_size=1, max_size=2)),
    }


def _enqueues(tasks: st.SearchStrategy[NewTask]) -> Kinds:
    parts = st.builds(EnqueuePart, queues, st.lists(tasks, min_size=1, max_size=3))
    return {
        Enqueue: st.builds(Enqueue, queues, st.lists(tasks, min_size=1, max_size=4)),
        EnqueueParts: st.builds(EnqueueParts, st.lists(parts, min_size=1, max_size=3)),
    }


def enqueues_of(tasks: st.SearchStrategy[NewTask]) -> st.SearchStrategy[Command]:
    kinds = _enqueues(tasks)
    return weighted(*[kinds[Enqueue]] * 4, kinds[EnqueueParts])


def _reports_with(tasks: st.SearchStrategy[NewTask]) -> Kinds:
    parts = st.builds(EnqueuePart, queues, st.lists(tasks, min_size=1, max_size=3))
    pauses_ms = st.sampled_from([None, 0, 400])
    return _reports(
        st.builds(AckItem, _tokens, results, st.lists(parts, max_size=1)),
        st.builds(FailItem, _tokens, _errors, pauses_ms, _rarely, _rarely),
        st.builds(ExtendItem, _tokens, leases_ms, st.sampled_from([None, b"", b"12"])),
    )


def reports_with(tasks: st.SearchStrategy[NewTask]) -> st.SearchStrategy[Command]:
    """Return settlements whose follow-ups are drawn from `tasks`."""
    return st.one_of(*_reports_with(tasks).values())


enqueues = enqueues_of(new_tasks)
reports = reports_with(new_tasks)
plain_reports = st.one_of(
    *_reports(
        st.builds(AckItem, _tokens, results),
        st.builds(FailItem, _tokens, _errors),
        st.builds(ExtendItem, _tokens, leases_ms),
    ).values()
)


# ---------------------------------------------------------------- control


some_ids = st.lists(_place_ids, min_size=1, max_size=3)
cancels: st.SearchStrategy[Command] = st.builds(Cancel, some_ids)
confirms: st.SearchStrategy[Command] = st.builds(Confirm, some_ids)
edits: st.SearchStrategy[Command] = st.builds(
    Edit,
    _place_ids,
    st.sampled_from([None, None, 0, 600]),
    st.one_of(st.none(), st.none(), instants),
    st.one_of(st.none(), priorities),
)
filters = some(
    TaskFilter,
    queue=queues,
    states=st.lists(st.sampled_from(list(TaskState)), max_size=3),
    name=names,
    unique_key=unique_keys,
    order_key=order_keys,
    limit_key=limit_keys,
    fair_key=fair_keys,
    priority=priorities,
    enqueued_before_ms=instants,
    enqueued_after_ms=instants,
    error_contains=st.sampled_from(["x", "y", "lease"]),
)
sweeps: st.SearchStrategy[Command] = st.builds(
    Sweep,
    action=st.sampled_from([*SweepAction, SweepAction.REDRIVE, SweepAction.MOVE]),
    filter=st.one_of(st.just(TaskFilter()), filters),
    after=st.sampled_from([0, 0, 1, 5]),
    until=st.sampled_from([0, 0, 3, 1_000]),
    tasks_max=st.sampled_from([1, 2, limits.TASKS_PER_SWEEP_MAX]),
    to_queue=st.one_of(st.none(), queues, queues, queues),
)
queue_settings: st.SearchStrategy[Command] = st.builds(
    SetQueue,
    queues,
    some(
        QueueChanges,
        paused=_rarely,
        concurrency=st.sampled_from([None, 1, 2]),
        rate=st.one_of(st.none(), rates),
        attempts_max=st.integers(1, 3),
        crashes_max=st.integers(1, 3),
        backoff=backoffs,
        result_ttl_ms=ttls_ms,
        ageing_ms=st.sampled_from([0, 1, 200, 60_000]),
        tasks_max=st.sampled_from([None, None, None, 6]),
        payload_bytes_max=st.sampled_from([None, None, None, 40]),
        enqueue_rate=st.one_of(st.none(), rates),
        expires_unused_ms=st.sampled_from([None, 1_000]),
        history_ms=st.sampled_from([None, 0, 1_000]),
        fair_weights=st.dictionaries(fair_keys, st.integers(1, 3), max_size=3),
    ),
)
queue_deletions: st.SearchStrategy[Command] = st.builds(DeleteQueue, queues)
_limits = st.builds(KeyLimit, st.sampled_from([None, 1, 1, 2]), st.one_of(st.none(), rates))
_limits_or_none = weighted(_limits, _limits, st.just(KeyLimit()))
_limited_tasks = st.lists(
    st.builds(LimitedTask, queues, names, st.sampled_from([True, True, False])), max_size=3
)
key_limits: st.SearchStrategy[Command] = st.builds(SetLimit, _keys_or_unlimited, _limits)
OF_TASK_LIMITS: Final[Kinds] = {
    DeclareLimit: st.builds(
        DeclareLimit, _keys_or_unlimited, _limits_or_none, _limits_or_none, _limited_tasks
    ),
    WithdrawLimit: st.builds(WithdrawLimit, _limited_tasks),
    SetOverride: st.builds(SetOverride, queues, names, _limits_or_none, st.none() | fair_keys),
}
task_limits = weighted(*[OF_TASK_LIMITS[DeclareLimit]] * 2, *OF_TASK_LIMITS.values())
quotas: st.SearchStrategy[Command] = st.builds(
    SetQuota,
    st.builds(
        Quota,
        st.sampled_from([None, None, None, 12]),
        st.sampled_from([None, None, 30]),
        st.one_of(st.none(), st.none(), rates),
    ),
)

# ---------------------------------------------------------------- schedules

schedule_names = st.sampled_from(["s1", "s1", "s2"])
schedules = st.builds(
    Schedule,
    queue=queues,
    payload=payloads,
    every_ms=st.sampled_from([1_000, 2_000]),
    overlap=st.sampled_from(list(Overlap)),
    paused=_rarely,
)
ticks = st.sampled_from([0, START_AT_MS + 1_000, START_AT_MS + 2_000])
_set_schedules: st.SearchStrategy[Command] = st.builds(
    SetSchedule, schedule_names, schedules, ticks
)
_delete_schedules: st.SearchStrategy[Command] = st.builds(DeleteSchedule, schedule_names)
schedule_settings = weighted(_set_schedules, _set_schedules, _delete_schedules)


_newer = st.sampled_from([0, 0, 0, 1])


fires: st.SearchStrategy[Command] = st.builds(
    FireSchedule,
    schedule_names,
    _newer,
    _newer,
    ticks,
    st.one_of(st.none(), new_tasks, new_tasks, new_tasks),
    _newer,
)
"""The revision and tick are offsets from the schedule's current ones."""
settings: st.SearchStrategy[Command] = st.one_of(
    queue_settings, key_limits, quotas, schedule_settings, queue_deletions
)
_about_tasks = weighted(cancels, confirms, confirms, edits, sweeps)
_setting = weighted(settings, settings, key_limits, task_limits, fires)


def commands_about(tasks: st.SearchStrategy[NewTask]) -> st.SearchStrategy[Command]:
    """Return commands of every kind, which enqueue the given kind of tasks."""
    own, about = enqueues_of(tasks), reports_with(tasks)
    return weighted(*[own] * 5, *[leases, worker_leases] * 2, *[about] * 4, _about_tasks, _setting)


commands = commands_about(new_tasks)
plain_commands: st.SearchStrategy[Command] = st.one_of(plain_enqueues, leases, plain_reports)
founding: st.SearchStrategy[Command] = st.builds(FoundCluster, st.sampled_from(["c1", "c2"]))
_patterns = st.sampled_from(["#", "x.*", "x.y", "*.#.z"])
_keys, _kept_ms = st.sampled_from("uvw"), st.sampled_from([0, 1, 400, 3_000])
OF_TOPICS: Final[Kinds] = {
    Bind: st.builds(
        Bind,
        queues,
        _patterns,
        priorities,
        delays_ms,
        st.integers(0, 2),
        st.none() | some(TaskOptions, **_ONE_EACH),
    ),
    Unbind: st.builds(Unbind, queues, _patterns, st.none() | names),
    Publish: st.builds(Publish, st.sampled_from(["x.y", "x.z", "z"]), new_tasks),
    SetValue: st.builds(SetValue, _keys, _kept_ms, st.sampled_from([b"", b"7"]), st.booleans()),
    AddToValue: st.builds(AddToValue, _keys, st.integers(-2, 2), _kept_ms, st.just(-1), st.just(8)),
    DeleteValues: st.builds(DeleteValues, st.lists(_keys, min_size=1, max_size=2)),
}
_attempt_reports = st.builds(AttemptReport, _place_ids, _tokens, queues, _errors)
_step_names = st.sampled_from("stuv")
OF_HISTORY: Final[Kinds] = {
    ReportAttempts: st.builds(ReportAttempts, st.lists(_attempt_reports, min_size=1, max_size=2)),
    Erase: st.builds(Erase, _place_ids),
    RetryTask: st.builds(
        RetryTask,
        _place_ids,
        st.sampled_from([None, None, b"", b"12", LONG, CALL]),
        weighted(st.none(), st.none(), _step_names),
    ),
    SetResult: st.builds(SetResult, _keys, _kept_ms, st.sampled_from([b"", b"7"]), st.booleans()),
    ReleaseResults: st.builds(ReleaseResults, st.sampled_from([0, 0, 4]), st.sampled_from([6, 99])),
}

_recalled_tasks = st.builds(
    RecalledTask,
    st.integers(1, 3).map(task_id),
    st.integers(1, 3),
    queues,
    st.sampled_from([TaskState.DONE, TaskState.DONE, TaskState.CANCELLED, TaskState.READY]),
    st.sampled_from([None, b"r"]),
)
recalls = st.builds(
    RecallTasks, st.lists(_place_ids, max_size=2), st.lists(_recalled_tasks, max_size=3)
)

# ---------------------------------------------------------------- durable work

_signal_names = st.sampled_from(["yes", "yes", "no"])
_TIMEOUTS: Final[dict[str, Strategy]] = {"timeout_ms": delays_ms, "until_ms": instants}
_AWAITED: Final[dict[str, Strategy]] = {
    "signals": st.lists(_signal_names, min_size=1, max_size=2),
    "tasks": some_ids,
}
_suspend_items = st.one_of(
    some(SuspendItem, {"token": _tokens, "name": _step_names, **awaited}, **optional)
    for awaited, optional in (
        ({"timeout_ms": delays_ms}, {}),
        ({"signals": _AWAITED["signals"]}, _TIMEOUTS),
        ({"tasks": _AWAITED["tasks"]}, _TIMEOUTS),
        ({}, _TIMEOUTS | _AWAITED),
    )
)
_children = st.builds(EnqueuePart, queues, st.lists(new_tasks, min_size=1, max_size=2))
OF_STEPS: Final[Kinds] = {
    Checkpoint: st.builds(
        Checkpoint, _tokens, _step_names, payloads, st.lists(_children, max_size=1)
    ),
    Suspend: st.builds(Suspend, st.lists(_suspend_items, min_size=1, max_size=2)),
    Signal: st.builds(Signal, _place_ids, _signal_names, st.sampled_from([b"", b"1", b"22"])),
}
_positions = st.integers(1, 6)
_notes = st.sampled_from([b"", b"", b"note"])
_failed_steps = st.lists(
    st.builds(FailedStep, _step_names, _positions, _errors, st.booleans(), _notes), max_size=3
)
_wait_items = st.builds(
    lambda item, *more: WaitItem(*astuple(item), *more),
    _suspend_items,
    _positions,
    _notes,
    st.booleans(),
    _rarely,
)
OF_FAILURES: Final[Kinds] = {
    RecordStep: st.builds(
        lambda step, *more: RecordStep(*astuple(step), *more),
        OF_STEPS[Checkpoint],
        _positions,
        _notes,
        _failed_steps,
    ),
    RecordFailures: st.builds(
        RecordFailures,
        _tokens,
        _failed_steps,
        st.none() | _step_names,
        st.sampled_from([None, None, "", "skipped"]),
    ),
    StartWaits: st.builds(StartWaits, st.lists(_wait_items, min_size=1, max_size=2)),
    ReplayLease: st.builds(lambda lease: ReplayLease(*astuple(lease)), worker_leases),
}
_run_ends = weighted(
    *[st.builds(AgainItem, _tokens, payloads, st.lists(_children, max_size=1))] * 2,
    *[_wait_items.map(lambda item: ClosingWaitItem(*astuple(item)))] * 2,
    st.builds(CancelledItem, _tokens),
)
_succeeding = some(
    TaskOptions, {"unique_key": unique_keys, "on_conflict": st.just(OnConflict.EXISTING)}
)
_durations = st.lists(st.tuples(_positions, st.just(20), st.just(5)), max_size=2)
OF_LIFECYCLE: Final[Kinds] = {
    TimedStep: st.builds(
        lambda step, more: TimedStep(*astuple(step), more), OF_FAILURES[RecordStep], _durations
    ),
    TimedFailures: st.builds(
        lambda failures, more: TimedFailures(*astuple(failures), more),
        OF_FAILURES[RecordFailures],
        _durations,
    ),
    EndRuns: st.builds(EndRuns, st.lists(_run_ends, min_size=1, max_size=2)),
    RequestCancel: st.builds(RequestCancel, _place_ids, st.sampled_from([1, 900, 60_000])),
    SignalWithStart: st.builds(
        lambda queue, task, name: SignalWithStart([EnqueuePart(queue, [task])], name, b"1"),
        queues,
        weighted(new_tasks, tasks_with(_succeeding)),
        _signal_names,
    ),
}
_open_waits = st.builds(
    lambda item, name, is_closing, value_type: replace(
        waits_of(item)[0], name=name, is_closing=is_closing, value_type=value_type
    ),
    _wait_items,
    st.sampled_from("stuvwx"),
    _rarely,
    st.sampled_from(["", "int"]),
)
_dated_waits = instants.map(lambda at_ms: OpenWait("date", until_ms=at_ms + 60_000))
_any_waits = st.builds(
    lambda token, at, waits: AnyWaitItem(token, waits[-1].name, position=at, waits=waits),
    _tokens,
    _positions,
    st.lists(
        weighted(_open_waits, _open_waits, _dated_waits),
        min_size=1,
        max_size=3,
        unique_by=lambda wait: wait.name,
    ),
)
any_waits = _any_waits.map(lambda item: EndRuns([item]))
OF_OPEN_WAITS: Final[Kinds] = {
    EndWait: _any_waits.map(lambda item: EndWait(*astuple(item))),
    BackgroundAck: _tokens.map(lambda token: BackgroundAck([AckItem(token, b"result")])),
    WidenWait: st.builds(WidenWait, _tokens, _step_names, st.just(["yes", "no"])),
    KeyedSignal: OF_STEPS[Signal].map(lambda x: KeyedSignal(*astuple(x), f"key {x.value}")),
    KeyedSignalWithStart: OF_LIFECYCLE[SignalWithStart].map(
        lambda x: KeyedSignalWithStart(*astuple(x), "key")
    ),
}
OF_FOLLOW_UPS: Final[Kinds] = {
    EnqueueFollowUps: _enqueues(new_tasks)[EnqueueParts].map(lambda x: EnqueueFollowUps(x.parts)),
    OverridingPublish: OF_TOPICS[Publish].map(
        lambda x: OverridingPublish(x.topic, x.task, [*OVERRIDABLE])
    ),
    PublishFollowUp: OF_TOPICS[Publish].map(lambda x: PublishFollowUp(*astuple(x))),
}
_newest_filters = some(
    TaskFilter,
    states=st.lists(
        st.sampled_from([ShownState.WAITING, ShownState.RETRYING, TaskState.DEAD]), max_size=2
    ),
    signal=_signal_names,
    is_waiting=st.booleans(),
    since_ms=instants,
    until_ms=instants,
)
_newest_sweeps = st.builds(lambda x, wanted: replace(x, filter=wanted), sweeps, _newest_filters)
_chosen_sweeps = st.builds(
    lambda sweep, numbers: ChosenSweep(*astuple(sweep), sorted(numbers), 7, 9),
    sweeps | _newest_sweeps,
    st.sets(st.integers(1, 8)),
)
_feed_entries = weighted(
    *[st.builds(FeedEntry, st.sampled_from("aabc"), st.sampled_from([b"", b"1", b"333"]))] * 3,
    st.just(FeedEntry("", b"", "ask", 0)),
)
_feed_batches = st.builds(
    FeedBatch,
    _tokens,
    st.sampled_from([0, 0, 0, 1, 2, 3]),
    st.lists(_feed_entries, min_size=1, max_size=4).map(pack_entries),
    st.sampled_from([{}, {}, {"ask": 1}, {"more": 2}, {"ask": 0, "more": 3}]),
)
emits = st.builds(Emit, st.lists(_feed_batches, min_size=1, max_size=3))
_DEBOUNCE: Final[dict[str, Strategy]] = {
    "debounce_key": st.sampled_from(["d1", "d1", "d2"]),
    "debounce_max_ms": st.sampled_from([0, 300, 2_500]),
}
_debounced = some(TaskOptions, _DEBOUNCE, backoff=backoffs, **_EXPIRY, **_LIMIT, **_FAIR)
_misused = some(TaskOptions, **_DEBOUNCE, **_ORDER, **_UNIQUE, **_PARENTS, **_PREPARED)
_dependent = weighted(
    some(TaskOptions, {"depends_on": _PARENTS["depends_on"]}),
    some(TaskOptions, _PARENTS, result_ttl_ms=ttls_ms, **_EXPIRY, **_ORDER, **_LIMIT),
    some(TaskOptions, _PARENTS, unique_key=unique_keys, confirm_within_ms=st.just(900)),
    THEMES["everything"],
)
deaths = st.builds(
    lambda token, error: Fail([FailItem(token, error, is_final=True)]),
    _tokens,
    st.sampled_from(["x", "WaitTimeout: x", "TaskFailed: x"]),
)
_retries = weighted(OF_HISTORY[RetryTask], st.just(Sweep(SweepAction.REDRIVE, TaskFilter())))
_step_leases = st.builds(
    lambda count, request: WorkerLease([*QUEUES, "check"], count, 2_500, "w5", request, 0, True),
    st.integers(1, 3),
    st.integers(1, 1_000).map(str),
)
_replay_leases = _step_leases.map(lambda lease: ReplayLease(*astuple(lease)))
_chosen_leases = st.builds(
    lambda lease, queue, numbers: ChosenLease(replace(lease, queues=[queue]), numbers),
    weighted(_replay_leases, worker_leases, leases),
    queues,
    st.permutations(range(8)) | st.lists(st.integers(0, 30), max_size=12),
)


def _durable_commands(options, *often):
    tasks = tasks_with(options)
    rarely = weighted(*OF_STEPS.values(), OF_HISTORY[Erase], queue_deletions)
    usual = [commands_about(tasks)] * 3
    control = [_about_tasks, deaths, _retries, rarely]
    return weighted(*usual, enqueues_of(tasks), _step_leases, _step_leases, *control, *often)


_secret_marks = st.builds(MarkSecrets, _tokens, st.sampled_from([(0,), (1, "key"), ("*",)]))
_freed_slots = st.builds(FreeSlots, st.lists(_tokens, min_size=1, max_size=3))
_early_evictions = st.builds(
    EvictRecorded,
    st.sampled_from([0, 0, START_AT_MS + 700]),
    st.sampled_from([0, START_AT_MS + 1_500]),
)
_NAMED: Final[dict[str, Strategy]] = {"name": names}
_tenant_tasks = weighted(
    *[some(TaskOptions, _NAMED | _FAIR)] * 2,
    some(TaskOptions, _NAMED, limit_key=_keys_or_unlimited, **_FAIR, **_ORDER),
    some(TaskOptions, _NAMED | _DEBOUNCE, limit_key=_keys_or_unlimited, **_FAIR),
)
DURABLE: Final[dict[str, st.SearchStrategy[Command]]] = {
    "steps": _durable_commands(
        st.one_of(*THEMES.values()), _step_leases, OF_STEPS[Suspend], *[*OF_STEPS.values()] * 2
    ),
    "failures": _durable_commands(
        st.one_of(*THEMES.values()),
        *[_replay_leases, *OF_FAILURES.values()] * 3,
        *[deaths, st.builds(RetryTask, _place_ids, st.none(), st.none() | _step_names)] * 2,
        *OF_STEPS.values(),
    ),
    "lifecycle": _durable_commands(
        weighted(st.one_of(*THEMES.values()), _succeeding, _debounced),
        *[_replay_leases, *OF_LIFECYCLE.values()] * 4,
        *[OF_FAILURES[StartWaits], OF_STEPS[Signal], OF_STEPS[Checkpoint]] * 2,
        *(_newest_sweeps, _chosen_sweeps),
        st.builds(RetryTask, _place_ids, st.none(), st.none() | _step_names),
    ),
    "feeds": _durable_commands(
        st.one_of(*THEMES.values()), *[_replay_leases, emits, emits] * 3, OF_LIFECYCLE[EndRuns]
    ),
    "chosen leases": _durable_commands(
        st.one_of(*THEMES.values(), _debounced),
        *[_chosen_leases] * 4,
        _freed_slots,
        *OF_STEPS.values(),
    ),
    "evictions": _durable_commands(
        _dependent, reports, recalls, st.just(EvictOutcomes()), _early_evictions
    ),
    "tenants": _durable_commands(
        _tenant_tasks,
        *[task_limits, enqueues_of(tasks_with(_tenant_tasks)), _step_leases] * 2,
        *(OF_TASK_LIMITS[SetOverride], OF_STEPS[Suspend], _chosen_leases, _freed_slots),
    ),
    "resuming": _durable_commands(_dependent, deaths, deaths, _retries),
    "debounce": _durable_commands(
        weighted(*[_debounced] * 5, _misused), enqueues_of(tasks_with(_debounced)), reports
    ),
}
"""Commands of every kind, among which one durable feature is frequent."""
mixes = st.sampled_from([commands, commands, *DURABLE.values()])
"""The strategy from which one example draws all its commands."""

# ---------------------------------------------------------------- groups

_installations = st.sampled_from(["home", "home", "home", "other"])
_LISTED: Final = GroupEntry(1, "g1", ["127.0.0.1:1"], GroupState.OPEN)
_group_entries = st.builds(
    lambda number, state: replace(_LISTED, number=number, cluster_id=f"g{number}", state=state),
    st.sampled_from([1, 1, 2]),
    st.sampled_from(list(GroupState)),
)
_spread_settings = st.builds(
    SpreadSettings,
    queues,
    st.integers(0, 4),
    some(QueueSettings, paused=_rarely, attempts_max=st.integers(1, 3), backoff=backoffs),
    st.sampled_from([None, 0, 1_000]),
)
OF_GROUPS: Final[Kinds] = {
    PutGroup: st.builds(
        PutGroup, _installations, _group_entries, st.sampled_from([None, _LISTED]) | _group_entries
    ),
    JoinGroup: st.builds(JoinGroup, _installations, st.integers(1, 2)),
    RetireGroup: st.just(RetireGroup()),
    PreferLeader: st.builds(PreferLeader, st.sampled_from([None, "n1", "n2"])),
    SpreadQueue: st.builds(SpreadQueue, _spread_settings),
    CopySettings: st.builds(CopySettings, _spread_settings),
    GroupSweep: sweeps.map(lambda sweep: GroupSweep(*astuple(sweep))),
    GroupSetQueue: st.builds(
        lambda change, revision_min: GroupSetQueue(*astuple(change), revision_min),
        queue_settings,
        st.sampled_from([0, 0, 5]),
    ),
    GroupDeleteQueue: st.builds(GroupDeleteQueue, queues),
}
_SHARED: Final = [SpreadQueue(SpreadSettings(name, 1)) for name in "ab"]
ROLES: Final = [[PutGroup("home", _LISTED), *_SHARED], [JoinGroup("home", 1), *_SHARED]]
roles = st.sampled_from(ROLES)
"""The first entry of a home group with an extra group, or of that extra group."""
_spreadable = weighted(*[some(TaskOptions, _FAIR, **_EXPIRY)] * 3, _dependent)
in_groups = _durable_commands(_spreadable, *[weighted(*OF_GROUPS.values(), *OF_STEPS.values())] * 3)
"""Commands of every kind, most of which an extra group accepts too."""

KINDS: Final[Kinds] = {
    **OF_GROUPS,
    **OF_STEPS,
    **OF_FAILURES,
    **OF_LIFECYCLE,
    **OF_OPEN_WAITS,
    **OF_FOLLOW_UPS,
    **OF_TOPICS,
    **OF_HISTORY,
    **OF_TASK_LIMITS,
    **_enqueues(new_tasks),
    **_reports_with(new_tasks),
    Lease: leases,
    WorkerLease: worker_leases,
    FoundCluster: founding,
    RecallTasks: recalls,
    EvictOutcomes: st.just(EvictOutcomes()),
    EvictRecorded: _early_evictions,
    FreeSlots: _freed_slots,
    MarkSecrets: _secret_marks,
    Emit: emits,
    SetTimeBack: st.builds(SetTimeBack, st.sampled_from([START_AT_MS - 700, START_AT_MS + 700])),
    StepTime: st.builds(
        StepTime, st.integers(START_AT_MS, START_AT_MS + 20_000), st.sampled_from([0, 60_000])
    ),
    Cancel: cancels,
    Confirm: confirms,
    Edit: edits,
    Sweep: sweeps,
    ChosenLease: _chosen_leases,
    ChosenSweep: _chosen_sweeps,
    SetQueue: queue_settings,
    DeleteQueue: queue_deletions,
    SetLimit: key_limits,
    SetQuota: quotas,
    SetSchedule: _set_schedules,
    DeleteSchedule: _delete_schedules,
    FireSchedule: fires,
}
"""A strategy for every type of command."""


marks = st.tuples(st.integers(1, 5).map(task_id), st.sampled_from([0, 0, 1, 1_000, 6_000]))
"""The ids and ages of idempotency keys. The ids have the same length as task ids."""

# ---------------------------------------------------------------- what there is


class Scene:
    """Replaces the placeholders in commands with existing tasks, tokens and schedules."""

    def __init__(
        self,
        known: Sequence[bytes],
        tokens: Sequence[int],
        newest_token: int,
        schedules: Mapping[str, tuple[int, int]],
        groups: Sequence[int] = (),
    ) -> None:
        """The ids of new tasks name each of `groups` in turn."""
        self._groups = groups
        self._known = list(known)
        self._tokens = tokens
        self._newest_token = newest_token
        self._schedules = schedules

    def command(self, drawn: Command) -> Command:
        if not self._tokens and isinstance(drawn, Ack | Fail | Requeue | Extend):
            place = drawn.items[0].token
            if place < _PLACES:  # Nothing is leased yet, so lease something instead.
                return Lease(["a", "b", "c"], 1 + place % 4, 1_000, "w4", f"instead-{place}")
        if not self._tokens and isinstance(
            drawn, RecordStep | RecordFailures | StartWaits | EndRuns | Emit
        ):
            return ReplayLease([*QUEUES], 2, 2_500, "w4", f"after-{self._newest_token}", 0, True)
        if not self._tokens and isinstance(drawn, Checkpoint | Suspend):
            return WorkerLease([*QUEUES], 2, 2_500, "w4", f"after-{self._newest_token}", 0, True)
        match drawn:
            case Checkpoint():
                children = self._parts(drawn.follow_ups)
                return replace(drawn, token=self._token(drawn.token), follow_ups=children)
            case RecordFailures() | WidenWait() | MarkSecrets():
                return replace(drawn, token=self._token(drawn.token))
            case EndWait():
                return self._suspension(drawn)
            case Suspend() | StartWaits():
                return replace(drawn, items=[self._suspension(item) for item in drawn.items])
            case Enqueue():
                return Enqueue(drawn.queue, self._tasks(drawn.tasks))
            case EnqueueParts():
                return replace(drawn, parts=self._parts(drawn.parts))
            case FreeSlots():
                return FreeSlots([*map(self._token, drawn.tokens)])
            case Emit():
                return Emit([replace(x, token=self._token(x.token)) for x in drawn.items])
            case EndRuns():
                return EndRuns([self._run_end(item) for item in drawn.items])
            case Ack():
                return type(drawn)([self._ack(item) for item in drawn.items])
            case Fail():
                return Fail([replace(item, token=self._token(item.token)) for item in drawn.items])
            case Requeue():
                items = [replace(item, token=self._token(item.token)) for item in drawn.items]
                return Requeue(items)
            case Extend():
                held = [replace(item, token=self._token(item.token)) for item in drawn.items]
                return Extend(held)
            case Publish() if drawn.task.options and drawn.task.options.depends_on:
                return replace(drawn, task=self._task(drawn.task))
            case Cancel():
                return Cancel([self._id(each) for each in drawn.ids])
            case RecallTasks():
                return replace(drawn, stored=[self._id(each) for each in drawn.stored])
            case Confirm():
                return Confirm([self._id(each) for each in drawn.ids])
            case Edit() | Erase() | RetryTask() | Signal() | RequestCancel():
                return replace(drawn, id=self._id(drawn.id))
            case FireSchedule():
                return self._fire(drawn)
            case _:
                return drawn

    def _numbered(self, number: int) -> bytes:
        if not self._groups:
            return task_id(number)
        return in_group(task_id(number), self._groups[number % len(self._groups)])

    def _id(self, place: bytes) -> bytes:
        """Return the id of an existing task, or an arbitrary id for the last placeholder."""
        number = int.from_bytes(place)
        if not self._known or number == _PLACES - 1:
            return self._numbered(number + 1)
        return self._known[-1 - number % len(self._known)]

    def _token(self, place: int) -> int:
        """Return a held token, or an ended or unknown one for the last placeholders."""
        if place == _PLACES or not self._tokens:
            return max(1, self._newest_token + (place - 4) // 2)
        return self._tokens[place % len(self._tokens)]

    def _ack(self, item: AckItem) -> AckItem:
        return AckItem(self._token(item.token), item.result, self._parts(item.follow_ups))

    def _suspension(self, item: SuspendItem) -> SuspendItem:
        if isinstance(item, AnyWaitItem):
            waits = [replace(x, tasks=[*map(self._id, x.tasks)]) for x in item.waits]
            item = replace(item, waits=waits)
        return replace(item, token=self._token(item.token), tasks=[*map(self._id, item.tasks)])

    def _run_end(self, item):
        if isinstance(item, SuspendItem):
            return self._suspension(item)
        if isinstance(item, AgainItem):
            item = replace(item, follow_ups=self._parts(item.follow_ups))
        return replace(item, token=self._token(item.token))

    def _parts(self, parts: Sequence[EnqueuePart]) -> list[EnqueuePart]:
        return [EnqueuePart(part.queue, self._tasks(part.tasks)) for part in parts]

    def _tasks(self, tasks: Sequence[NewTask]) -> list[NewTask]:
        return [self._task(new) for new in tasks]

    def _task(self, new: NewTask) -> NewTask:
        """Return a task that usually has a new id, and whose parents exist or precede it."""
        options = new.options
        if options is not None and options.depends_on:
            parents = dict.fromkeys(self._id(each) for each in options.depends_on)
            new = replace(new, options=replace(options, depends_on=list(parents)))
        number = int.from_bytes(new.id)
        free = [
            each for each in map(self._numbered, range(1, NUMBERS + 1)) if each not in self._known
        ]
        if free and number < _PLACES - 1:
            task_number = free[number % len(free)]
        else:
            task_number = self._id(task_id(max(0, number - 1)))
        self._known.append(task_number)
        return replace(new, id=task_number)

    def _fire(self, drawn: FireSchedule) -> FireSchedule:
        revision, tick_at_ms = self._schedules.get(drawn.name, (0, 0))
        return replace(
            drawn,
            revision=revision + drawn.revision,
            tick_at_ms=tick_at_ms + drawn.tick_at_ms,
            task=None if drawn.task is None else self._task(drawn.task),
        )
