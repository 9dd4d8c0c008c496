"""Keeps the keyless calls of released clients unlimited, and hides `UNLIMITED_KEY` from them.

Up to raftq 0.3.0, a call opts out of its task's limit by having no limit key. A declaration would
cover such a call, so the node that holds the client's connection gives it `UNLIMITED_KEY`. It does
so only for names that have a limit: a task with a key takes more memory, and a limit that is added
later must bind the calls that wait.
"""

from typing import Any, Final, TypeVar

from msgspec import structs

from raftq.core.machine import Machine
from raftq.core.tasks.names import function_of
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import Call, SchedulesCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Checkpoint,
    EndRuns,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    SetSchedule,
)
from raftq.protocol.cron_syntax import portable_cron
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.options import NewTask, Schedule, TaskOptions
from raftq.protocol.placement import spread_group
from raftq.protocol.replies import Reply, ScheduleList
from raftq.protocol.task_limits import UNLIMITED_KEY, without_opt_out
from raftq.protocol.topics import Bind, Binding, BindingList, BindingsCall
from raftq.server.scopes import execute_as
from raftq.server.service import Service

ABOUT_SAVED_CALLS: Final = frozenset({SetSchedule, Bind, SchedulesCall, BindingsCall})
"""The requests that store or list the options of schedules and bindings."""
_UNDECLARED_BACKLOG_MAX: Final = 10_000
"""The backlog up to which calls opt out of a limit that is not declared, but soon may be."""
_Part = TypeVar("_Part", Enqueue, EnqueuePart)
_WithOptions = TypeVar("_WithOptions", NewTask, Schedule, Binding, Bind)


def add_opt_outs(call: Call, machine: Machine) -> Call:
    """Return a released client's request, with its new keyless tasks exempt from declarations.

    This only looks up single values, so it may run while a log entry is suspended.
    """
    if not machine.may_have_declarations:
        return call
    match call:
        case Enqueue():
            return _part(call, machine)
        case EnqueueParts():
            return structs.replace(call, parts=[_part(part, machine) for part in call.parts])
        case Checkpoint():
            checkpoint: Call = _with_follow_ups(call, machine)
            return checkpoint
        case Ack() | EndRuns():
            return structs.replace(call, items=[_with_follow_ups(x, machine) for x in call.items])
        case _:
            return call


def _with_follow_ups(item: Any, machine: Machine) -> Any:
    if not (isinstance(item, AckItem | AgainItem | Checkpoint) and item.follow_ups):
        return item
    return structs.replace(item, follow_ups=[_part(part, machine) for part in item.follow_ups])


def _part(part: _Part, machine: Machine) -> _Part:
    has_capacity = machine.unblocked_count(part.queue) < _UNDECLARED_BACKLOG_MAX
    is_spread = part.queue in machine.groups.revisions
    is_limited: dict[str | None, bool] = {}
    tasks = list(part.tasks)
    for position, task in enumerate(tasks):
        # With a key, the home group would keep a task whose id names another group.
        if _key_of(task) is not None or (is_spread and spread_group(task.id)):
            continue
        if (name := _name_of(task)) not in is_limited:
            anticipates = has_capacity and not is_spread
            is_limited[name] = _is_limited(machine, part.queue, name, anticipates=anticipates)
        if is_limited[name]:
            tasks[position] = _opting_out(task)
    return structs.replace(part, tasks=tasks) if any(is_limited.values()) else part


def _is_limited(machine: Machine, queue: str, name: str | None, *, anticipates: bool) -> bool:
    """Return whether a limit is declared for a name.

    A declaration may enter the log before a call without having been applied here. `anticipates`
    therefore includes the limits that a worker would declare again: a withdrawn one, and one whose
    key is the name. These may also be left over from older code, so callers bound their cost.
    """
    if name is None:
        return False
    declaration = machine.declared_limit(queue, name)
    if declaration is not None and not declaration.is_withdrawn:
        return True
    return anticipates and (declaration is not None or machine.has_limit(name))


def _key_of(holder: NewTask | Schedule | Binding) -> str | None:
    return None if holder.options is None else holder.options.limit_key


def _name_of(task: NewTask | Schedule) -> str | None:
    return (task.options and task.options.name) or function_of(task.payload)


def _opting_out(holder: _WithOptions) -> _WithOptions:
    options = structs.replace(holder.options or TaskOptions(), limit_key=UNLIMITED_KEY)
    return structs.replace(holder, options=options)


async def execute_hiding_opt_outs(
    grant: Grant,
    service: Service,
    call: Call,
    deadline: float,
    idempotency_key: IdempotencyKey | None,
    *,
    is_released: bool = False,
) -> Reply:
    """Execute one of `ABOUT_SAVED_CALLS` for HTTP or a released client, which see no opt-outs.

    They pause a schedule by storing what they have read, so a call that opts out keeps doing so.
    """
    if isinstance(call, SetSchedule | Bind):
        if service.machine.may_have_declarations:
            await service.catch_up(deadline)
        if isinstance(call, Bind):
            call = _binding(call, service.machine, is_released=is_released)
        else:
            call = _schedule(call, service.machine, is_released=is_released)
    reply = await execute_as(grant, service, call, deadline, idempotency_key)
    if isinstance(reply, BindingList):
        return structs.replace(reply, bindings=[*map(without_opt_out, reply.bindings)])
    if isinstance(reply, ScheduleList):
        rows = [structs.replace(x, schedule=without_opt_out(x.schedule)) for x in reply.schedules]
        return structs.replace(reply, schedules=rows)
    return reply


def _schedule(call: SetSchedule, machine: Machine, *, is_released: bool) -> SetSchedule:
    new, entry = call.schedule, machine.schedules.get(call.name)
    if _key_of(new) is not None:
        return call
    opts_out = is_released and _is_limited(machine, new.queue, _name_of(new), anticipates=True)
    if entry is not None:
        old, cron = entry.schedule, new.cron and portable_cron(new.cron)
        if _key_of(old) == UNLIMITED_KEY:
            opts_out = opts_out or (_name_of(old), old.queue) == (_name_of(new), new.queue)
        elif old == structs.replace(new, cron=cron, paused=old.paused):
            opts_out = False  # It is only paused, resumed or repeated.
    return structs.replace(call, schedule=_opting_out(new)) if opts_out else call


def _binding(call: Bind, machine: Machine, *, is_released: bool) -> Bind:
    old = machine.bindings.by_key.get(call.key)
    if _key_of(call) is not None or old == Binding(*structs.astuple(call)):
        return call
    opts_out = is_released and _is_limited(machine, call.queue, call.name, anticipates=True)
    return _opting_out(call) if opts_out or (old and _key_of(old) == UNLIMITED_KEY) else call
