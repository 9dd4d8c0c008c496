"""Keeps the schedules unlimited that may have opted out in the way of raftq 0.3.0.

A released client has saved such a schedule, or it predates entry version 12. It opts out by having
no limit key, so it equals one that is older than its task's limit. Like a waiting call, it is bound
only by a limit that the cluster did not have before. The exemption also ends when HTTP or a newer
client saves it with another queue, payload or options.
"""

from collections.abc import Collection

from msgspec import structs

from raftq.core.limiting.limiter import Limiter
from raftq.core.state.table import Table
from raftq.core.tasks.names import function_of
from raftq.protocol.commands import SetSchedule
from raftq.protocol.options import Schedule, TaskOptions
from raftq.protocol.task_limits import limit_key_in


class ReleasedSetSchedule(SetSchedule, frozen=True):
    """The command of a released client, while it is executed."""


def _task_of(schedule: Schedule) -> tuple[str, str]:
    name = (schedule.options and schedule.options.name) or function_of(schedule.payload)
    return schedule.queue, name or ""


def _call_of(schedule: Schedule) -> tuple[str, bytes, TaskOptions | None]:
    return schedule.queue, schedule.payload, schedule.options


def exempt_keyless(table: Table, limiter: Limiter) -> None:
    """Exempt the schedules without a limit key, during the upgrade."""
    for row in table.schedules.rows() if limiter.limited_key_count else ():
        if limit_key_in(row.schedule) is None:
            limiter.names.exempt_schedules.add(row.name)


def bind(table: Table, limiter: Limiter, tasks: Collection[tuple[str, str]]) -> None:
    """End the exemptions of the queues and task names that get a new limit."""
    for name in list(limiter.names.exempt_schedules):
        entry = table.schedules.get(name)
        if entry is not None and _task_of(entry.schedule) in tasks:
            limiter.names.exempt_schedules.remove(name)
        table.spend(2)


def before_change(table: Table, name: str, command: SetSchedule | None) -> None:
    """Begin or end the exemption of a schedule. Pausing it, or saving it again, does neither."""
    if not isinstance(limiter := table.limiter, Limiter):
        return
    entry, exempt = table.schedules.get(name), limiter.names.exempt_schedules
    old = None if entry is None else entry.schedule
    if old is None or command is None or _call_of(command.schedule) != _call_of(old):
        exempt.discard(name)
    if isinstance(command, ReleasedSetSchedule):
        is_changed = old is None or old != structs.replace(command.schedule, paused=old.paused)
        if is_changed and limit_key_in(command.schedule) is None:
            exempt.add(name)


def is_exempt(table: Table, name: str) -> bool:
    """Return whether a schedule is exempt from a declaration that would cover its calls."""
    names = table.limiter.names if isinstance(table.limiter, Limiter) else None
    if names is None or name not in names.exempt_schedules:
        return False
    entry = table.schedules.get(name)
    return entry is not None and names.declaration(*_task_of(entry.schedule)) is not None
