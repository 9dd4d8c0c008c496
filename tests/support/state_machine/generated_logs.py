"""Generates long logs of all commands from a seed.

Each seed selects some limits to shrink, and a small pool of commands that it applies repeatedly to
the tasks of the moment. Rare combinations of features are therefore frequent in some of the logs.
"""

import random

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.comparison import TIGHT
from tests.support.state_machine.machines import START_AT_MS, task_id
from tests.support.state_machine.play import Play

from raftq.core.state import stored_responses
from raftq.core.tasks import outcomes, tombstones
from raftq.core.tasks.task import is_final
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AnyWaitItem,
    Cancel,
    ChosenLease,
    Edit,
    EndRuns,
    EndWait,
    Enqueue,
    FireSchedule,
    Lease,
    OpenWait,
    RecalledTask,
    RecallTasks,
    ReplayLease,
    RequestCancel,
    SetLimit,
    SetSchedule,
    SetTimeBack,
    Signal,
    StartWaits,
    StepTime,
    Suspend,
    SuspendItem,
    Sweep,
    WaitItem,
    WidenWait,
)
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import SweepAction
from raftq.protocol.groups import RetireGroup
from raftq.protocol.history import Erase, MarkSecrets
from raftq.protocol.options import KeyLimit, NewTask, Rate, TaskFilter, TaskOptions
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL, REPAIR_SIGNAL
from raftq.protocol.topics import Bind, Unbind
from raftq.protocol.values import ReleaseResults, SetResult
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

SHORT_RETENTION = {
    "RECALL_MS": 3_000,
    "RESULT_VALUE_MS_IN_MEMORY": 1_000,
    **{name: value for name, value in TIGHT.items() if "_MS" in name},
}
SMALL_LIMITS = {
    **{name: value for name, value in TIGHT.items() if name not in SHORT_RETENTION},
    "ANSWER_BYTES_KEPT_MAX": 900,
    "CHILDREN_PER_ENTRY_MAX": 1,
    "DUE_PER_ENTRY_MAX": 2,
    "DURABLE_BYTES_MAX": 4_000,
    "FEEDS_LIVE_BYTES_MAX": 700,
    "FEEDS_RETAINED_BYTES_MAX": 320,
    "FORGOTTEN_AT_ONCE": 2,
    "NEW_AT_ONCE": 2,
    "NEW_OBJECTS_AT_ONCE": 2,
    "PARKED_PER_COMMAND_MAX": 1,
    "RESULT_VALUE_BYTES_IN_MEMORY": 1,
    "SETTLED_AT_ONCE": 2,
    "SPREAD_QUEUES_MAX": 2,
    "TASK_NAMES_MAX": 1,
    "TIES_PER_ENTRY_MAX": 1,
    "USED_KEYS_MAX": 3,
    "VALUE_BYTES_KEPT_MAX": 4,
}
_ALL_DAY = OpenWait("day", until_ms=START_AT_MS + 86_400_000)
_ids = st.integers(0, 6).map(task_id)
_tokens = st.integers(1, 7)
_leases = st.just(ReplayLease([*some.QUEUES], 2, 2_500, "w", "r", 0, True))
_acks = _tokens.map(lambda token: Ack([AckItem(token, some.LONG)]))
_enqueues = _ids.map(lambda new_id: Enqueue("a", [NewTask(new_id, some.CALL)]))
_joins = st.builds(
    lambda token, name, ids: Suspend([SuspendItem(token, name, 2_000, tasks=ids)]),
    _tokens,
    st.sampled_from("stuv"),
    some.some_ids,
)
_children = st.builds(
    lambda new_id, parents, policy: Enqueue(
        "a",
        [NewTask(new_id, b"", options=TaskOptions(depends_on=parents, on_parent_failure=policy))],
    ),
    _ids,
    some.some_ids,
    some.policies,
)
_retries = st.just(Sweep(SweepAction.REDRIVE, TaskFilter()))
_debounced = _ids.map(
    lambda new_id: Enqueue("a", [NewTask(new_id, b"", options=TaskOptions(debounce_key="d"))])
)
_rate_limits = st.just(SetLimit("l1", KeyLimit(rate=Rate(1, 5_000, 1))))
_limited = _ids.map(
    lambda new_id: Enqueue("a", [NewTask(new_id, b"", options=TaskOptions(limit_key="l1"))])
)
_unique = _ids.map(
    lambda new_id: Enqueue(
        "a", [NewTask(new_id, b"", options=TaskOptions(unique_key="u", unique_ms=9_000))]
    )
)
_cancellations = st.builds(RequestCancel, _ids, st.sampled_from([50_000, 60_000]))
_signals = _ids.map(lambda known_id: Signal(known_id, "unread", b""))
_sleeps = st.builds(
    lambda token, name: StartWaits([WaitItem(token, name, 500, position=1)]),
    _tokens,
    st.sampled_from("stuv"),
)
_listeners = st.builds(
    lambda token, name: EndRuns(
        [AnyWaitItem(token, "day", waits=[_ALL_DAY, OpenWait(name, 900, signals=["yes"])])]
    ),
    _tokens,
    st.sampled_from("stuv"),
)
_deployments = [
    st.builds(Signal, _ids, st.sampled_from([RELEASE_SIGNAL, REPAIR_SIGNAL]), st.just(b"")),
    *[some.KINDS[WidenWait]] * 3,
    _tokens.map(lambda x: StartWaits([WaitItem(x, f"{NEEDS_PREFIX}code", 900, is_backoff=True)])),
]
_schedules = st.builds(SetSchedule, some.schedule_names, some.schedules, st.just(START_AT_MS))
_due_ticks = st.builds(
    lambda name, task: FireSchedule(name, 0, 0, START_AT_MS + 1_000, task),
    some.schedule_names,
    some.plain_tasks,
)
_HOME_GROUP, _EXTRA_GROUP = ([some.in_groups] for _ in range(2))
_MIXES = [
    _HOME_GROUP,
    _EXTRA_GROUP,
    [_debounced, _debounced, _leases, some.deaths, _retries, some.DURABLE["debounce"]],
    [
        *[_enqueues, _leases, _signals, _cancellations, _sleeps, _listeners, some.KINDS[EndRuns]],
        *[_enqueues, _leases, *_deployments],
    ],
    [_enqueues, _leases, _acks, _acks, _leases, _joins, _joins, some.DURABLE["steps"]],
    [_enqueues, _leases, _acks, *[_children] * 3, some.deaths, _retries, some.cancels],
    [
        _enqueues,
        _leases,
        _acks,
        some.emits,
        some.emits,
        some.plain_reports,
        some.KINDS[MarkSecrets],
    ],
    [
        *[_schedules, _due_ticks] * 2,
        some.fires,
        some.settings,
        _leases,
        _acks,
        *some.OF_TOPICS.values(),
        *some.OF_FOLLOW_UPS.values(),
        *[some.KINDS[SetResult], st.just(ReleaseResults(0, 999))] * 2,
    ],
    [_rate_limits, _limited, _limited, _unique, _leases, some.KINDS[ChosenLease], _acks],
    [
        *[_enqueues, _leases, _leases, _listeners, some.any_waits, some.any_waits] * 2,
        *[_sleeps, _acks, _cancellations, some.deaths, _retries, *some.OF_OPEN_WAITS.values()],
        *[some.KINDS[kind] for kind in (Edit, StepTime, SetTimeBack)],
    ],
    [some.plain_commands],
    *[[commands] for commands in some.DURABLE.values()],
    *[[some.commands_about(some.tasks_with(options))] for options in some.THEMES.values()],
]
"""The frequent commands of a log. Add a mix for state that the others reach too rarely."""
_STEPS_MS = [0, 0, 0, 0, 1, 50, 50, 400, 400, 1_000]


def _draw(rng, strategies):
    """Return one value of each strategy. Unlike examples of Hypothesis, they are not simplified."""
    drawn = []

    @settings(database=None, derandomize=False, deadline=None)
    @given(st.data())
    def draw_some(data):
        for strategy in strategies[len(drawn) :][:20]:
            drawn.append(data.draw(strategy))

    while len(drawn) < len(strategies):
        draw_some.hypothesis.fuzz_one_input(rng.randbytes(8_000))
    return drawn


def _prepared(command, machine):
    """Precede an `Unbind` or a `WidenWait` with what it needs, which rarely happens by chance."""
    if isinstance(command, Unbind):
        return [
            Bind(command.queue, command.pattern, options=TaskOptions(name=command.name)),
            command,
        ]
    task = isinstance(command, WidenWait) and machine._table.by_token.get(command.token)
    if not task:
        return [command]
    signals = [Signal(task.id, name, b"") for name in ("unread", "no", "last")]
    wait = OpenWait(command.name, signals=["last"])
    return [*signals, EndWait(command.token, wait.name, waits=[wait]), command]


class GeneratedLog:
    """The entries that a leader writes. `patch` shrinks the limits, and `version` may be raised."""

    def __init__(self, seed, patch, version=ENTRY_VERSION):
        self.version = version
        self._rng = rng = random.Random(seed)
        small = {name: value for name, value in SMALL_LIMITS.items() if rng.random() < 0.5}
        for name, value in (SHORT_RETENTION | small).items():
            patch.setattr(limits, name, value)
        patch.setattr(outcomes, "GENERATION", 4)
        patch.setattr(tombstones, "PER_CHUNK", 2)
        patch.setattr(stored_responses, "_GENERATION_MS", 1_000)
        mix, kinds = _MIXES[seed % len(_MIXES)], list(some.KINDS.values())
        if any(each is _joins for each in mix):  # Otherwise few logs pin a result.
            patch.setattr(limits, "CHILD_RESULT_BYTES_MAX", SMALL_LIMITS["CHILD_RESULT_BYTES_MAX"])
        finishing = [some.KINDS[Ack], some.KINDS[Ack], some.recalls, some.KINDS[Erase]]
        self._rare = _draw(rng, kinds)
        self._usual = _draw(rng, rng.choices(mix, k=80) + finishing * 4 + rng.sample(kinds, 6) * 3)
        self._first = _draw(rng, [some.key_limits, some.queue_settings])
        if mix is _HOME_GROUP or mix is _EXTRA_GROUP:
            self._first = some.ROLES[mix is _EXTRA_GROUP]
        self._history = {}

    def next_entry(self, machine):
        rng, scene = self._rng, Play(machine).scene()
        for task in machine._table.tasks:
            if is_final(task) and task.sequence not in self._history:
                self._history[task.sequence] = RecalledTask.of(machine.task(task.id))
        pools = rng.choices([self._usual, self._rare], [6, 1], k=rng.randint(1, 5))
        drawn, self._first = self._first or [*map(rng.choice, pools)], None
        if self.version < Since.TENANT_LIMITS:
            drawn = [command for command in drawn if type(command) not in some.OF_TASK_LIMITS]
        commands = [self._adapted(scene.command(command), machine) for command in drawn]
        commands = [x for command in commands for x in _prepared(command, machine)]
        keys = [
            EntryIdempotencyKey(
                place, task_id(rng.randrange(20)), rng.choice(_STEPS_MS), rng.random() < 0.5
            )
            for place in range(len(commands))
            if rng.random() < 0.1
        ]
        wall_ms = limits.RESULT_RETENTION_MS if rng.random() < 0.01 else rng.choice(_STEPS_MS)
        return self._entry(machine, rng.choice(_STEPS_MS), wall_ms, commands, keys)

    def _adapted(self, command, machine):
        rng = self._rng
        if isinstance(command, Lease) and rng.random() < 0.9:
            return replace(command, request_id=str(rng.getrandbits(32)))
        if isinstance(command, RecallTasks) and self._history and rng.random() < 0.9:
            return replace(command, evicted=rng.choices([*self._history.values()][-10:], k=2))
        if isinstance(command, Emit) and rng.random() < 0.7:
            batch = command.items[0]
            if task := machine._table.by_token.get(batch.token):
                return Emit([replace(batch, after=machine.feeds.position_of(task.sequence))])
        if isinstance(command, SetTimeBack | StepTime):
            return replace(command, to_ms=machine.wall_now_ms + command.to_ms - START_AT_MS)
        return command

    def last_entries(self, machine):
        """Yield entries until every timer has fired and every retention has ended."""
        if machine.groups.number:  # Only an empty group can be retired.
            yield self._entry(machine, 2_500, 0, [Cancel([x.id]) for x in machine._table.tasks])
            yield self._entry(machine, 2_500, 0, [RetireGroup()])
        for _ in range(2_000):
            table, due_at_ms = machine._table, machine.next_wall_due_at_ms()
            is_retained = table.tasks.tombstones or table.stored_responses
            if is_retained or table.lease_timers.live or table.lease_requests.requests_kept:
                yield self._entry(machine, 250, 250)
            elif due_at_ms is not None and due_at_ms < START_AT_MS + limits.RESULT_TTL_MS_MAX:
                yield self._entry(machine, 250, max(0, due_at_ms - machine.wall_now_ms))
            else:
                return
        raise AssertionError("an idle state machine never comes to rest")

    def _entry(self, machine, lease_ms, wall_ms, commands=(), keys=()):
        wall_at_ms = (machine.wall_now_ms or START_AT_MS) + wall_ms
        return encode_entry(self.version, lease_ms, wall_at_ms, commands, keys)
