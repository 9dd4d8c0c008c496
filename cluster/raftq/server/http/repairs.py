"""Plans and requests the repair of a dead durable task, as `Client.repair` does natively."""

from contextlib import suppress

from msgspec import Struct

from raftq.protocol import limits, repairs
from raftq.protocol.calls import TaskCall
from raftq.protocol.commands import Signal
from raftq.protocol.errors import Conflict, RequestError
from raftq.protocol.fields import TimeoutMs
from raftq.protocol.history import RetryTask
from raftq.protocol.replies import Reply, TaskStatus
from raftq.protocol.steps import REPAIR_SIGNAL, StepList, StepsCall
from raftq.server.http.handler import Handler, deadline_in
from raftq.server.scopes import execute_as


class RepairBody(Struct, frozen=True, forbid_unknown_fields=True):
    """POST /v1/tasks/{id}/repair. Have a person read the plan first, because the worker's check
    can miss a refund."""

    confirmation: str
    timeout_ms: TimeoutMs = limits.TIMEOUT_MS_DEFAULT


async def read_plan(handler: Handler, task_id: bytes, timeout_ms: int) -> repairs.RepairPlan:
    task = await handler.ask_unkeyed(TaskCall(task_id), TaskStatus, timeout_ms)
    records = await handler.ask_unkeyed(StepsCall(task_id), StepList, timeout_ms)
    return repairs.plan_repair(task, records)


async def request_repair(handler: Handler, task_id: bytes, body: RepairBody) -> Reply:
    key, context = handler.request_key(), handler.context
    try:
        plan = await read_plan(handler, task_id, body.timeout_ms)
        value = repairs.signal_value(plan, body.confirmation)
    except Conflict:
        if key is not None:
            # An earlier request with this key may have used the plan. The retry of a task that
            # does not exist changes nothing, and returns the response that is stored for the key.
            lookup, deadline = RetryTask(context.new_id()), deadline_in(body.timeout_ms)
            with suppress(RequestError):
                return await execute_as(handler.grant, context.service, lookup, deadline, key)
        raise
    await handler.execute(Signal(task_id, REPAIR_SIGNAL, value), body.timeout_ms, is_keyed=False)
    return await handler.execute(RetryTask(task_id), body.timeout_ms)
