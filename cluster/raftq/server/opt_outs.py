"""Hides `UNLIMITED_KEY` in schedules and bindings from HTTP and from released clients."""

from typing import Final

from msgspec import structs

from raftq.core.machine import Machine
from raftq.core.tasks.names import function_of
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import Call, SchedulesCall
from raftq.protocol.commands import SetSchedule
from raftq.protocol.idempotency import IdempotencyKey
from raftq.protocol.options import Schedule
from raftq.protocol.replies import Reply, ScheduleList
from raftq.protocol.task_limits import UNLIMITED_KEY, limit_key_in, with_opt_out, without_opt_out
from raftq.protocol.topics import Bind, BindingList, BindingsCall
from raftq.server.scopes import execute_as
from raftq.server.service import Service

ABOUT_SAVED_CALLS: Final = frozenset({SetSchedule, Bind, SchedulesCall, BindingsCall})
"""The requests that store or list the options of schedules and bindings."""


async def execute_hiding_opt_outs(
    grant: Grant,
    service: Service,
    call: Call,
    deadline: float,
    idempotency_key: IdempotencyKey | None,
) -> Reply:
    """Execute one of `ABOUT_SAVED_CALLS` for HTTP or a released client, which see no opt-outs.

    They pause a schedule by storing what they have read, so a call that opts out keeps doing so.
    """
    if isinstance(call, SetSchedule | Bind):
        if service.machine.may_have_declarations:
            await service.catch_up(deadline)
        if isinstance(call, Bind):
            call = _binding(call, service.machine)
        else:
            call = _schedule(call, service.machine)
    reply = await execute_as(grant, service, call, deadline, idempotency_key)
    if isinstance(reply, BindingList):
        return structs.replace(reply, bindings=[*map(without_opt_out, reply.bindings)])
    if isinstance(reply, ScheduleList):
        rows = [structs.replace(x, schedule=without_opt_out(x.schedule)) for x in reply.schedules]
        return structs.replace(reply, schedules=rows)
    return reply


def _task_of(schedule: Schedule) -> tuple[str, str | None]:
    name = (schedule.options and schedule.options.name) or function_of(schedule.payload)
    return schedule.queue, name


def _schedule(call: SetSchedule, machine: Machine) -> SetSchedule:
    new, entry = call.schedule, machine.schedules.get(call.name)
    if entry is None or limit_key_in(new) is not None:
        return call
    old = entry.schedule
    opts_out = limit_key_in(old) == UNLIMITED_KEY and _task_of(old) == _task_of(new)
    return structs.replace(call, schedule=with_opt_out(new)) if opts_out else call


def _binding(call: Bind, machine: Machine) -> Bind:
    old = machine.bindings.by_key.get(call.key)
    opts_out = old is not None and limit_key_in(old) == UNLIMITED_KEY
    return with_opt_out(call) if opts_out and limit_key_in(call) is None else call
