"""The messages that write and read the history of tasks.

Each node derives its history from the log and keeps it on disk, outside the replicated state. The
contacted node answers a read from its own history, and `Coverage` reports what that history lacks.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Any, Final, TypeAlias

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import (
    Count,
    ErrorText,
    Index,
    Payload,
    QueueName,
    ScheduleName,
    TaskId,
    TaskName,
    TimeOf,
    Timestamp,
    Token,
    UuidOf,
)
from raftq.protocol.fields import ErrorGroupKey as ErrorGroupKey
from raftq.protocol.fields import SearchText as SearchText
from raftq.protocol.fields import ShownState as ShownState
from raftq.protocol.options import TaskFilter
from raftq.protocol.steps import StepList, StepName, TaskCode
from raftq.protocol.task_ids import parse_task_id
from raftq.protocol.timeline import Relative, Timeline
from raftq.protocol.waiting import ShownStateOf, TaskWait, with_waiting


class Span(StrEnum):
    """A period that ends now."""

    HOUR = "hour"
    DAY = "day"
    WEEK = "week"


class StatisticsSort(StrEnum):
    """The column by which statistics are sorted. Names ascend, and all others descend."""

    NAME = "name"
    ATTEMPTS = "attempts"
    PER_MINUTE = "per_minute"
    FAILURES = "failures"
    RATIO = "ratio"
    WAIT_P50 = "wait_p50"
    WAIT_P95 = "wait_p95"
    WAIT_P99 = "wait_p99"
    RUN_P50 = "run_p50"
    RUN_P95 = "run_p95"
    RUN_P99 = "run_p99"
    CHANGE = "change"
    """The change of the run time since the previous period. It implies the comparison."""


SPAN_MS: Final = {Span.HOUR: limits.HOUR_MS, Span.DAY: limits.DAY_MS, Span.WEEK: 7 * limits.DAY_MS}

PageSize: TypeAlias = Annotated[int, Meta(ge=1, le=limits.TASKS_PER_SWEEP_MAX)]
Scope: TypeAlias = Annotated[list[Annotated[str, Meta(max_length=128)]], Meta(max_length=1_000)]
"""Queue patterns that narrow a read. The node replaces them with those of a limited token."""

# ---------------------------------------------------------------- commands


class AttemptReport(Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a worker adds to the record of one attempt, which its fencing token identifies."""

    task_id: TaskId
    token: Token
    queue: QueueName
    log: Annotated[str, Meta(max_length=limits.ATTEMPT_LOG_BYTES_MAX)] = ""
    run_ms: Count | None = None
    """Set only by a worker that acks a task whatever its outcome, as Celery does."""
    error: ErrorText = ""
    """With `run_ms`, the exception that makes the task show as failed."""
    name: TaskName | None = None
    """With `run_ms`, the name under which the run is counted."""


class ReportAttempts(Struct, array_like=True, frozen=True, tag=46, forbid_unknown_fields=True):
    """Add logs and outcomes to the history. The replicated state does not change."""

    items: Annotated[list[AttemptReport], Meta(min_length=1, max_length=limits.REPORTS_MAX)]


ALL_PLACES: Final = "*"
"""A place that stands for every argument of a call."""
_PLACES_MAX: Final = 16
_KEYWORD_CHARACTERS_MAX: Final = 64
_Position: TypeAlias = Annotated[int, Meta(ge=0, le=limits.PAYLOAD_BYTES_MAX)]
_Keyword: TypeAlias = Annotated[str, Meta(max_length=_KEYWORD_CHARACTERS_MAX)]
Places: TypeAlias = Annotated[
    tuple[_Position | _Keyword, ...], Meta(min_length=1, max_length=_PLACES_MAX)
]
"""Positions and keywords of the arguments of a call."""


def bounded_places(places: Iterable[int | str]) -> Places:
    """Return the distinct places, or only `ALL_PLACES` if they exceed the limits of `Places`."""
    distinct = tuple(dict.fromkeys(places))
    is_long = any(len(str(place)) > _KEYWORD_CHARACTERS_MAX for place in distinct)
    if is_long or len(distinct) > _PLACES_MAX or ALL_PLACES in distinct:
        return (ALL_PLACES,)
    return distinct


class MarkSecrets(Struct, array_like=True, frozen=True, tag=42, forbid_unknown_fields=True):
    """Mask arguments of a leased task wherever it is shown, as if its producer had marked them."""

    token: Token
    places: Places


class Erase(Struct, array_like=True, frozen=True, tag=47, forbid_unknown_fields=True):
    """Delete the outcome and the record of a finished task on every node."""

    id: TaskId


class RetryTask(Struct, array_like=True, frozen=True, tag=48, forbid_unknown_fields=True):
    """Retry one dead task, optionally with another payload that calls the same function."""

    id: TaskId
    payload: Payload | None = None
    from_step: StepName | None = None
    """Forget this step and all later ones. By default the task resumes after its last step."""


# ---------------------------------------------------------------- reads


class SearchCall(Struct, array_like=True, frozen=True, tag=80, forbid_unknown_fields=True):
    """Search finished and unfinished tasks, most recently enqueued first.

    A page takes about a second at most, so it can be empty although `next_before` is set. To cancel
    a search, stop asking for pages.
    """

    name: TaskName | None = None
    queue: QueueName | None = None
    states: Annotated[list[ShownState], Meta(max_length=16)] = []
    text: SearchText = ""
    """Words, numbers and `name=value` terms that a task must all have, or one task's id."""
    since_ms: Timestamp = 0
    until_ms: Timestamp = 0
    """Both bounds apply to the finish time, or to the enqueue time of an unfinished task."""
    error_group: ErrorGroupKey | None = None
    before: Index = 0
    """0, or the `next_before` of the previous page."""
    count_max: PageSize = 50
    scope: Scope = []
    more: TaskFilter | None = None
    """Further criteria, which cannot be those that a search has fields for."""
    task_ids: Annotated[list[TaskId], Meta(max_length=limits.TASKS_PER_SWEEP_MAX)] = []
    """If there are any, only the tasks with these ids match."""

    def __post_init__(self) -> None:
        if self.more is not None and any(getattr(self.more, name) for name in SEARCH_FIELDS):
            raise ValueError(f"`more` cannot have any of {', '.join(SEARCH_FIELDS)}")


SEARCH_FIELDS: Final = ("name", "queue", "states", "text", "since_ms", "until_ms", "error_group")
"""The criteria that both `SearchCall` and `TaskFilter` have."""


def search_fields(criteria: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the `SearchCall` for criteria that are named as in `TaskFilter`."""
    given = {name: value for name, value in criteria.items() if value is not None}
    own: dict[str, Any] = {name: given.pop(name) for name in SEARCH_FIELDS if name in given}
    return {**own, "more": TaskFilter(**given) if given else None}


def id_in(text: str) -> bytes | None:
    """Return the task id that the text of a search may be: a UUID or a string id."""
    if text.strip().startswith(('"', "'")):  # Quotes search for the tasks that mention an id.
        return None
    try:
        return parse_task_id(text.strip())
    except InvalidRequest:
        return None


class RecordCall(Struct, array_like=True, frozen=True, tag=81, forbid_unknown_fields=True):
    """Read everything that is known about one finished or unfinished task."""

    task_id: TaskId
    scope: Scope = []


class StatisticsCall(Struct, array_like=True, frozen=True, tag=82, forbid_unknown_fields=True):
    """Read throughput, failures and percentiles by task name."""

    span: Span = Span.HOUR
    name: TaskName | None = None
    queue: QueueName | None = None
    scope: Scope = []


class SortedStatisticsCall(
    Struct, array_like=True, frozen=True, tag=98, forbid_unknown_fields=True
):
    """Read statistics in another order, or together with those of the previous period."""

    span: Span = Span.HOUR
    name: TaskName | None = None
    queue: QueueName | None = None
    sort: StatisticsSort = StatisticsSort.FAILURES
    reverse: bool = False
    compare: bool = False
    scope: Scope = []

    @property
    def is_comparison(self) -> bool:
        return self.compare or self.sort is StatisticsSort.CHANGE


class HistogramsCall(Struct, array_like=True, frozen=True, tag=99, forbid_unknown_fields=True):
    """Read a page of the histograms behind the statistics, in order to add up several groups."""

    span: Span = Span.HOUR
    name: TaskName | None = None
    queue: QueueName | None = None
    compare: bool = False
    until_ms: Timestamp = 0
    """The end of the period, or 0 for now."""
    after: Annotated[str, Meta(max_length=1_024)] | None = None
    """The last name of the previous page."""
    scope: Scope = []


class ErrorsCall(Struct, array_like=True, frozen=True, tag=83, forbid_unknown_fields=True):
    """Read the errors of attempts, grouped by task name, exception class and application line."""

    span: Span = Span.DAY
    name: TaskName | None = None
    queue: QueueName | None = None
    scope: Scope = []


class WorkflowsCall(Struct, array_like=True, frozen=True, tag=84, forbid_unknown_fields=True):
    """List workflows, newest first. Their tasks depend on or have started each other."""

    before: Index = 0
    count_max: PageSize = 50
    scope: Scope = []


class WorkflowCall(Struct, array_like=True, frozen=True, tag=85, forbid_unknown_fields=True):
    """Read the workflow to which a task belongs."""

    task_id: TaskId
    scope: Scope = []


class ScheduleRunsCall(Struct, array_like=True, frozen=True, tag=86, forbid_unknown_fields=True):
    """Read the latest runs of a schedule."""

    name: ScheduleName
    scope: Scope = []


class FindingsCall(Struct, array_like=True, frozen=True, tag=87, forbid_unknown_fields=True):
    """Ask the leader for failing tasks, failing schedules and queues without a worker."""

    scope: Scope = []


class HistoryCall(Struct, array_like=True, frozen=True, tag=88, forbid_unknown_fields=True):
    """Read the responding node's history files, for a peer or for a backup.

    `request` and the reply's `content` are messages of `raftq.history.messages`.
    """

    request: bytes


HistoryRead: TypeAlias = (
    SearchCall
    | RecordCall
    | StatisticsCall
    | SortedStatisticsCall
    | HistogramsCall
    | ErrorsCall
    | WorkflowsCall
    | WorkflowCall
    | ScheduleRunsCall
)

# ---------------------------------------------------------------- replies


class Gap(Struct, array_like=True, frozen=True, gc=False):
    """A period of which a node has no records. `from_ms` is 0 if it has none before either."""

    from_ms: int
    until_ms: int


class Coverage(Struct, array_like=True, frozen=True):
    """What the history behind an answer lacks. The answer is complete if `notice` is empty."""

    node: str = ""
    notice: str = ""
    """A sentence for people that summarizes the other fields."""
    is_available: bool = True
    """False if the history is switched off, damaged or too slow, so only memory was read."""
    is_current: bool = True
    """False if the node could not confirm with a leader that it has the newest entries."""
    gaps: list[Gap] = []
    trimmed_until_ms: int | None = None
    """The size limit has removed some records up to this time."""


class TaskSummary(Struct, array_like=True, frozen=True, gc=False):
    """One task in a search. `call` has its name and arguments, with secrets masked."""

    id: TaskId
    sequence: int
    name: str | None
    queue: QueueName
    state: ShownState
    call: str
    attempts: int
    enqueued_at_ms: int
    started_at_ms: int | None = None
    """The start of the latest attempt."""
    finished_at_ms: int | None = None
    worker: str | None = None
    error: str = ""
    """The latest error, without its traceback."""
    own_id: str | None = None
    """The id under which Celery or Dramatiq knows the task."""
    wait: TaskWait | None = None
    """Set if the task is waiting. Its `state` is then `scheduled`."""

    uuid = UuidOf("id")
    shown_state = ShownStateOf()
    enqueued_at = TimeOf("enqueued_at_ms")
    started_at = TimeOf("started_at_ms")
    finished_at = TimeOf("finished_at_ms")


class SearchPage(Struct, array_like=True, frozen=True, tag=80):
    """A page of a search. `next_before` is null on the last page."""

    tasks: list[TaskSummary]
    next_before: int | None
    coverage: Coverage


class AttemptRecord(Struct, array_like=True, frozen=True, gc=False):
    """One attempt. `number` starts at 1 again after a dead task is retried."""

    number: int
    worker: str
    began_at_ms: int
    ended_at_ms: int | None
    end: str
    """`done`, `failed`, `crashed`, `lease ran out`, `cancelled` or `running`."""
    error: str = ""
    log: str = ""
    """The end of what the attempt logged, with secrets masked."""


class TaskReport(Struct, array_like=True, frozen=True, tag=81):
    """A task with its attempts, oldest first. `workflow` is the first task of its workflow."""

    task: TaskSummary
    result: bytes | None
    is_call: bool
    """Whether it is an App's call whose result is MessagePack."""
    attempts: list[AttemptRecord]
    workflow: TaskId | None
    schedule: str | None
    coverage: Coverage
    steps: StepList | None = None
    """Null without steps and signals. A finished task keeps the values of up to 1 KiB."""
    is_resumable: bool = False
    replaced_by: TaskId | None = None
    timeline: Timeline | None = None
    """Null if the node is too old to build one."""
    started_by: Relative | None = None
    """The task whose step or follow-up enqueued this one."""
    children: list[Relative] = []
    """The tasks that it has enqueued in that way, or the 1,000 of them that matter most."""
    child_counts: dict[str, int] = {}
    code: TaskCode | None = None
    """The versions and patches of a durable task's current round, if its records have any."""
    lost_data: list[str] | None = None
    """Up to 10 notices about values that the task has stored incompletely, if there are any."""


class Percentiles(Struct, array_like=True, frozen=True, gc=False):
    """Durations in milliseconds, accurate to 5%."""

    p50: int
    p95: int
    p99: int


class PreviousStatistics(Struct, array_like=True, frozen=True):
    """The attempts of one task name that ended in the previous period."""

    runs: int
    failures: int
    wait: Percentiles | None
    run: Percentiles | None


class NameStatistics(Struct, array_like=True, frozen=True):
    """The attempts of one task name that ended in a period. `name` is null for unnamed tasks.

    `previous` is null unless a comparison was requested and the history covers it. The changes are
    factors, so 2 means twice as much as before. `rate_change` compares the attempts per minute, and
    `run_change` is the larger of the changes of the run time's p50 and p95.
    """

    name: str | None
    runs: int
    failures: int
    wait: Percentiles | None
    run: Percentiles | None
    previous: PreviousStatistics | None = None
    rate_change: float | None = None
    run_change: float | None = None


class StatisticsPoint(Struct, array_like=True, frozen=True):
    """The attempts of all selected names that ended in the step that starts at `at_ms`."""

    at_ms: int
    runs: int
    failures: int
    wait: Percentiles | None
    run: Percentiles | None


class PreviousPeriod(Struct, array_like=True, frozen=True):
    """The period of a comparison. If the history does not cover it, `notice` explains why."""

    from_ms: int
    until_ms: int
    is_covered: bool
    notice: str = ""


class Statistics(Struct, array_like=True, frozen=True, tag=82):
    """Statistics by name and over time. Steps without runs are omitted.

    `names` has the first 1,000 in the requested order, by default those with the most failures,
    and `has_more` is true if there are others. `previous` is null without a comparison.
    """

    from_ms: int
    until_ms: int
    step_ms: int
    names: list[NameStatistics]
    points: list[StatisticsPoint]
    coverage: Coverage
    has_more: bool = False
    previous: PreviousPeriod | None = None


class AttemptCounts(Struct, array_like=True, frozen=True):
    """Attempts with their wait and run times, which are pairs of a bucket and its count."""

    runs: int
    failures: int
    waits: list[tuple[int, int]]
    times: list[tuple[int, int]]


class Histograms(Struct, array_like=True, frozen=True, tag=99):
    """A page of histograms, in order of the names. Unnamed tasks have the empty name."""

    from_ms: int
    until_ms: int
    step_ms: int
    names: list[tuple[str, AttemptCounts, AttemptCounts]]
    """Each name with its attempts in the period and in the previous one."""
    points: list[tuple[int, AttemptCounts]]
    """The attempts of this page's names in each step of the period."""
    has_more: bool
    began_at_ms: int | None
    """A time by which this group had certainly counted an attempt, or null if it has none."""
    lost_until_ms: int
    """The history may lack attempts up to this time."""
    coverage: Coverage


class ErrorGroup(Struct, array_like=True, frozen=True):
    """The failed attempts of one task name with one exception class and application line."""

    name: str | None
    queue: QueueName
    group: str
    """A readable key, which a search accepts as `error_group`."""
    count: int
    first_at_ms: int
    last_at_ms: int
    last_task: TaskId
    last_error: str


class ErrorList(Struct, array_like=True, frozen=True, tag=83):
    """The most frequent groups of errors."""

    groups: list[ErrorGroup]
    has_more: bool
    coverage: Coverage


class WorkflowSummary(Struct, array_like=True, frozen=True):
    """A workflow, named after its first task. `counts` has the number of tasks in each state."""

    id: TaskId
    sequence: int
    name: str | None
    created_at_ms: int
    counts: dict[str, int]
    waiting: int = 0
    """How many of the scheduled tasks are waiting."""

    uuid = UuidOf("id")

    @property
    def shown_counts(self) -> dict[str, int]:
        """The counts that are not 0, with `waiting` separate from `scheduled`."""
        counts = with_waiting(self.counts, self.waiting)
        return {state: count for state, count in counts.items() if count}


class WorkflowList(Struct, array_like=True, frozen=True, tag=84):
    """A page of workflows. `next_before` is null on the last page."""

    workflows: list[WorkflowSummary]
    next_before: int | None
    coverage: Coverage


class WorkflowTask(Struct, array_like=True, frozen=True, gc=False):
    """A task of a workflow. `parents` are sequence numbers, and `state` is null if unknown."""

    id: TaskId
    sequence: int
    name: str | None
    queue: QueueName
    state: ShownState | None
    parents: list[int]
    wait: TaskWait | None = None
    started_by: int | None = None
    """The sequence number of the task that started it."""

    uuid = UuidOf("id")
    shown_state = ShownStateOf()


class Workflow(Struct, array_like=True, frozen=True, tag=85):
    """The tasks of a workflow, parents before children. It is empty for a task without links."""

    tasks: list[WorkflowTask]
    has_more: bool
    coverage: Coverage


class ScheduleRun(Struct, array_like=True, frozen=True, gc=False):
    """The task of one tick. `state` is null if it is unknown."""

    task_id: TaskId
    queue: QueueName
    tick_at_ms: int
    state: ShownState | None
    finished_at_ms: int | None
    error: str
    wait: TaskWait | None = None

    uuid = UuidOf("task_id")
    shown_state = ShownStateOf()


class ScheduleRuns(Struct, array_like=True, frozen=True, tag=86):
    """The latest runs of a schedule, newest first."""

    runs: list[ScheduleRun]
    coverage: Coverage


class TaskFinding(Struct, array_like=True, frozen=True):
    """A problem with tasks, or a note about them."""

    code: str
    """`hanging_task`, `failing_task`, `slow_task`, `failing_schedule`, `no_worker` or `needs_code`,
    or `long_task`, `skipping_schedule` or `growing_backlog` for a note."""
    subject: str
    """The name of the task, the schedule or the queue."""
    queue: QueueName
    text: str
    advice: str
    task_id: TaskId | None = None
    """The running task that has taken the longest, or the task that a schedule waits for."""


class TaskFindings(Struct, array_like=True, frozen=True, tag=87):
    """The current problems with tasks."""

    findings: list[TaskFinding]
    coverage: Coverage
    checks_slowdowns: bool = False
    """False if the leader runs a version that does not look for slow tasks."""
    notes: list[TaskFinding] = []
    """Long tasks, schedules that keep skipping and growing backlogs, which may be intended."""


class HistoryContent(Struct, array_like=True, frozen=True, tag=88):
    """The reply to `HistoryCall`."""

    content: bytes


HistoryReply: TypeAlias = (
    SearchPage
    | TaskReport
    | Statistics
    | Histograms
    | ErrorList
    | WorkflowList
    | Workflow
    | ScheduleRuns
    | TaskFindings
    | HistoryContent
)
