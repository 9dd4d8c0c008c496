"""Lists, counts and sweeps tasks in one group after another.

The page cursor holds the group's number, so the callers' loops need not know about groups. If a
group does not answer, the call fails with an error that names it.
"""

from collections.abc import Mapping
from typing import Final, cast

from msgspec import structs

from raftq.client.groups.by_task import SEQUENCE_BITS, Handler, localized
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.settings import copy_settings
from raftq.protocol.calls import NewestTasksCall, TasksCall
from raftq.protocol.commands import GroupSweep, Sweep
from raftq.protocol.fields import Consistency
from raftq.protocol.placement import HOME
from raftq.protocol.replies import Swept, TaskPage, TaskStatus

_SEQUENCE_MASK: Final = (1 << SEQUENCE_BITS) - 1
_PagedCall = TasksCall | NewestTasksCall | Sweep


async def groups_with(
    directory: Directory,
    queue: str | None,
    timeout: float,
    consistency: Consistency = Consistency.LINEARIZABLE,
) -> list[RaftGroup]:
    """Return the groups that may now hold tasks of a queue, or of any queue if it is None."""
    table = await directory.refresh(timeout, consistency)
    return directory.live if queue is None or table.spread(queue) else [directory.home]


async def _next_cursor(
    directory: Directory, call: _PagedCall, group: RaftGroup, after: int | None, timeout: float
) -> int | None:
    """Return the cursor that follows one group's page."""
    if after is not None:
        return group.number << SEQUENCE_BITS | after
    consistency = Consistency.LINEARIZABLE if isinstance(call, Sweep) else call.consistency
    groups = await groups_with(directory, call.filter.queue, timeout, consistency)
    later = [other.number for other in groups if other.number > group.number]
    return later[0] << SEQUENCE_BITS if later else None


async def _tasks(directory: Directory, call: TasksCall | NewestTasksCall, timeout: float) -> object:
    field = "after" if isinstance(call, TasksCall) else "before"
    cursor: int | None = getattr(call, field)
    tasks: list[TaskStatus] = []
    matched = 0
    while cursor is not None:
        group = await directory.require(cursor >> SEQUENCE_BITS, timeout)
        changes = {field: cursor & _SEQUENCE_MASK, "count_max": call.count_max - len(tasks)}
        page = cast(TaskPage, await group.call(structs.replace(call, **changes), timeout))
        tasks += [localized(task, group) for task in page.tasks]
        matched += page.matched
        cursor = await _next_cursor(directory, call, group, page.next_after, timeout)
        if page.next_after is not None or 0 < call.count_max <= len(tasks):
            break
    return TaskPage(tasks, matched, cursor)


async def _sweep(directory: Directory, call: Sweep, timeout: float) -> object:
    group = await directory.require(call.after >> SEQUENCE_BITS, timeout)
    after, until = call.after & _SEQUENCE_MASK, call.until & _SEQUENCE_MASK
    # A group receives the settings of a queue from its workers, and the target may have none yet.
    to_queue = call.to_queue if group.number != HOME and not after else None
    if to_queue and (target := (await directory.refresh(timeout)).spread(to_queue)):
        await copy_settings(directory, group, target, timeout)
    sent = GroupSweep(call.action, call.filter, after, until, call.tasks_max, call.to_queue)
    reply = cast(Swept, await group.call(sent, timeout))
    if call.until >> SEQUENCE_BITS:  # This is the retry of one task, which needs no other group.
        return Swept(reply.tasks, None, 0, 0)
    return await continue_sweep(directory, call, reply, timeout, group)


async def continue_sweep(
    directory: Directory, call: Sweep, reply: Swept, timeout: float, group: RaftGroup
) -> Swept:
    """Return one group's reply with the cursor of the next page, which may be another group's."""
    index = reply.index if group.number == HOME else 0
    cursor = await _next_cursor(directory, call, group, reply.next_after, timeout)
    return Swept(reply.tasks, cursor, 0 if reply.next_after is None else reply.until, index)


HANDLERS: Final[Mapping[type, Handler]] = {
    TasksCall: _tasks,
    NewestTasksCall: _tasks,
    Sweep: _sweep,
}
