"""Removes everything from a reply that is outside its token's queues."""

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from msgspec import structs

from raftq.core.machine import Machine
from raftq.protocol import replies
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import Call
from raftq.protocol.errors import UnknownTask
from raftq.protocol.feeds import FeedHead, FeedPart, FeedParts
from raftq.protocol.groups import GroupTable
from raftq.protocol.replies import Reason, Reply, TaskStatus, WorkerStatus
from raftq.protocol.steps import StepList
from raftq.server.history.missing_tasks import NO_SUCH_TASK

_ROWS: Final[dict[type, tuple[str, str]]] = {
    replies.QueueList: ("queues", "queue"),
    replies.Settings: ("limits", "key"),
    replies.ScheduleList: ("schedules", "name"),
    replies.WorkerList: ("workers", "worker"),
}
"""For each type of page: the field with its rows, and the row field that serves as the cursor."""
_ABOUT_OWN_STEPS: Final = frozenset(
    {"sleep", "backoff", "needs_code", "signal", "diverged", "cancel_requested"}
)
"""The reasons that quote only what the task itself has recorded, where any UUID may occur."""


async def visible_page(grant: Grant, call: Call, ask: Callable[[Call], Awaitable[Reply]]) -> Reply:
    """Return the next page with rows that a token may see. Its cursor is a visible row too."""
    while True:
        page: Any = await ask(call)
        field, name = next(names for kind, names in _ROWS.items() if isinstance(page, kind))
        rows = [own for row in getattr(page, field) if (own := _visible_row(grant, row, name))]
        if rows or page.next_after is None:
            after = page.next_after and getattr(rows[-1], name)
            shown: Reply = structs.replace(page, next_after=after, **{field: rows})
            return shown
        call = structs.replace(call, after=page.next_after)


def _visible_row(grant: Grant, row: object, name: str) -> object:
    if isinstance(row, WorkerStatus):
        tasks = [task for task in row.tasks if grant.covers(task.queue)]
        queues = list(filter(grant.covers, row.about.queues if row.about else ()))
        about = row.about and structs.replace(row.about, queues=queues)
        return (tasks or queues) and structs.replace(
            row, about=about, tasks=tasks, leased=len(tasks)
        )
    queue = row.schedule.queue if isinstance(row, replies.ScheduleStatus) else getattr(row, name)
    return grant.covers(queue) and row


def visible_reply(
    grant: Grant, machine: Machine, reply: Reply, evicted: Mapping[bytes, str]
) -> Reply:
    """Return the part of a reply that a token may see. `evicted` has the queues of evicted tasks.

    Raises:
        UnknownTask: The task was moved to another queue while the call was waiting.
    """
    if isinstance(reply, TaskStatus | replies.Why | replies.TaskPayload | StepList):
        queue = reply.queue if isinstance(reply, TaskStatus) else machine.queue_of_task(reply.id)
        queue = queue or evicted.get(reply.id)
        if queue is None or not grant.covers(queue):
            raise UnknownTask(NO_SUCH_TASK)
    match reply:
        case FeedPart() | FeedHead() if not grant.covers(reply.queue):
            raise UnknownTask(NO_SUCH_TASK)
        case FeedParts(parts=parts):
            return FeedParts([(at, x if x and grant.covers(x.queue) else None) for at, x in parts])
        case TaskStatus(cause=cause) if cause and not grant.covers(cause.queue):
            return structs.replace(reply, cause=None)
        case replies.Leased():  # A reused request id may have been another worker's.
            return structs.replace(reply, leases=[x for x in reply.leases if grant.covers(x.queue)])
        case GroupTable():
            return structs.replace(reply, queues=[x for x in reply.queues if grant.covers(x.queue)])
        case replies.Why():
            return structs.replace(
                reply, reasons=[_reason(grant, machine, x) for x in reply.reasons]
            )
        case _:
            return reply


def _reason(grant: Grant, machine: Machine, reason: Reason) -> Reason:
    if reason.rule in _ABOUT_OWN_STEPS:
        return reason
    named = re.findall(r"\b[0-9a-f]{32}\b", f"{reason.text} {reason.facts}".replace("-", ""))
    if all(grant.covers(machine.queue_of_task(bytes.fromhex(text)) or "") for text in named):
        return reason
    return Reason(reason.rule, "it waits for a task that this token may not see", {})
