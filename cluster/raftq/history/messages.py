"""The messages between a node and its history process. Peers exchange some of them too."""

from collections.abc import Sequence
from struct import Struct as Layout
from typing import Any, Final, TypeAlias

import msgspec
from msgspec import Raw, Struct, structs

from raftq.presentation.summaries import CallSummary
from raftq.protocol import limits
from raftq.protocol.feeds import Emitted
from raftq.protocol.history import (
    AttemptRecord,
    AttemptReport,
    HistoryRead,
    RecordCall,
    TaskSummary,
    WorkflowList,
)
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import Attempt, TaskStatus
from raftq.protocol.timeline import Relative, TimelineEvent

FRAME_HEAD: Final = Layout("<I")
"""The length of the frame that follows."""
encode: Final = msgspec.msgpack.Encoder().encode
_encode_into: Final = msgspec.msgpack.Encoder().encode_into


def framed(message: object) -> bytearray:
    """Encode a message after its length, without copying it."""
    frame = bytearray(FRAME_HEAD.size)
    _encode_into(message, frame, FRAME_HEAD.size)
    FRAME_HEAD.pack_into(frame, 0, len(frame) - FRAME_HEAD.size)
    return frame


# ---------------------------------------------------------------- what an entry did


class OutcomeRow(Struct, array_like=True, gc=False):
    sequence: int
    id: bytes
    enqueued_at_ms: int
    due_at_ms: int
    began_at_ms: int  # When it was leased, or 0.
    worker: str  # Empty if it was never leased.
    token: int  # The fencing token, or 0.
    call: bytes | CallSummary  # A small payload, or its summary.
    result: bytes | None
    details: bytes | None  # The encoded `TaskStatus`, if the other fields do not determine it.
    index: int  # The index of the entry that finished the task.
    at_ms: int  # The time of that entry.
    overrides: bytes | None  # The encoded `Overrides`, if the task has any and no details.


class Overrides(Struct, array_like=True, frozen=True, gc=False):
    """What the producer of a task has set, apart from the fields of `Shared`."""

    priority: int = limits.PRIORITY_DEFAULT
    delay_ms: int = 0
    options: TaskOptions | None = None


class Shared(Struct, array_like=True, frozen=True, gc=False):
    """The fields by which finished tasks are grouped."""

    name: str | None
    queue: str
    state: str
    is_call: bool
    attempts_max: int
    result_ttl_ms: int


class Outcomes(Struct, array_like=True, tag=1, gc=False):
    groups: dict[Shared, list[OutcomeRow]]


class FailedAttempt(Struct, array_like=True, tag=2, gc=False):
    task_id: bytes
    name: str | None
    queue: str
    token: int
    due_at_ms: int
    attempt: Attempt
    sequence: int = 0


class WorkflowMember(Struct, array_like=True, tag=3, gc=False):
    """A task of a workflow. `state` is "" until the task is done, cancelled or expired.

    A negative number in `parents` is the task that started it. Older versions ignore that.
    """

    sequence: int
    task_id: bytes
    name: str | None
    queue: str
    enqueued_at_ms: int
    state: str
    parents: list[int]


class Tick(Struct, array_like=True, tag=4, gc=False):
    sequence: int
    task_id: bytes
    queue: str
    schedule: str
    tick_at_ms: int


class Reports(Struct, array_like=True, tag=5, gc=False):
    items: list[AttemptReport]


class Result(Struct, array_like=True, tag=6, gc=False):
    """A result of Celery or Dramatiq. Without a value, the key no longer holds one."""

    key: str
    value: bytes | None
    ends_at_ms: int = 0


class Erasure(Struct, array_like=True, tag=7, gc=False):
    task_id: bytes


class FeedChunks(Struct, array_like=True, tag=8, gc=False):
    items: Sequence[Emitted]


class TimelineEvents(Struct, array_like=True, tag=9, gc=False):
    task_id: bytes
    sequence: int
    queue: str
    events: list[TimelineEvent]
    name: str | None = None


Change: TypeAlias = (
    TimelineEvents
    | Outcomes
    | FailedAttempt
    | WorkflowMember
    | Tick
    | Reports
    | Result
    | Erasure
    | FeedChunks
)


class EntryChanges(Struct, array_like=True, gc=False):
    index: int
    at_ms: int
    changes: list[Change]


# ---------------------------------------------------------------- the state of a history


class IndexGap(Struct, array_like=True, frozen=True):
    """The log entries above `after` and up to `through` are missing."""

    after: int
    through: int
    from_ms: int
    until_ms: int


class Cut(Struct, array_like=True, frozen=True):
    """The bounds of the results that a history has removed before their TTL ended.

    Unlike an `IndexGap`, a cut leaves other rows of the same entries in place.
    """

    until_ms: int = 0
    """When the last of their TTLs ends."""
    finished_ms: int = 0
    """The newest finish time of their tasks."""
    index: int = 0
    """The newest log index of a Celery or Dramatiq result that a short disk has removed."""

    def widened(self, other: Cut) -> Cut:
        return Cut(*map(max, structs.astuple(self), structs.astuple(other), strict=False))

    def narrowed(self, other: Cut) -> Cut:
        return Cut(*map(min, structs.astuple(self), structs.astuple(other), strict=False))


class HistoryStatus(Struct, array_like=True):
    through: int = 0
    """The last log index that was recorded or became part of a gap."""
    through_ms: int = 0
    gaps: list[IndexGap] = []
    trimmed_until_ms: int = 0
    """The newest finish time of a record that the size limit removed."""
    results_cut_at_ms: int = 0
    """When the size limit last removed a result before the end of its TTL."""
    size_bytes: int = 0
    problem: str = ""
    history_id: str = ""
    """Changes when a damaged file is replaced."""
    statistics_lost_until_ms: int | None = None
    """Statistics up to this time may have been removed early. Released versions leave it unset."""
    upgraded_at_ms: int = 0
    """Up to this time, a released version counted only an attempt's last lease as run time."""
    stored_cut: Cut | None = None
    """Versions before 0.4.0 leave this unset, so read `cut` instead."""
    trimmed_to_bytes: int = 0
    """The capacity for which something was last removed early."""
    capacity_bytes: int = 0
    """The size limit, or less if the queue needs the disk. Like `problem`, it is not stored."""
    is_disk_short: bool = False
    """Whether the disk has space only for readable results. It is not stored either."""

    @property
    def cut(self) -> Cut:
        if self.stored_cut is None and self.results_cut_at_ms:
            return Cut(self.results_cut_at_ms + limits.RESULT_TTL_MS_MAX, self.trimmed_until_ms)
        return self.stored_cut or Cut()

    def lacks(self, after: int, through: int) -> bool:
        """Return whether any entry above `after` and up to `through` is missing."""
        if after >= through:
            return False
        is_in_gap = any(gap.after < through and gap.through > after for gap in self.gaps)
        return is_in_gap or self.through < through


# ---------------------------------------------------------------- requests


class Batch(Struct, array_like=True, tag=101):
    """All changes of the log entries above `after` and up to `through`."""

    after: int
    after_ms: int
    through: int
    through_ms: int
    now_ms: int
    entries: Raw
    """A list of `EntryChanges`."""
    reserve_bytes: int
    """The free disk space below which the history removes all but readable results."""
    history_ms: dict[str, int] | None = None
    """The retention by queue, if it may have changed."""
    floor_bytes: int | None = None
    """The free disk space below which it removes those too. It defaults to `reserve_bytes`."""


class GetStatus(Struct, array_like=True, tag=102):
    """With `sync`, everything that the status covers survives a power loss."""

    sync: bool = False


class GetOutcome(Struct, array_like=True, tag=103):
    """Read a `TaskStatus` whose result TTL has not ended."""

    task_id: bytes
    now_ms: int
    with_feed_latest: bool = False


class GetFeed(Struct, array_like=True, tag=111):
    """Read a list of consecutive `FeedChunk`s, from the oldest one that ends after a position."""

    task_id: bytes
    sequence: int
    after: int


class GetResults(Struct, array_like=True, tag=104):
    """Read a list of `StoredResult`, for as many of the keys as fit into a reply."""

    keys: list[str]


class StoredResult(Struct, array_like=True, gc=False):
    """The last write of a key. `index` is 0 if there is none."""

    index: int
    value: bytes | None
    ends_at_ms: int


class GetPage(Struct, array_like=True, tag=105):
    """Read a `RowPage` of the rows that a range of log entries wrote."""

    after: int
    through: int
    cursor: tuple[int, int] = (0, 0)
    with_timelines: bool = False
    """The first 0.2.0 does not set this, and fails on a page of a table that it does not know."""


class RowPage(Struct, array_like=True, tag=106):
    """Rows of one table. As a request, it merges them into the history."""

    table: str
    rows: list[list[Any]]
    through: int
    """The last log index that the rows can reflect."""
    next_cursor: tuple[int, int] | None


class CloseGaps(Struct, array_like=True, tag=107):
    """Record that the entries which `source` has, up to `through`, were copied."""

    after: int
    through: int
    source: HistoryStatus


class Refilled(Struct, array_like=True, tag=128):
    """Record that all rows of `source` were copied into a history whose status was `before`."""

    before: HistoryStatus
    source: HistoryStatus


class AddNote(Struct, array_like=True, tag=108):
    """Store data that only this node has, such as an entry of its audit log."""

    topic: str
    content: bytes
    count_max: int
    replaces: list[bytes] = []
    """The contents of notes of this topic to delete."""


class GetNotes(Struct, array_like=True, tag=109):
    topic: str


class GetFailures(Struct, array_like=True, tag=110):
    """Read the failures by name since a time, and the latest runs of some schedules."""

    since_ms: int
    schedules: list[str]


class GetSlowdowns(Struct, array_like=True, tag=127):
    """Find the tasks whose run time has risen sharply."""

    now_ms: int


class CheckFile(Struct, array_like=True, tag=120):
    """Check the file for damage soon, because an answer was malformed."""


class ReportedLoss(Struct, array_like=True):
    """A notice about lost data, with the queue and the time of its latest report."""

    queue: str
    notice: str
    at_ms: int


class StoredRecord(Struct, array_like=True):
    """What the history has about a task. `task` is None unless it has finished."""

    task: TaskSummary | None
    status: TaskStatus | None
    attempts: list[AttemptRecord]
    workflow: bytes | None
    schedule: str | None
    timeline_sequence: int = 0
    """The task to which the remaining fields belong. An id may have been used before."""
    events: list[TimelineEvent] = []
    children: list[Relative] = []
    started_by: Relative | None = None
    is_cut: bool = False
    missing_children: int = 0
    """How many children have left the history or are too many to count, in any queue."""
    lost_data: list[ReportedLoss] = []
    """The notices of all tasks that have had the id."""


class StoredWorkflows(Struct, array_like=True):
    """A page of workflows, and for each the tasks whose state only the state machine knows."""

    page: WorkflowList
    unfinished: list[list[bytes]]


PeerRequest: TypeAlias = GetStatus | GetOutcome | GetFeed | GetResults | GetPage | RecordCall
Request: TypeAlias = (
    Batch
    | PeerRequest
    | RowPage
    | CloseGaps
    | Refilled
    | AddNote
    | GetNotes
    | GetFailures
    | GetSlowdowns
    | CheckFile
    | HistoryRead
)


class PeerCall(Struct, array_like=True):
    """The request of a `HistoryCall`. The node first applies the log up to `min_index`."""

    request: PeerRequest
    min_index: int = 0


class Answer(Struct, array_like=True):
    """The answer to request `number`. It has a `body` unless there is an `error`."""

    number: int
    status: HistoryStatus
    body: Raw
    error: str = ""
