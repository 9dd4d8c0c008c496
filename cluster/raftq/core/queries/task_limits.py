"""Reports the limits of tasks, their use, and the tasks that they block."""

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial
from heapq import nsmallest
from typing import Final

from raftq.core.limiting.gates import UNUSED, Gate, GateId, Meter, tenant_limits
from raftq.core.limiting.lanes import Lane
from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.old_parking import OldParking
from raftq.core.state.table import Table
from raftq.core.tasks.task import (
    TaskRecord,
    is_resuming,
    limit_key_of,
    line_number_of,
    ready_since_ms,
    tenant_of,
)
from raftq.protocol import limits
from raftq.protocol.options import KeyLimit
from raftq.protocol.replies import LimitStatus, Reason
from raftq.protocol.task_limits import (
    UNLIMITED_KEY,
    Backlog,
    LimitedTask,
    LimitUse,
    Override,
    QueueLimits,
    SetOverride,
)

_UNITS: Final = ((limits.HOUR_MS, "h"), (limits.MINUTE_MS, "min"), (1_000, "s"), (1, "ms"))


def limit_statuses(table: Table) -> list[LimitStatus]:
    limiter = table.limiter
    if isinstance(limiter, OldParking):
        return [status for status in limiter.keys.statuses() if status.key != UNLIMITED_KEY]
    keys = sorted([gate_id.name for gate_id in limiter.gates if not gate_id.queue])
    return [_status(limiter, limiter.gates[GateId("", key)]) for key in keys]


def _status(limiter: Limiter, gate: Gate) -> LimitStatus:
    parked = sum([lane.parked for lane in limiter.lanes.of_gate(gate)])
    tasks = [
        LimitedTask(queue, name, declaration.is_default_queue)
        for queue, name in limiter.names.leading_to(gate.id)
        if not (declaration := limiter.names.declared[queue][name]).is_withdrawn
    ]
    return LimitStatus(gate.id.name, gate.limit, gate.meter.leased, parked, gate.per_tenant, tasks)


def _lanes_of(table: Table, queue: str) -> list[Lane]:
    return table.limiter.lanes.of_queue(queue) if isinstance(table.limiter, Limiter) else []


def parked_in(table: Table, queue: str) -> tuple[int, int | None]:
    """Return the number of a queue's parked tasks, and when the oldest one became ready."""
    return _parked(table, _lanes_of(table, queue))


def parked_by_limit(table: Table) -> dict[tuple[str, str], int]:
    """Count the parked tasks by their queue and by a description of their limits."""
    counts = Counter[tuple[str, str]]()
    for queue in table.limiter.lanes.by_queue if isinstance(table.limiter, Limiter) else ():
        for lane in _lanes_of(table, queue):
            limited = [_describe(gate.id) for gate in lane.gates if gate.is_limited]
            if limited and lane.parked:
                counts[queue, " and ".join(limited)] += lane.parked
    return counts


def _parked(table: Table, lanes: Iterable[Lane]) -> tuple[int, int | None]:
    if not (lanes := [lane for lane in lanes if lane.parked]):
        return 0, None
    oldest = table.task_in_line(min([lane.fronts.first() for lane in lanes]))
    return sum([lane.parked for lane in lanes]), ready_since_ms(oldest)


def queue_limits(table: Table, queue: str) -> QueueLimits:
    """Describe what blocks the tasks of a queue. This pauses if there are many tenants."""
    lanes = _lanes_of(table, queue)
    parked, oldest_at_ms = _parked(table, lanes)
    uses, use_count = _limit_uses(table, queue, lanes)
    overrides = [_override(table, override) for override in table.limiter.overrides_in(queue)]
    backlogs, backlog_count = _backlogs(table, queue, lanes)
    return QueueLimits(
        queue, parked, oldest_at_ms, uses, use_count, overrides, backlogs, backlog_count
    )


def _limit_uses(table: Table, queue: str, lanes: list[Lane]) -> tuple[list[LimitUse], int]:
    if not isinstance(limiter := table.limiter, Limiter):
        return [], 0
    lanes_by_key: dict[str, list[Lane]] = {}
    for lane in lanes:
        if not (gate := lane.gates[0]).id.queue and gate.is_limited:
            lanes_by_key.setdefault(gate.id.name, []).append(lane)
    names: dict[str, list[str]] = {}
    for name, declaration in sorted(limiter.names.declared.get(queue, {}).items()):
        is_relevant = declaration.is_default_queue or declaration.key in lanes_by_key
        if is_relevant and not declaration.is_withdrawn and limiter.is_set(declaration.key):
            names.setdefault(declaration.key, []).append(name)
    keys = {**names, **lanes_by_key}
    ranked = [(-sum([lane.parked for lane in lanes_by_key.get(key, ())]), key) for key in keys]
    uses: list[LimitUse] = []
    for _, key in nsmallest(limits.QUEUE_LIMITS_SHOWN_MAX, ranked):
        gate, parked = limiter.gates[GateId("", key)], _parked(table, lanes_by_key.get(key, ()))
        declared_by, leased = names.get(key, []), gate.meter.leased
        until_ms = max(gate.reserved.values(), default=None)
        uses.append(
            LimitUse(key, gate.limit, gate.per_tenant, declared_by, leased, *parked, until_ms)
        )
    return uses, len(keys)


def _override(table: Table, override: SetOverride) -> Override:
    limiter, tenant = table.limiter, override.fair_key
    assert isinstance(limiter, Limiter)
    gate = limiter.gates[GateId(override.queue, override.name)]
    lanes = limiter.lanes.of_gate(gate)
    if tenant is None:
        leased, parked = gate.meter.leased, sum([lane.parked for lane in lanes])
    else:
        leased = gate.tenants.get(tenant, UNUSED).leased
        parked = sum([_parked_of(table, lane, tenant) for lane in lanes if tenant in lane.shares])
    return Override(
        override.name, tenant, override.limit, leased, parked, gate.reserved.get(tenant)
    )


def _parked_of(table: Table, lane: Lane, tenant: str) -> int:
    has_delegate = lane.delegate != 0 and tenant_of(table.task_in_line(lane.delegate)) == tenant
    return len(lane.shares[tenant].numbers) - has_delegate


def _backlogs(table: Table, queue: str, lanes: list[Lane]) -> tuple[list[Backlog], int]:
    """Return the largest backlogs and the number of all. Entries may be applied meanwhile."""
    ready, parked = Counter[str](), Counter[str]()
    for lane in lanes:
        if lane.delegate:
            parked[tenant_of(table.task_in_line(lane.delegate))] -= 1
        for tenant in list(lane.shares):
            if (share := lane.shares.get(tenant)) is not None:
                parked[tenant] += len(share.numbers)
            table.spend(2)
    for tenant, count in table.queues[queue].ready_by_fair_key() if queue in table.queues else ():
        ready[tenant] += count
        table.spend(1)
    for tenant in ready:
        parked.setdefault(tenant, 0)
        table.spend(1)
    count = 0

    def ranks() -> Iterator[tuple[int, str]]:
        nonlocal count
        for tenant, parked_count in parked.items():
            if size := ready[tenant] + max(parked_count, 0):
                count += 1
                yield -size, tenant
            table.spend(2)

    largest = [tenant for _, tenant in nsmallest(limits.BACKLOGS_SHOWN_MAX, ranks())]
    if not any(largest):
        return [], 0
    return [Backlog(x or None, ready[x], max(parked[x], 0)) for x in largest], count


def limit_reasons(table: Table, task: TaskRecord) -> list[Reason]:
    """Explain why a task is parked: by each limit that is reached, or else by its turn."""
    limiter, now_ms = table.limiter, table.wall_now_ms
    if isinstance(limiter, OldParking):
        status = limiter.keys.status(limit_key_of(task) or "")
        return [_total_reason(GateId("", status.key), status.limit, status.leased)]
    gates, tenant = limiter.gates_of(task), tenant_of(task)
    if not gates:
        return []  # A change of the limits is being applied.
    free = partial(Meter.free, now_ms=now_ms, needs_token=not is_resuming(task))
    found = [
        _tenant_reason(gate, tenant, limit, meter)
        for gate, limit in tenant_limits(gates, tenant)
        if not free(meter := gate.tenants.get(tenant, UNUSED), limit)
    ]
    full = [gate for gate in gates if not free(gate.meter, gate.limit)]
    found += [_total_reason(gate.id, gate.limit, gate.meter.leased) for gate in full]
    if found:
        return found
    number = line_number_of(task)
    reserved = [x for x in gates if x.reserved_for != number and x.reserved.keys() & {None, tenant}]
    gate = (reserved or gates)[0]
    text = f"{_describe(gate.id)} admits a task, but others that waited for it go first"
    if reserved:
        seconds = -((now_ms - max(gate.reserved.values())) // 1_000)
        text = (
            f"the free capacity of {_describe(gate.id)} is reserved for up to {seconds} s, for a "
            "call that others have overtaken at its limits"
        )
    return [Reason("limit_key", text, {**_details(gate.id), "leased": gate.meter.leased})]


def _describe(gate_id: GateId) -> str:
    if gate_id.queue:
        return f"the override of task {gate_id.name!r}"
    return f"limit key {gate_id.name!r}"


def _details(gate_id: GateId) -> dict[str, int | str | list[str]]:
    return {"name" if gate_id.queue else "key": gate_id.name}


def _use(limit: KeyLimit, leased: int) -> str:
    parts = [f"{leased} of {limit.concurrency} slots are in use"] if limit.concurrency else []
    if (rate := limit.rate) is not None:
        tasks = "1 task" if rate.count == 1 else f"{rate.count} tasks"
        unit_ms, unit = next(each for each in _UNITS if not rate.per_ms % each[0])
        parts.append(f"at most {tasks} may start per {rate.per_ms // unit_ms} {unit}")
    return ", and ".join(parts) or f"{leased} of unlimited slots are in use"


def _total_reason(gate_id: GateId, limit: KeyLimit, leased: int) -> Reason:
    text = f"{_describe(gate_id)} is at its limit: {_use(limit, leased)}"
    rule = "override" if gate_id.queue else "limit_key"
    return Reason(rule, text, {**_details(gate_id), "leased": leased})


def _tenant_reason(gate: Gate, tenant: str, limit: KeyLimit, meter: Meter) -> Reason:
    subject = f"fair key {tenant!r} is at its limit"
    if not tenant:
        subject = "it has no fair key, and all such calls share one limit, which is reached"
    text = f"{subject} under {_describe(gate.id)}: {_use(limit, meter.leased)}"
    details = {**_details(gate.id), "fair_key": tenant, "leased": meter.leased}
    return Reason("fair_key_limit", text, details)
