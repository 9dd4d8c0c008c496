"""The state of the reference model: plain lists that are searched linearly."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import msgpack
from tests.support.state_machine.model.buckets import SlowBucket

from raftq.protocol.feeds import FeedEntry
from raftq.protocol.fields import TaskState
from raftq.protocol.options import KeyLimit, NewTask, QueueSettings, Quota, Schedule, TaskOptions
from raftq.protocol.replies import Attempt, CommandReply, SettledTask
from raftq.protocol.steps import ChildOutcome, FailedStep, RecordedStep, UnreadSignal, Wait
from raftq.protocol.task_limits import NO_LIMIT

SCHEDULED, BLOCKED, READY = TaskState.SCHEDULED, TaskState.BLOCKED, TaskState.READY
LEASED, DONE, DEAD = TaskState.LEASED, TaskState.DONE, TaskState.DEAD
CANCELLED, EXPIRED = TaskState.CANCELLED, TaskState.EXPIRED
WAITING: Final = (SCHEDULED, BLOCKED, READY)
FINISHED_STATES: Final = (DONE, DEAD, CANCELLED, EXPIRED)
FOR_GOOD: Final = (DONE, CANCELLED, EXPIRED)


@dataclass
class SlowLease:
    """What a worker holds. A cancelled task has one until its worker is known to have stopped."""

    worker: str
    deadline_ms: int
    granted_at_ms: int
    has_slot: bool = True


@dataclass
class SlowCancellation:
    grace_ms: int
    by_ms: int
    signals_before: int
    is_delivered: bool = False


@dataclass
class SlowTask:
    """A task with everything that ever happened to it."""

    number: int
    new: NewTask
    queue: str
    enqueued_at_ms: int
    not_before_at_ms: int
    priority: int
    expires_at_ms: int
    state: TaskState | None = None
    blocked_by: str | None = None
    place: tuple[int, int] = (0, 0)
    """Its sort key within its fair key: (0, seniority) if it was returned, and otherwise (1, when
    it became ready)."""
    token: int = 0
    ended_by: str | None = None
    """How its newest lease ended: ack, fail, requeue, cancel, confirm or time."""
    lease: SlowLease | None = None
    worker: str | None = None
    failures: int = 0
    crashes: int = 0
    history: list[Attempt] = field(default_factory=list[Attempt])
    result: bytes | None = None
    progress: bytes | None = None
    finished_at_ms: int = 0
    finished_number: int = 0
    is_unconfirmed: bool = False
    extra_confirm_ms: int = 0
    """How far equal calls have extended its confirmation deadline."""
    first_queue: str = ""
    """Where it was enqueued."""
    home_queue: str | None = None
    """Where it goes when it is confirmed, while it is in its check queue."""
    home_not_before_at_ms: int = 0
    predecessors: tuple[bytes, ...] = ()
    """The started holders of its unique key, for which it waits like for a parent."""
    waits_for: list[bytes] = field(default_factory=list[bytes])
    """The parents that it still waits for."""
    has_held_parents: bool = True
    """False if a parent cancelled it at its creation, so that it renews no parent's retention."""
    keep_ms: int = 0
    """How long its outcome is kept."""
    retained_since_ms: int = field(default=0, repr=False)
    """Lease time at which it became an outcome. The fingerprint omits it, like other clocks."""
    first_payload: bytes | None = None
    """The payload that named it, if it was retried with another one."""
    is_resumable: bool = False
    """Whether it is cancelled only until a dead ancestor is retried."""
    steps: list[RecordedStep] = field(default_factory=list)
    wait: Wait | None = None
    signals: list[UnreadSignal] = field(default_factory=list)
    watched: dict[bytes, ChildOutcome | None] = field(default_factory=dict)
    """The tasks that it started or waited for, with the outcomes of the finished ones."""
    arrivals: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """The time and the log index of each of those outcomes."""
    read_by: dict[bytes, str] = field(default_factory=dict)
    """The recorded wait that first read each outcome."""
    pinned: dict[bytes, int] = field(default_factory=dict)
    """The sizes of the tasks that it keeps from being evicted."""
    is_resuming: bool = False
    restarts: int = 0
    wait_fields: tuple[int, bytes] = (0, b"")
    """The position and the note of the step that ends its wait."""
    failed_steps: list[FailedStep] = field(default_factory=list)
    has_new_waits: bool = False
    """Whether it has used a wait that older workers do not know."""
    escaped_wait: str | None = None
    divergence: str = ""
    rounds: int = 0
    round_payload: bytes = b""
    secret_places: tuple[int | str, ...] = ()
    closing_wait: str = ""
    cancellation: SlowCancellation | None = None
    feed: list[FeedEntry] = field(default_factory=list)
    feed_tokens: list[int] = field(default_factory=list)
    """The token that appended each entry."""
    feed_notes: dict[str, int] = field(default_factory=dict)
    debounce_key: str | None = None
    start_by_ms: int = 0
    """The earliest deadline of the debounced calls that it stands for, or 0."""
    replaced_by: bytes | None = None
    outdated_by: bytes | None = None
    """The first newer call of its debounce key that started while it was dead."""
    inherited_number: int = 0
    """The seniority of the debounced call whose position it took, or 0."""
    is_recalled: bool = False
    """Whether it came back from the history, so that its queue counts it as evicted."""
    takes_any_payload: bool = False
    became_ready_at_ms: int = 0
    """When it became ready, or 0 if its start time made it ready."""

    @property
    def seniority(self) -> int:
        """Return its sort key among returned and parked tasks."""
        return self.inherited_number or self.number

    @property
    def parents(self) -> list[bytes]:
        return [*self.options.depends_on, *self.predecessors]

    @property
    def is_final(self) -> bool:
        """Return whether its state can never change again."""
        return self.state in FOR_GOOD and not self.is_resumable

    @property
    def is_mid_run(self) -> bool:
        """Return whether running it from the top would lose a step or a wait."""
        return bool(self.steps or self.wait or self.is_resuming or self.needs_replay_lease)

    @property
    def is_closed(self) -> bool:
        ends = [(each.kind, each.signal) for each in self.steps if each.name == self.closing_wait]
        return ends == [("timeout", "")] and self.state is not DEAD

    @property
    def leased_payload(self) -> bytes:
        return self.round_payload or self.new.payload

    @property
    def needs_replay_lease(self) -> bool:
        return self.has_new_waits or any(each.is_replayed for each in self.failed_steps)

    @property
    def options(self) -> TaskOptions:
        return self.new.options or TaskOptions()

    @property
    def function(self) -> str | None:
        """Return the function that it calls, if it is an App's call."""
        try:
            return msgpack.unpackb(self.first_payload or self.new.payload)[1]
        except ValueError, TypeError:
            return None

    @property
    def name(self) -> str | None:
        return self.options.name or self.function

    @property
    def fair_key(self) -> str:
        """Return its fair key; a task without one has the empty one."""
        return self.options.fair_key or ""

    @property
    def ready_at_ms(self) -> int:
        """Return when it became ready, for ageing."""
        return self.became_ready_at_ms or max(self.enqueued_at_ms, self.not_before_at_ms)

    @property
    def is_gone(self) -> bool:
        """Return whether it is in a terminal state and no worker is running it."""
        return self.is_final and self.lease is None

    @property
    def is_live(self) -> bool:
        """Return whether it counts against quotas, which it does until it reaches a terminal
        state."""
        return not self.is_final


@dataclass
class SlowRequest:
    """A lease call that granted something."""

    worker: str
    request_id: str
    tokens: list[int]
    at_ms: int


@dataclass
class SlowQueue:
    """The state of a queue apart from its tasks."""

    name: str
    settings: QueueSettings = field(default_factory=QueueSettings)
    expires_unused_ms: int | None = None
    history_ms: int | None = None
    recorded_since_ms: int = 0
    is_deleted: bool = False
    enqueued: int = 0
    """Tasks ever enqueued into it, with those moved here and without those moved away."""
    forgotten: list[TaskState] = field(default_factory=list[TaskState])
    """The final states of evicted tasks."""
    starts: SlowBucket = field(default_factory=SlowBucket)
    intake: SlowBucket = field(default_factory=SlowBucket)

    @property
    def is_recorded(self) -> bool:
        return self.expires_unused_ms is None if self.history_ms is None else self.history_ms > 0


@dataclass
class SlowLine:
    """The virtual times of the ready tasks of one queue and priority."""

    queue: str
    priority: int
    is_fair: bool = False
    """Whether any task with a fair key came since it was empty."""
    now: int = 0
    """The virtual time of the key taken last, when it was taken."""
    times: dict[str, int] = field(default_factory=dict[str, int])
    turns_left: int | None = None
    """After how many turns at `now` new keys join a step later, or None before the first turn."""


@dataclass(eq=False)
class SlowGate:
    """The limits of a limit key, or the overrides of a task name. A tenant is a fair key."""

    id: tuple[str, str]
    """A queue and a task name, or "" and a limit key."""
    limit: KeyLimit = NO_LIMIT
    per_tenant: KeyLimit = NO_LIMIT
    overrides: dict[str, KeyLimit] = field(default_factory=dict)
    starts: SlowBucket = field(default_factory=SlowBucket)
    tenant_starts: dict[str, SlowBucket] = field(default_factory=dict)
    review_at_ms: int | None = None
    tenant_reviews_at_ms: dict[str, int | None] = field(default_factory=dict)
    reserved: dict[str | None, int] = field(default_factory=dict)
    """Until when the limit of a tenant is reserved, or with None the total."""
    reserved_for: int = 0
    started_at_ms: int | None = None

    @property
    def limits_tenants(self) -> bool:
        return any(limit != NO_LIMIT for limit in (self.per_tenant, *self.overrides.values()))

    @property
    def is_limited(self) -> bool:
        return self.limit != NO_LIMIT or self.limits_tenants

    def limit_of(self, tenant: str) -> KeyLimit:
        return self.overrides.get(tenant, self.per_tenant)


@dataclass
class SlowDeclaration:
    """The limit key of the calls that have none, from the number `first` to `last`."""

    key: str
    is_default_queue: bool
    first: int
    last: int | None = None

    def covers(self, number: int) -> bool:
        return self.first <= number and (self.last is None or number <= self.last)


@dataclass(eq=False)
class SlowLane:
    """The parked tasks that have the same queue, priority and gates."""

    line: tuple[str, int]
    gates: list[SlowGate]
    tasks: list[SlowTask] = field(default_factory=list)
    delegate: SlowTask | None = None
    """The one of `tasks` that is ready."""
    now: int = 0
    times: dict[str, int] = field(default_factory=dict)
    """The virtual time of each tenant that has tasks."""
    open: set[str] = field(default_factory=set)
    """The tenants whose limits admitted a task when they were last reviewed."""

    def tasks_of(self, tenant: str) -> list[SlowTask]:
        return [task for task in self.tasks if task.fair_key == tenant]

    def parked(self) -> list[SlowTask]:
        return [task for task in self.tasks if task is not self.delegate]

    def oldest_of(self, tenant: str) -> SlowTask:
        return min(self.tasks_of(tenant), key=lambda task: task.seniority)


@dataclass(eq=False)
class SlowOvertaken:
    """A task of a lane that was overtaken, and the gate at which it reserves next."""

    number: int
    lane: SlowLane
    first_ms: int
    gate: SlowGate
    since_ms: int
    may_reserve: bool

    @property
    def seniority(self) -> tuple[int, int]:
        return self.first_ms, self.number


@dataclass
class SlowUnique:
    """The holder of a unique key, with its expiry if it holds the key for a fixed time."""

    key: str
    number: int
    """The task's number, because its id can be reused after eviction."""
    task_id: bytes
    until_ms: int
    ended_as: TaskState | None = None
    """How the task ended, if it has the key for a time."""


@dataclass
class SlowSchedule:
    """A schedule and its progress."""

    name: str
    schedule: Schedule
    revision: int
    next_at_ms: int
    last_tick_at_ms: int = 0
    last_task: bytes | None = None
    runs: int = 0
    skipped: int = 0


@dataclass
class SlowAnswer:
    """The stored response for an idempotency key or a settled lease."""

    key: bytes | tuple[int, str]
    at_ms: int
    """In lease time."""
    reply: CommandReply | SettledTask


@dataclass
class World:
    lease_now_ms: int = 0
    wall_now_ms: int = 0
    index: int = 0
    cluster_id: str | None = None
    tasks: list[SlowTask] = field(default_factory=list[SlowTask])
    """All stored tasks, oldest first."""
    tombstones: list[SlowTask] = field(default_factory=list[SlowTask])
    """The evicted tasks that have a tombstone, in eviction order."""
    held: dict[bytes, int] = field(default_factory=dict)
    """The wall time until which a recall keeps each task."""
    last_number: int = 0
    forgotten_ids: list[bytes] = field(default_factory=list[bytes])
    """The ids of the tombstones that were dropped."""
    requests: list[SlowRequest] = field(default_factory=list[SlowRequest])
    queues: list[SlowQueue] = field(default_factory=list[SlowQueue])
    lines: list[SlowLine] = field(default_factory=list[SlowLine])
    order_lines: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """The numbers of the tasks queued for each order key, starting with the holder."""
    gates: dict[tuple[str, str], SlowGate] = field(default_factory=dict)
    declarations: dict[tuple[str, str], SlowDeclaration] = field(default_factory=dict)
    """By queue and task name."""
    overridden: set[tuple[str, str]] = field(default_factory=set)
    lanes: list[SlowLane] = field(default_factory=list)
    """The one that had a turn longest ago comes first."""
    overtaken: list[SlowOvertaken] = field(default_factory=list)
    uniques: list[SlowUnique] = field(default_factory=list[SlowUnique])
    quota: Quota = field(default_factory=Quota)
    intake: SlowBucket = field(default_factory=SlowBucket)
    schedules: list[SlowSchedule] = field(default_factory=list[SlowSchedule])
    over: list[SlowTask] = field(default_factory=list[SlowTask])
    """The finished tasks whose children have not been notified."""
    outcomes: list[SlowTask] = field(default_factory=list[SlowTask])
    """The tasks in a terminal state that no worker is running, oldest first."""
    answers: list[SlowAnswer] = field(default_factory=list[SlowAnswer])
    """The responses for retries, oldest first."""
    answers_lost_until_ms: int = -(2**60)
    """Responses from this time or earlier may have been evicted."""
    lost_token: int = 0
    """The highest token whose settlement response was evicted early."""
    bindings: dict = field(default_factory=dict)
    values: dict = field(default_factory=dict)
    released_values: dict = field(default_factory=dict)
    results_visible_until_ms: dict = field(default_factory=dict)
    result_indexes: dict = field(default_factory=dict)
    """The log index of each write of a result, by the step of that write."""
    tokens: int = 0
    steps: int = 0
    ready: list[str] = field(default_factory=list[str])
    """Queues that gained ready tasks by the present entry."""
    finished: list[bytes] = field(default_factory=list[bytes])
    events: list[tuple[TaskState, str, bytes]] = field(
        default_factory=list[tuple[TaskState, str, bytes]]
    )

    def find(self, task_id: bytes) -> SlowTask | None:
        return next((each for each in self.tasks if each.new.id == task_id), None)

    def find_over(self, task_id: bytes) -> SlowTask | None:
        """Return the task with an id, including an evicted one that has a tombstone."""
        tombstones = (each for each in self.tombstones if each.new.id == task_id)
        return self.find(task_id) or next(tombstones, None)

    def numbered(self, number: int) -> SlowTask:
        return next(each for each in self.tasks if each.number == number)

    def holder(self, unique: SlowUnique) -> SlowTask | None:
        """Return the holder of a unique key, unless it was evicted."""
        return next((each for each in self.tasks if each.number == unique.number), None)

    def where(self, condition: Callable[[SlowTask], bool]) -> list[SlowTask]:
        """Return the tasks that fulfil a condition, oldest first."""
        return [each for each in self.tasks if condition(each)]

    def queue(self, name: str) -> SlowQueue | None:
        return next((each for each in self.queues if each.name == name), None)

    def queue_made(self, name: str) -> SlowQueue:
        """Return a queue, created if it is new."""
        found = self.queue(name)
        if found is None:
            found = SlowQueue(name)
            self.queues.append(found)
        found.is_deleted = False
        return found

    def settings(self, name: str) -> QueueSettings:
        """Return the settings of a queue, those by default if there is none."""
        found = self.queue(name)
        return QueueSettings() if found is None else found.settings

    def line(self, queue: str, priority: int) -> SlowLine:
        """Return the line of a queue and priority."""
        for each in self.lines:
            if (each.queue, each.priority) == (queue, priority):
                return each
        self.lines.append(SlowLine(queue, priority))
        return self.lines[-1]

    def gate(self, queue: str, name: str) -> SlowGate:
        """Return a gate, which has no limits at first."""
        if (queue, name) not in self.gates:
            self.gates[queue, name] = SlowGate((queue, name))
        return self.gates[queue, name]

    def step(self) -> int:
        """Return a number greater than all before."""
        self.steps += 1
        return self.steps
