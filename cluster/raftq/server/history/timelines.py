"""Adds the timeline, the children and the parent to a task's record.

A *relative* is a child or the parent. This code runs as a `LongReads` job, in which `pause` yields
to the event loop.
"""

from collections import Counter
from typing import Final
from uuid import UUID

from msgspec import structs

from raftq.consensus.background.pausable import pause
from raftq.core.machine import Machine
from raftq.core.state.refined_states import is_waiting
from raftq.core.tasks.task import TaskRecord
from raftq.history.messages import StoredRecord
from raftq.presentation import timeline_periods
from raftq.presentation.timeline_layout import listed_children
from raftq.protocol import limits
from raftq.protocol.history import TaskReport
from raftq.protocol.replies import TaskStatus
from raftq.protocol.steps import StepKind
from raftq.protocol.timeline import Relative
from raftq.server.history import in_memory

_PAYLOAD_BYTES_READ_MAX: Final = 16 * limits.MIB
_CHILDREN_MISSING: Final = (
    "Some children are neither listed nor counted, because the history no longer has them."
)


def with_timeline(
    machine: Machine,
    report: TaskReport,
    status: TaskStatus,
    stored: StoredRecord,
    scope: list[str],
    now_ms: int,
) -> TaskReport:
    """Return a report with the task's timeline, parent and children added.

    `stored`, the history's record, is completed from memory. Relatives outside `scope`, the queues
    that the caller may see, are omitted.
    """
    sequence = report.task.sequence
    if stored.timeline_sequence != sequence:  # Ignore the record of an earlier task with this id.
        stored = StoredRecord(task=None, status=None, attempts=[], workflow=None, schedule=None)
    children, ready_at_ms = _children_and_ready_time(machine, status.id, sequence, stored)
    lacks_children = len(children) < len(stored.children) + stored.missing_children
    visible_children = _in_scope(children, scope)
    parents = _with_states(machine, [stored.started_by]) if stored.started_by else []
    visible_parents = _in_scope(parents, scope)  # There is at most one.
    timeline = timeline_periods.build(
        *(status, report.attempts, report.steps, now_ms, stored.events, visible_children),
        is_cut=stored.is_cut,
        ready_at_ms=ready_at_ms,
        pause=pause,
    )
    if lacks_children:
        notice = f"{timeline.notice} {_CHILDREN_MISSING}".strip()
        timeline = structs.replace(timeline, notice=notice)
    return structs.replace(
        report,
        timeline=timeline,
        started_by=_with_calls(machine, visible_parents)[0] if visible_parents else None,
        children=_with_calls(machine, listed_children(visible_children)),
        child_counts=dict(Counter(child.state for child in visible_children).most_common()),
    )


def _children_and_ready_time(
    machine: Machine, task_id: bytes, sequence: int, stored: StoredRecord
) -> tuple[list[Relative], int | None]:
    """Return a task's children from the history and memory, and its ready time if unfinished."""
    live = machine.record_of(task_id)
    children = _with_states(machine, stored.children)
    if live is None or live.sequence != sequence:  # It has left memory, or its id was reused.
        return children, None
    ready_at_ms = None if live.finished_at_ms else live.ready_at_ms
    children += _unrecorded_children(machine, live, known={child.id for child in children})
    return children, ready_at_ms


def _in_scope(relatives: list[Relative], scope: list[str]) -> list[Relative]:
    return [relative for relative in relatives if in_memory.is_in_scope(relative.queue, scope)]


def _with_calls(machine: Machine, relatives: list[Relative]) -> list[Relative]:
    """Fill in each missing `call` (name and arguments) from its payload, up to a read limit."""
    bytes_left = _PAYLOAD_BYTES_READ_MAX
    for at, relative in enumerate(relatives):
        if relative.call or bytes_left <= 0:
            continue
        task = machine.record_of(relative.id)
        if task is not None and _is_same_task(task, relative):
            bytes_left -= task.payload_bytes
            call = in_memory.summary(machine, task).call[: limits.LISTED_CALL_CHARACTERS_MAX]
            relatives[at] = structs.replace(relative, call=call)
            pause()  # Yield to the event loop.
    return relatives


def _is_same_task(task: TaskRecord, relative: Relative) -> bool:
    """The id may have been used again, even in a queue that the caller must not see."""
    return (task.queue, task.enqueued_at_ms) == (relative.queue, relative.enqueued_at_ms)


def _with_states(machine: Machine, relatives: list[Relative]) -> list[Relative]:
    """Complete from memory the relatives for which the history has no final state."""
    completed: list[Relative] = []
    for count, relative in enumerate(relatives, 1):
        if not count % 500:
            pause()  # Yield to the event loop.
        if relative.state:
            completed.append(relative)
        elif (task := machine.record_of(relative.id)) is None:
            completed.append(structs.replace(relative, state="unknown"))
        else:
            completed.append(_relative(task, relative.step))
    return completed


def _relative(task: TaskRecord, step: str) -> Relative:
    state = "waiting" if is_waiting(task) else str(in_memory.shown_state(task))
    times = (task.enqueued_at_ms, task.finished_at_ms or None)
    return Relative(task.id, task.label.name, task.queue, state, *times, step=step)


def _unrecorded_children(machine: Machine, task: TaskRecord, known: set[bytes]) -> list[Relative]:
    """Return a task's children that are in memory but not among those `known` to the history.

    The step that spawned a child has the child's enqueue time, and the child's UUID in its value.
    `durable.children` also lists tasks that are only awaited. Any without such a step is omitted.
    """
    if task.durable is None:
        return []
    steps_by_ms: dict[int, list[tuple[str, bytes]]] = {}
    for step in task.durable.steps:
        if step.kind is StepKind.VALUE:
            steps_by_ms.setdefault(step.at_ms, []).append((step.name, step.value))
    children: list[Relative] = []
    for count, child_id in enumerate(list(task.durable.children or ()), 1):
        if not count % 200:
            pause()  # Yield to the event loop.
        if child_id in known or (child := machine.record_of(child_id)) is None:
            continue
        uuid = str(UUID(bytes=child_id)).encode()
        names = [name for name, value in steps_by_ms.get(child.enqueued_at_ms, ()) if uuid in value]
        if names:
            children.append(_relative(child, step=names[0]))
    return children
