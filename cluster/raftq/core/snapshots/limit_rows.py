"""Dumps and loads the limits of tasks from entry version 12 on. Leases are counted on load."""

from collections.abc import Iterator
from itertools import islice
from typing import Final, TypeAlias

from msgspec import Struct

from raftq.core.limiting.gates import UNUSED, GateId, Scope, TenantId
from raftq.core.limiting.lanes import LaneId
from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.reservations import Overtaken
from raftq.core.limiting.task_names import Declaration
from raftq.core.queues.token_bucket import Bucket
from raftq.protocol.options import KeyLimit
from raftq.protocol.task_limits import NO_LIMIT

_NUMBERS_PER_ROW: Final = 10_000


class GateRow(Struct, array_like=True, frozen=True, tag=0):
    id: GateId
    limit: KeyLimit
    bucket: Bucket | None
    per_tenant: KeyLimit
    timer_ms: int | None


class TenantRow(Struct, array_like=True, frozen=True, tag=1):
    gate_id: GateId
    tenant: str
    override: KeyLimit | None
    bucket: Bucket | None
    timer_ms: int | None


class DeclarationRow(Struct, array_like=True, frozen=True, tag=2):
    queue: str
    name: str
    declaration: Declaration


class LaneRow(Struct, array_like=True, frozen=True, tag=3):
    """The lanes of a queue are listed in the order of their turns."""

    id: LaneId
    present: int
    delegate: int


class ShareRow(Struct, array_like=True, frozen=True, tag=4):
    """Some tasks of a share."""

    lane_id: LaneId
    tenant: str
    virtual: int
    is_open: bool
    numbers: list[int]


class ExemptScheduleRow(Struct, array_like=True, frozen=True, tag=5):
    name: str


class OvertakenRow(Struct, array_like=True, frozen=True, tag=6):
    """The tasks of a waitlist are listed in the order of their turns."""

    task: Overtaken
    gate_started_at_ms: int | None


class ReservationRow(Struct, array_like=True, frozen=True, tag=7):
    gate_id: GateId
    number: int
    ends_ms: list[tuple[Scope, int]]


LimiterRow: TypeAlias = (
    GateRow
    | TenantRow
    | DeclarationRow
    | LaneRow
    | ShareRow
    | ExemptScheduleRow
    | OvertakenRow
    | ReservationRow
)


def size_of_row(row: LimiterRow) -> int:
    return 100 + (5 * len(row.numbers) if isinstance(row, ShareRow) else 0)


def rows_of(limiter: Limiter) -> Iterator[LimiterRow]:
    for gate_id, gate in sorted(limiter.gates.items()):
        timer_ms = limiter.gate_timers.get(gate_id)
        yield GateRow(gate_id, gate.limit, gate.meter.bucket, gate.per_tenant, timer_ms)
        if gate.reserved_for:
            yield ReservationRow(gate_id, gate.reserved_for, list(gate.reserved.items()))
        for tenant in sorted({**gate.tenants, **gate.overrides}):
            bucket, override = gate.tenants.get(tenant, UNUSED).bucket, gate.overrides.get(tenant)
            timer_ms = limiter.tenant_timers.get(TenantId(gate_id, tenant))
            yield TenantRow(gate_id, tenant, override, bucket, timer_ms)
    for queue, declared in sorted(limiter.names.declared.items()):
        for name in sorted(declared):
            yield DeclarationRow(queue, name, declared[name])
    yield from map(ExemptScheduleRow, sorted(limiter.names.exempt_schedules))
    for queue in sorted(limiter.lanes.by_queue):
        for lane in limiter.lanes.of_queue(queue):
            yield LaneRow(lane.id, lane.present, lane.delegate)
            for tenant in sorted(lane.shares):
                share = lane.shares[tenant]
                numbers = share.numbers.ascending()
                while part := list(islice(numbers, _NUMBERS_PER_ROW)):
                    yield ShareRow(lane.id, tenant, share.virtual, share.is_open, part)
    for _, waitlist in sorted(limiter.reservations.waitlists.items()):
        for task in waitlist.tasks.values():
            yield OvertakenRow(task, waitlist.started_at_ms)


def restore_row(limiter: Limiter, row: LimiterRow) -> None:
    """Restore a row. Rows must arrive in the order of the dump."""
    match row:
        case GateRow():
            _restore_gate(limiter, row)
        case TenantRow():
            gate = limiter.gates[row.gate_id]
            if row.override is not None:
                gate.override(row.tenant, row.override)
                limiter.override_count += 1
            if row.bucket is not None:
                limiter.meter(gate, row.tenant).bucket = row.bucket
            limiter.tenant_timers.set(TenantId(gate.id, row.tenant), row.timer_ms)
        case DeclarationRow():
            limiter.names.declare(row.queue, row.name, row.declaration)
        case ExemptScheduleRow():
            limiter.names.exempt_schedules.add(row.name)
        case LaneRow():
            lane = limiter.lanes.create(row.id, tuple([limiter.gates[x] for x in row.id.gate_ids]))
            lane.present = row.present
            if row.delegate:
                limiter.lanes.set_delegate(lane, row.delegate)
        case ShareRow():
            _restore_share(limiter, row)
        case OvertakenRow():
            limiter.reservations.add(row.task).started_at_ms = row.gate_started_at_ms
        case ReservationRow():
            gate = limiter.gates[row.gate_id]
            gate.reserved_for = row.number
            gate.reserved.update(row.ends_ms)


def _restore_gate(limiter: Limiter, row: GateRow) -> None:
    gate = limiter.gate(row.id)
    gate.set(row.limit, row.per_tenant)
    gate.meter.bucket = row.bucket
    limiter.gate_timers.set(gate.id, row.timer_ms)
    if row.id.queue:
        limiter.names.add_override(gate.id)
        limiter.override_count += row.limit != NO_LIMIT
    else:
        limiter.limited_key_count += gate.is_limited


def _restore_share(limiter: Limiter, row: ShareRow) -> None:
    lane = limiter.lanes.get(row.lane_id)
    if lane is None or not row.numbers:
        raise ValueError(f"a share of {row.lane_id} has no lane or no tasks")
    share = lane.shares.get(row.tenant) or limiter.lanes.add_share(lane, row.tenant, row.virtual)
    for number in row.numbers:
        limiter.lanes.add(lane, share, number)
    if row.is_open:
        lane.restore_open(row.tenant, share)
