"""Groups tasks into workflows, and reads workflows and the runs of schedules.

A workflow is a connected part of the graph of dependencies. Its number is the lowest sequence
number in it, so the order in which its tasks are recorded does not matter.
"""

import sqlite3
from collections import Counter
from typing import Final

import msgspec

from raftq.history.database import scope_condition
from raftq.history.messages import StoredWorkflows, WorkflowMember, encode
from raftq.protocol import limits
from raftq.protocol.history import (
    Coverage,
    ScheduleRun,
    ScheduleRuns,
    ScheduleRunsCall,
    ShownState,
    Workflow,
    WorkflowCall,
    WorkflowList,
    WorkflowsCall,
    WorkflowSummary,
    WorkflowTask,
)

NEWEST: Final = 2**62
_UNFINISHED_PER_PAGE_MAX: Final = 20_000
decode_parents: Final = msgspec.msgpack.Decoder(list[int]).decode


def add_member(
    db: sqlite3.Connection, member: WorkflowMember, created: int, index: int, workflow: int = NEWEST
) -> None:
    """Add a task to the workflow of its parents, and join their workflows if they differ."""
    related = [member.sequence, *member.parents]
    found = db.execute(
        f"SELECT DISTINCT workflow FROM members WHERE sequence IN ({', '.join(map(str, related))})"
    )
    numbers = {number for (number,) in found} | {min(workflow, member.sequence)}
    number = min(numbers)
    db.executemany(
        "UPDATE members SET workflow = ? WHERE workflow = ?",
        [(number, each) for each in numbers - {number}],
    )
    db.execute(
        "INSERT INTO members VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?) "
        "ON CONFLICT (sequence) DO UPDATE "
        "SET state = max(state, excluded.state), parents = max(parents, excluded.parents), "
        "queue = CASE WHEN excluded.created < created THEN excluded.queue ELSE queue END, "
        "created = min(created, excluded.created), idx = max(idx, excluded.idx)",
        (
            *(member.sequence, member.task_id, created, index, number, member.name, member.queue),
            *(member.enqueued_at_ms, member.state, encode(member.parents)),
        ),
    )


def workflow_of(db: sqlite3.Connection, sequence: int, scope: list[str]) -> bytes | None:
    """Return the id of the first visible task of a task's workflow."""
    condition, queues = scope_condition(scope)
    row = db.execute(
        "SELECT id FROM members WHERE workflow = (SELECT workflow FROM members WHERE sequence = ?) "
        f"AND {condition} ORDER BY sequence LIMIT 1",
        (sequence, *queues),
    ).fetchone()
    return None if row is None else row[0]


def workflow(db: sqlite3.Connection, call: WorkflowCall) -> Workflow:
    condition, queues = scope_condition(call.scope)
    count_max = limits.WORKFLOW_TASKS_SHOWN_MAX
    rows = db.execute(
        "SELECT id, sequence, name, queue, state, parents FROM members WHERE workflow = "
        f"(SELECT workflow FROM members WHERE id = ? AND {condition} ORDER BY sequence DESC) "
        f"AND {condition} ORDER BY sequence LIMIT {count_max + 1}",
        (call.task_id, *queues, *queues),
    ).fetchall()
    shown, links_left = {row[1] for row in rows}, 5 * limits.PARENTS_PER_CALL_MAX
    tasks: list[WorkflowTask] = []
    for id_, sequence, name, queue, state, stored in rows[:count_max]:
        parents = [each for each in decode_parents(stored) if each in shown]
        links_left -= len(parents)
        if links_left < 0:
            break
        tasks.append(WorkflowTask(id_, sequence, name, queue, _state(state), parents))
    return Workflow(tasks, len(tasks) < len(rows), Coverage())


def workflows(db: sqlite3.Connection, call: WorkflowsCall) -> StoredWorkflows:
    condition, queues = scope_condition(call.scope)
    numbers = db.execute(
        f"SELECT DISTINCT workflow FROM members WHERE workflow < ? AND {condition} "
        "ORDER BY workflow DESC LIMIT ?",
        (call.before or NEWEST, *queues, call.count_max + 1),
    ).fetchall()
    summaries: list[WorkflowSummary] = []
    unfinished: list[list[bytes]] = []
    for (number,) in numbers[: call.count_max]:
        rows = db.execute(
            "SELECT id, name, enqueued, state FROM members "
            f"WHERE workflow = ? AND {condition} ORDER BY sequence",
            (number, *queues),
        ).fetchall()
        id_, name, enqueued, _ = rows[0]
        counts = Counter(row[3] for row in rows if row[3])
        summaries.append(WorkflowSummary(id_, number, name, enqueued, dict(counts)))
        unfinished.append([row[0] for row in rows if not row[3]])
        if sum(map(len, unfinished)) > _UNFINISHED_PER_PAGE_MAX:
            break
    next_before = summaries[-1].sequence if len(summaries) < len(numbers) else None
    return StoredWorkflows(WorkflowList(summaries, next_before, Coverage()), unfinished)


def schedule_runs(
    db: sqlite3.Connection, call: ScheduleRunsCall, count: int = limits.SCHEDULE_RUNS_KEPT
) -> ScheduleRuns:
    condition, queues = scope_condition(call.scope)
    rows = db.execute(
        "SELECT id, queue, at, state, finished, error FROM ticks "
        f"WHERE schedule = ? AND {condition} ORDER BY sequence DESC LIMIT ?",
        (call.name, *queues, count),
    )
    runs = [
        ScheduleRun(id_, queue, at_ms, _state(state), finished or None, error)
        for id_, queue, at_ms, state, finished, error in rows
    ]
    return ScheduleRuns(runs, Coverage())


def _state(stored: str) -> ShownState | None:
    return ShownState(stored) if stored else None
