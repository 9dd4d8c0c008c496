"""The invariants of the limits of tasks, checked by a full scan."""

from collections import Counter

from raftq.core.limiting.gates import GateId, TenantId, counts_tenant
from raftq.core.limiting.lanes import Lane
from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.old_parking import OldParking
from raftq.core.tasks.task import (
    READY,
    TaskRecord,
    is_parked,
    is_resuming,
    limit_key_of,
    line_number_of,
    tenant_of,
)
from raftq.protocol.task_limits import NO_LIMIT


def check_limiter(
    limiter: Limiter | OldParking, tasks: list[TaskRecord], holders: list[TaskRecord], now_ms: int
) -> None:
    """Check all `tasks`, of which `holders` have a lease that counts towards limits."""
    if isinstance(limiter, OldParking):
        _check_old_parking(limiter, tasks, holders)
        return
    _check_gates(limiter, holders)
    lanes = [lane for queue in limiter.lanes.by_queue for lane in limiter.lanes.of_queue(queue)]
    _check_places(limiter, lanes, tasks)
    open_counts = Counter(x.line for x in lanes for share in x.shares.values() if share.is_open)
    assert open_counts == limiter.lanes.open_counts, "a line miscounts its open shares"
    _check_reservations(limiter, now_ms)
    for lane in lanes:
        _check_progress(limiter, lane, now_ms)


def _check_old_parking(
    limiter: OldParking, tasks: list[TaskRecord], holders: list[TaskRecord]
) -> None:
    leased = Counter(limit_key_of(x) for x in holders if x.extras and x.extras.home.queue is None)
    parked = Counter(limit_key_of(task) for task in tasks if is_parked(task))
    for status in limiter.keys.statuses():
        key = status.key
        assert status.leased == leased.pop(key, 0), f"limit key {key} miscounts its leases"
        assert status.parked == parked.pop(key, 0), f"limit key {key} miscounts its parked tasks"
    assert not parked and leased.keys() <= {None}, "a limit key is not known"


def _check_gates(limiter: Limiter, holders: list[TaskRecord]) -> None:
    leased, totals = Counter[tuple[GateId, str]](), Counter[GateId]()
    for task in holders:
        gates, tenant = limiter.gates_of(task), tenant_of(task)
        totals.update(limiter.names.gates_of(task))
        leased.update((x.id, tenant) for x in gates if counts_tenant(x, gates, tenant))
    for gate in limiter.gates.values():
        for tenant, meter in gate.tenants.items():
            assert meter.leased == leased.pop((gate.id, tenant), 0), f"{gate.id} miscounts a tenant"
            has_timer = limiter.tenant_timers.get(TenantId(gate.id, tenant)) is not None
            assert meter.leased or has_timer, f"a tenant of {gate.id} would never be evicted"
        total = totals.pop(gate.id, 0)
        assert gate.meter.leased == total, f"{gate.id} miscounts its leases"
        is_needed = gate.is_limited or gate.id in limiter.lanes.by_gate
        assert is_needed or total, f"{gate.id} is unused"
        assert is_needed or not limiter.names.leading_to(gate.id), f"{gate.id} keeps its names"
    assert not leased and not totals, "a lease is not counted"
    for key, _ in limiter.tenant_timers.rows():
        assert key.tenant in limiter.gates[key.gate_id].tenants, "an evicted tenant has a timer"
    assert all(GateId("", key) in limiter.gates for key in limiter.names.by_key), "a stale name"
    overrides = [
        len(x.overrides) + (x.limit != NO_LIMIT) for x in limiter.gates.values() if x.id.queue
    ]
    assert limiter.override_count == sum(overrides), "overrides are miscounted"
    assert limiter.limited_key_count == sum(
        x.is_limited for x in limiter.gates.values() if not x.id.queue
    )
    assert limiter.tenant_count == sum(len(x.tenants) for x in limiter.gates.values()), (
        "tenants are miscounted"
    )


def _check_places(limiter: Limiter, lanes: list[Lane], tasks: list[TaskRecord]) -> None:
    """Each parked task and each delegate is in the share of its tenant, in its own lane."""
    waiting = {line_number_of(x): x for x in tasks if x.state is READY or is_parked(x)}
    _check_resuming(limiter, lanes, {number for number, x in waiting.items() if is_resuming(x)})
    for lane in lanes:
        assert lane.size == sum(len(x.numbers) for x in lane.shares.values()) > 0
        assert sorted(lane.fronts) == sorted(x.numbers.first() for x in lane.shares.values())
        assert lane.open_count == sum(x.is_open for x in lane.shares.values())
        assert all(limiter.gates.get(gate.id) is gate for gate in lane.gates), "a stale gate"
        for tenant, share in lane.shares.items():
            for number in share.numbers:
                task = waiting.pop(number)
                assert limiter.lane_of(task) is lane and tenant_of(task) == tenant, "a wrong lane"
                assert (task.state is READY) == (number == lane.delegate), "a wrong delegate"
        assert lane.delegate not in waiting, "a delegate has no place in its lane"
    assert not any(map(is_parked, waiting.values())), "a parked task is in no lane"
    assert limiter.lanes.task_count == sum(x.size for x in lanes), "parked tasks are miscounted"
    assert limiter.lanes.share_count == sum(len(x.shares) for x in lanes), "shares are miscounted"


def _check_resuming(limiter: Limiter, lanes: list[Lane], resuming: set[int]) -> None:
    in_lanes: set[int] = set()
    for lane in lanes:
        found = {x: resuming.intersection(share.numbers) for x, share in lane.shares.items()}
        found = {tenant: numbers for tenant, numbers in found.items() if numbers}
        assert found == {x: set(lane.resuming[x]) for x in lane.resuming}, "a wrong resuming task"
        fronts = [min(found[tenant]) for tenant in found if lane.shares[tenant].is_open]
        assert sorted(lane.resuming_fronts) == sorted(fronts), "a wrong first resuming task"
        in_lanes.update(*found.values())
    assert limiter.lanes.resuming == in_lanes, "resuming tasks are miscounted"


def _check_reservations(limiter: Limiter, now_ms: int) -> None:
    reservations = limiter.reservations
    listed = {
        number: record
        for gate_id, waitlist in reservations.waitlists.items()
        for number, record in waitlist.tasks.items()
        if record.gate_id == gate_id
    }
    assert listed == reservations.overtaken, "an overtaken task is not in its waitlist"
    assert all(x.tasks for x in reservations.waitlists.values()), "a waitlist is empty"
    for number, record in listed.items():
        lane = reservations.lane_of(record)
        assert number in set(lane.shares[record.tenant].numbers), "an overtaken task has left"
        assert record.gate_id in lane.id.gate_ids, "a wrong gate"
    for gate in limiter.gates.values():
        assert gate.reserved_for or not gate.reserved, f"{gate.id} is reserved for no task"
        if gate.reserved_for:
            gates = reservations.lane_of(listed[gate.reserved_for]).gates
            assert all(x.reserved_for == gate.reserved_for for x in gates) and gate in gates
            ends_ms = [end_ms for x in gates for end_ms in x.reserved.values()]
            assert ends_ms and min(ends_ms) > now_ms, f"a reservation of {gate.id} has not ended"


def _check_progress(limiter: Limiter, lane: Lane, now_ms: int) -> None:
    """No task is stranded: it waits for a lease to end, for a timer or for a delegate."""
    for tenant, share in lane.shares.items():
        timers = [limiter.tenant_timers.get(TenantId(gate.id, tenant)) for gate in lane.gates]
        if any(at_ms is not None and at_ms <= now_ms for at_ms in timers):
            continue  # The next entry updates the share.
        assert share.is_open == lane.admits_tenant(tenant, now_ms), "a stale share"
        for gate, at_ms in zip(lane.gates, timers, strict=True):
            meter = gate.tenants.get(tenant)
            limit, is_reserved = gate.limit_of(tenant), tenant in gate.reserved
            token_at_ms = meter and meter.token_at_ms(limit, now_ms, is_reserved=is_reserved)
            assert token_at_ms in (None, at_ms), "a tenant waits for a token without a timer"
    for gate in lane.gates:
        assert limiter.gate_timers.get(gate.id) == gate.due_ms(now_ms), (
            f"{gate.id} has a wrong timer"
        )
    if lane.first_admitted(now_ms):
        rotations = [limiter.lanes.by_gate[gate.id][lane.line] for gate in lane.gates]
        assert any(x.delegating for x in rotations), f"the lane {lane.id} is stranded"
