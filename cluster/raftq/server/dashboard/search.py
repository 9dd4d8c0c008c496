"""Searches, sorts and groups tasks for the dashboard. These functions run as `LongReads` jobs."""

import heapq
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Annotated, Final, Literal
from uuid import UUID

from msgspec import Meta, Struct, structs

from raftq.consensus.background.pausable import pause
from raftq.core.machine import Machine
from raftq.core.queries.search import matcher
from raftq.core.state.refined_states import is_waiting
from raftq.core.tasks.task import TaskRecord
from raftq.presentation.error_groups import error_group
from raftq.protocol.auth.grants import Grant
from raftq.protocol.fields import Key, TaskState, Timestamp
from raftq.protocol.history import ErrorGroupKey, SearchCall, SearchText, ShownState, search_fields
from raftq.protocol.options import TaskFilter
from raftq.protocol.steps import SignalName
from raftq.protocol.wire.envelope import call_text
from raftq.protocol.wire.json_form import to_json
from raftq.server.history import in_memory

_ROWS: Final = 50
_GROUPS_MAX: Final = 200
_TASKS_PER_STEP: Final = 100
_LINE_CHARACTERS: Final = 200
_ORDERS: Final[dict[str, Callable[[TaskRecord], str | int]]] = {
    "name": lambda task: task.label.name or "",
    "queue": lambda task: task.queue,
    "state": lambda task: ShownState.WAITING if is_waiting(task) else task.state or "",
    "tries": lambda task: -_shown_attempts(task),
}


class ShownFilter(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The parameters of `GET /v1/search`, which select the same tasks here."""

    name: str | None = None
    queue: str | None = None
    state: Annotated[list[ShownState], Meta(max_length=16)] = []
    text: SearchText = ""
    since_ms: Timestamp = 0
    until_ms: Timestamp = 0
    error_group: ErrorGroupKey | None = None
    signal: SignalName | None = None
    is_waiting: bool | None = None
    fair_key: Key | None = None
    limit_key: Key | None = None
    is_unnamed: bool = False
    """Selects only tasks without a name, whose errors form groups of their own."""

    def search_call(self) -> SearchCall:
        criteria = structs.asdict(self)
        del criteria["is_unnamed"]
        criteria["states"] = criteria.pop("state")
        return SearchCall(**search_fields(criteria))


class TaskSearch(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The body of a request, which selects the tasks that match all given fields."""

    queue: str | None = None
    state: TaskState | None = None
    name: str | None = None
    text: SearchText = ""
    error: str | None = None
    """A value that `kind_of_error` returns."""
    ids: Annotated[list[UUID], Meta(max_length=1_000)] | None = None
    parent: UUID | None = None
    sort: Literal["newest", "oldest", "name", "queue", "state", "tries"] = "newest"
    page: Annotated[int, Meta(ge=0, le=2_000)] = 0
    shown: ShownFilter | None = None
    by_name: bool = False
    """Whether `dead_groups` also separates the task names."""

    def task_filter(self) -> TaskFilter:
        """Return the filter with which the state machine finds the candidates."""
        shown = in_memory.filter_of((self.shown or ShownFilter()).search_call())
        return structs.replace(
            shown,
            queue=shown.queue if self.queue is None else self.queue,
            name=shown.name if self.name is None else self.name,
            states=[self.state] if self.state else shown.states,
        )


def matching(machine: Machine, grant: Grant, query: TaskSearch) -> Iterator[TaskRecord]:
    has_text = in_memory.matcher(machine, SearchCall(text=query.text))
    shown = query.shown or ShownFilter()
    is_shown = in_memory.matcher(machine, shown.search_call())
    is_slow = bool(query.text) or query.error is not None or query.shown is not None
    for count, task in enumerate(_candidates(machine, query), 1):
        if (
            grant.covers(task.queue)
            and (query.shown is None or is_shown(task))
            and not (shown.is_unnamed and task.label.name)
            and _has_error(task, query.error)
            and (not query.text or has_text(task))
        ):
            yield task
        if is_slow and not count % _TASKS_PER_STEP:
            pause()


def _candidates(machine: Machine, query: TaskSearch) -> Iterator[TaskRecord]:
    chosen = query.task_filter()
    if query.ids is not None:
        tasks = (machine.record_of(task_id.bytes) for task_id in sorted(set(query.ids)))
        yield from filter(matcher(chosen), filter(None, tasks))
    elif query.parent is None:
        yield from machine.search(chosen, after=0 if query.sort == "oldest" else None)
    elif parent := machine.task(query.parent.bytes):
        later = machine.search(chosen, after=parent.sequence)
        yield from (
            task for task in later if task.extras and parent.id in task.extras.options.depends_on
        )


def _shown_attempts(task: TaskRecord) -> int:
    """Return the number in the dashboard's list, which includes a running or suspended attempt."""
    return task.failures + task.crashes + (task.state in ("leased", "done") or is_waiting(task))


def _call(machine: Machine, task: TaskRecord) -> str:
    """Return the rendered call of a task, or only its name if its payload is large."""
    stored = machine.payload(task.id) if task.label.name and task.payload_bytes < 16_384 else None
    text = call_text(stored.payload) if stored and stored.payload else None
    return text or task.label.name or ""


def _error_line(task: TaskRecord) -> str:
    error = (task.history[-1].error or task.history[-1].end) if task.history else ""
    lines = error.strip().split("\n")
    return lines[-1 if lines[0].startswith("Traceback") else 0][:_LINE_CHARACTERS]


def kind_of_error(task: TaskRecord) -> str:
    """Return the group of a task's latest error."""
    return error_group(task.history[-1].error, task.history[-1].end) if task.history else "…"


def _has_error(task: TaskRecord, kind: str | None) -> bool:
    return in_memory.has_error(task, kind) or (not task.history and kind == kind_of_error(task))


def page_of(machine: Machine, grant: Grant, query: TaskSearch) -> dict[str, object]:
    matches, start = matching(machine, grant, query), query.page * _ROWS
    if query.sort in _ORDERS:
        matches = iter(heapq.nsmallest(start + _ROWS + 1, matches, key=_ORDERS[query.sort]))
    tasks = list(islice(matches, start, start + _ROWS + 1))
    has_more = len(tasks) > _ROWS
    if query.shown is not None:
        summaries = [to_json(in_memory.summary(machine, task)) for task in tasks[:_ROWS]]
        return {"tasks": summaries, "has_more": has_more}
    rows = [
        {
            "id": UUID(bytes=task.id),
            "call": _call(machine, task)[:_LINE_CHARACTERS],
            "queue": task.queue,
            "state": task.state,
            "tries": task.failures + task.crashes + (task.state in ("leased", "done")),
            "enqueued_at_ms": task.enqueued_at_ms,
            "error": _error_line(task),
        }
        for task in tasks[:_ROWS]
    ]
    return {"tasks": rows, "has_more": has_more}


def dead_groups(machine: Machine, grant: Grant, query: TaskSearch) -> dict[str, object]:
    """Count the dead tasks by queue and kind of error, largest group first."""
    counts: Counter[tuple[str, str, str | None]] = Counter()
    dead = matching(machine, grant, structs.replace(query, state=TaskState.DEAD))
    for count, task in enumerate(dead, 1):
        counts[task.queue, kind_of_error(task), task.label.name if query.by_name else None] += 1
        if not count % _TASKS_PER_STEP:
            pause()
    most = counts.most_common(_GROUPS_MAX)
    groups = [
        {"queue": queue, "error": error, "tasks": tasks} | ({"name": name} if query.by_name else {})
        for (queue, error, name), tasks in most
    ]
    return {"groups": groups, "has_more": len(counts) > _GROUPS_MAX}
