"""Keeps the schedules unlimited that may have opted out before entry version 12.

Such a schedule opts out by having no limit key, so it equals one that is older than its task's
limit. Like a waiting call, it is bound only by a limit that the cluster did not have before. Saving
it with another queue, payload or options ends the exemption.
"""

from collections.abc import Collection

from msgspec import structs

from raftq.core.limiting.limiter import Limiter
from raftq.core.state.schedules import ScheduleEntry
from raftq.core.state.table import Table
from raftq.core.tasks.names import function_of
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.task_limits import UNLIMITED_KEY


def _task_of(schedule: Schedule) -> tuple[str, str]:
    name = (schedule.options and schedule.options.name) or function_of(schedule.payload)
    return schedule.queue, name or ""


def _call_of(schedule: Schedule) -> tuple[str, bytes, TaskOptions | None]:
    return schedule.queue, schedule.payload, schedule.options


def exempt_keyless(table: Table, limiter: Limiter) -> None:
    """Exempt the schedules without a limit key, during the upgrade."""
    for row in table.schedules.rows() if limiter.limited_key_count else ():
        if row.schedule.options is None or row.schedule.options.limit_key is None:
            limiter.names.exempt_schedules.add(row.name)


def bind(table: Table, limiter: Limiter, tasks: Collection[tuple[str, str]]) -> None:
    """End the exemptions of the queues and task names that get a new limit."""
    for name in list(limiter.names.exempt_schedules):
        entry = table.schedules.get(name)
        if entry is not None and _task_of(entry.schedule) in tasks:
            limiter.names.exempt_schedules.remove(name)
        table.spend(2)


def before_change(table: Table, name: str, new: Schedule | None) -> None:
    """End the exemption of a schedule, unless it keeps its call, as when it is paused."""
    if not isinstance(table.limiter, Limiter) or (entry := table.schedules.get(name)) is None:
        return
    if new is None or _call_of(new) != _call_of(entry.schedule):
        table.limiter.names.exempt_schedules.discard(name)


def with_exemption(table: Table, entry: ScheduleEntry, task: NewTask) -> NewTask:
    """Return the task of a tick, which opts out if its schedule is exempt from a declaration."""
    names = table.limiter.names if isinstance(table.limiter, Limiter) else None
    if names is None or entry.name not in names.exempt_schedules:
        return task
    if names.declaration(*_task_of(entry.schedule)) is None:
        return task
    options = structs.replace(task.options or TaskOptions(), limit_key=UNLIMITED_KEY)
    return structs.replace(task, options=options)
