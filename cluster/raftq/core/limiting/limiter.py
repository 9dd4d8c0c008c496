"""Decides which tasks must wait for a limit, and when they may start.

Limits are checked only when a task is about to be leased. A task that must wait is *parked*: it
leaves its line, so that it does not block the tasks behind it, and enters a lane. It must wait if
one of its gates admits no task, or if it would overtake parked tasks. Only a lease is charged to
the gates, to their meters for the tenant and to the lane's turn, all at once.

No parked task is stranded, because of two invariants:

- If all gates of a lane admit a task of an open share, then one of its gates has a delegate in the
  lane's queue and priority. Whenever a delegate leaves, its gates choose the next one.
- A gate or a share that waits for a rate token has a timer, and so does a reservation.
"""

from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from typing import Final

from raftq.core.limiting.gates import (
    Gate,
    GateId,
    Meter,
    TenantId,
    counts_tenant,
    tenant_free,
    tenant_limits,
    total_free,
)
from raftq.core.limiting.lanes import Lane, LaneId, Lanes, Line, Rotation
from raftq.core.limiting.reservations import Claim, Overtaken, Reservations
from raftq.core.limiting.task_names import TaskNames
from raftq.core.queues.fair_line import STEP
from raftq.core.queues.timers import KeyedTimers
from raftq.core.tasks.task import TaskRecord, is_parked, is_resuming, line_number_of, tenant_of
from raftq.protocol import limits
from raftq.protocol.options import QueueSettings
from raftq.protocol.task_limits import NO_LIMIT, SetOverride

_EVICTION_INTERVAL_MS: Final = 1_000
"""Idle tenants are evicted at multiples of this, so that they need few log entries."""
_FEW_LANES: Final = 4


def _is_any_limited(gates: tuple[Gate, ...]) -> bool:
    return bool(gates) and (gates[0].is_limited or gates[-1].is_limited)  # There are at most two.


def _oldest_first(lines: dict[Line, Rotation]) -> list[Line]:
    """Sort lines by the next task of their first lane."""

    def rank(line: Line) -> tuple[int, Line]:
        lane = next(iter(lines[line].lanes.values()))
        return lane.first() if lane.open_count else 0, line

    return sorted(lines, key=rank)


class Limiter:
    """The limits of tasks from entry version 12 on. `core.commands.task_limits` changes them.

    Args:
        now_ms: Returns the wall time.
        task_at: Returns the task with a line number.
        slot_holders: Returns the tasks whose leases count towards limits, and may pause if told so.
        settings: Returns the settings of a queue.
        unpark: Makes the parked task with a line number ready.
        notify: Reports that more tasks of a queue can be leased.
        spend: Counts microseconds of work, and may pause.
    """

    def __init__(
        self,
        *,
        now_ms: Callable[[], int],
        task_at: Callable[[int], TaskRecord],
        slot_holders: Callable[[bool], Iterable[TaskRecord]],
        settings: Callable[[str], QueueSettings],
        unpark: Callable[[int], None],
        notify: Callable[[str], None],
        spend: Callable[[int], None],
    ) -> None:
        self._now_ms = now_ms
        self._task_at = task_at
        self._slot_holders = slot_holders
        self._settings = settings
        self._unpark = unpark
        self._notify = notify
        self._spend = spend
        self.gates: dict[GateId, Gate] = {}
        """The gates that have a limit, a lease or a lane."""
        self.names = TaskNames()
        self.lanes = Lanes()
        self.reservations = Reservations(
            self.lanes, now_ms=now_ms, task_at=task_at, settings=settings
        )
        self.gate_timers = KeyedTimers[GateId]()
        self.tenant_timers = KeyedTimers[TenantId]()
        """When a waiting tenant gets its next token, or else when an idle one is evicted."""
        self.limited_key_count = self.override_count = self.tenant_count = 0

    # Questions about a task

    def limits_names_in(self, queue: str) -> bool:
        """Return whether a task of a queue can have a gate without having a limit key."""
        return queue in self.names.declared or queue in self.names.overridden

    def counts(self, task: TaskRecord) -> bool:
        """Return whether a task's lease is counted at a gate."""
        return bool(self.names.gates_of(task))

    def gates_of(self, task: TaskRecord) -> tuple[Gate, ...]:
        """Return those gates of a task that exist. A missing one would admit it."""
        gate_ids = self.names.gates_of(task)
        if len(gate_ids) == 1:
            gate = self.gates.get(gate_ids[0])
            return () if gate is None else (gate,)
        return tuple(filter(None, map(self.gates.get, gate_ids)))

    def is_limited(self, task: TaskRecord) -> bool:
        return _is_any_limited(self.gates_of(task))

    def has_concurrency_limit(self, task: TaskRecord) -> bool:
        tenant = tenant_of(task)
        return any(
            x.limit.concurrency or x.limit_of(tenant).concurrency for x in self.gates_of(task)
        )

    def admits(self, task: TaskRecord, *, needs_token: bool = True) -> bool:
        gates = self.gates_of(task)
        return not gates or self._admit(gates, tenant_of(task), needs_token)

    def _admit(self, gates: tuple[Gate, ...], tenant: str, needs_token: bool) -> bool:
        now_ms = self._now_ms()
        if not total_free(gates, now_ms, needs_token=needs_token):
            return False
        if not (gates[0].limits_tenants or gates[-1].limits_tenants):
            return True
        return tenant_free(gates, tenant, now_ms, needs_token=needs_token) > 0

    def _lane_for(self, task: TaskRecord) -> Lane | None:
        if (rotation := self.lanes.by_queue.get(task.queue)) is None:
            return None
        return rotation.lanes.get(LaneId(task.queue, task.priority, self.names.gates_of(task)))

    def lane_of(self, task: TaskRecord) -> Lane | None:
        """Return the lane in which a waiting task has a place, if any."""
        if is_parked(task):
            return self._lane_for(task)
        return self.lanes.by_delegate.get(line_number_of(task))

    def must_wait(self, task: TaskRecord, *, is_front: bool) -> bool:
        """Return whether a task that is about to be leased must be parked instead.

        A task that is not taken from the front may overtake. So may one that resumes after a wait,
        because it needs no token, unless it would take the last slot from a delegate.
        """
        delegating = self.lanes.by_delegate.get(line_number_of(task))
        if not _is_any_limited(gates := delegating.gates if delegating else self.gates_of(task)):
            return False
        if delegating and (number := gates[0].reserved_for):
            record = self.reservations.overtaken[number]
            if number == delegating.delegate:
                return not self.reservations.is_admitted(record)
            if record.lane_id == delegating.id and self.reservations.is_admitted(record):
                return True  # The task with the reservation becomes the delegate instead.
        tenant, needs_token = tenant_of(task), not is_resuming(task)
        if not self._admit(gates, tenant, needs_token):
            return True
        if delegating or not is_front or task.queue not in self.lanes.by_queue:
            return False
        if not needs_token:
            is_last_slot = total_free(gates, self._now_ms(), needs_token=False) == 1
            return is_last_slot and self.delegate_ahead_of(task) != 0
        lane = self._lane_for(task)
        return (lane is not None and tenant in lane.shares) or self.delegate_ahead_of(task) != 0

    def claim_against(self, task: TaskRecord, in_turn: TaskRecord) -> Claim | None:
        """Return the reservation for which a task that need not wait must be parked, if any."""
        if not self.reservations.overtaken:
            return None
        gates = [self.gates.get(x) or Gate(x) for x in self.names.gates_of(task)]
        return self.reservations.claim_against(task, tuple(gates), in_turn)

    def delegate_ahead_of(self, task: TaskRecord) -> int:
        """Return the oldest delegate that shares a gate, queue and priority with a task, or 0."""
        line = (task.queue, task.priority)
        rotations = filter(None, [self.lanes.rotation(x, line) for x in self.gates_of(task)])
        return min([lane.delegate for x in rotations for lane in x.delegating], default=0)

    def reserving_delegate(self, task: TaskRecord) -> int:
        """Return the delegate to which a task that was just parked passes its worker, or 0.

        Its lane is in the same queue, and has an admitted task that has reserved at a shared gate.
        """
        reservations = self.reservations
        for gate in self.gates_of(task) if reservations.overtaken else ():
            record = reservations.overtaken.get(gate.reserved_for)
            if record and record.lane_id.queue == task.queue and reservations.is_admitted(record):
                return reservations.lane_of(record).delegate
        return 0

    def parking_costs_turn(self, task: TaskRecord) -> bool:
        """Return whether parking a task from the front is charged to its fair key in the queue.

        If it never were, one backlog would hide the other tenants until all of it is parked. If it
        always were, it would hide the same tenant's unlimited tasks.
        """
        lane = self._lane_for(task)
        if lane is None or lane.delegate == line_number_of(task) or is_resuming(task):
            return False
        share = lane.shares.get(tenant_of(task))
        return share is not None and not len(share.numbers) % limits.PARKED_PER_TURN

    def leasable_after_delegates(self, queue: str) -> int:
        """Estimate how many parked tasks could follow the delegates of a queue at once."""
        rotation, count = self.lanes.by_queue.get(queue), 0
        if rotation is None or len(rotation.delegating) > limits.PARKED_PER_TURN:
            return 0  # With so many ready tasks, a better estimate is not worth its time.
        now_ms = self._now_ms()
        for lane in rotation.delegating:
            tenant = tenant_of(self._task_at(lane.delegate))
            per_share = max(tenant_free(lane.gates, tenant, now_ms), 1)
            free = min(total_free(lane.gates, now_ms), lane.open_count * per_share, lane.size)
            count += max(free - 1, 0)
        return count

    # The events in the life of a task

    def park(self, task: TaskRecord, claim: Claim | None = None) -> None:
        """Put a task that has just been blocked into its lane. A delegate keeps its place."""
        displaced = self.reservations.reserve(claim) if claim else []
        if (lane := self.lanes.by_delegate.get(line_number_of(task))) is not None:
            self.lanes.clear_delegate(lane)
        changed = None if lane else self.add_to_lane(task)
        if changed or claim or (lane is not None and lane.gates[0].reserved_for):
            self._update(self.gates_of(task), tenant_of(task))
        elif lane is not None:
            now_ms = self._now_ms()
            for gate, rotation in zip(lane.gates, lane.rotations[1:], strict=True):
                if self._has_room(gate, now_ms):  # Visiting its other lines is quadratic.
                    self._choose_delegate(rotation, lane.line, now_ms)
        for record in displaced:
            self._update(self.reservations.lane_of(record).gates, record.tenant)

    def add_to_lane(self, task: TaskRecord) -> Lane | None:
        """Give a parked task its place, and return the lane if its gates need an update."""
        if (lane := self._lane_for(task)) is None:
            gate_ids = self.names.gates_of(task)
            lane_id = LaneId(task.queue, task.priority, gate_ids)
            lane = self.lanes.create(lane_id, tuple(map(self.gate, gate_ids)))
        tenant, number = tenant_of(task), line_number_of(task)
        is_new = tenant not in lane.shares
        if is_new:
            self.lanes.add_share(lane, tenant, lane.present + self._step(lane, tenant))
        self.lanes.add(lane, share := lane.shares[tenant], number)
        if is_resuming(task):
            self.lanes.mark_resuming(lane, tenant, number)
        elif not is_new:
            return None
        lane.set_open(tenant, share, lane.admits_tenant(tenant, self._now_ms()))
        return lane

    def _step(self, lane: Lane, tenant: str) -> int:
        return STEP // self._settings(lane.id.queue).fair_weights.get(tenant, 1)

    def remove(self, task: TaskRecord) -> None:
        """Remove a task that is parked or has left its line, other than for a lease."""
        if (lane := self.lane_of(task)) is not None:
            self._leave(lane, tenant_of(task), line_number_of(task))

    def _leave(self, lane: Lane, tenant: str, number: int) -> None:
        self._remove(lane, tenant, number)
        self._update(lane.gates, tenant)

    def _remove(self, lane: Lane, tenant: str, number: int) -> None:
        self.reservations.discard(number)
        self.lanes.remove(lane, tenant, number)

    def hand_over(self, task: TaskRecord) -> Lane | None:
        """Return the lane of a debounced call whose successor inherits its line number."""
        return self.lane_of(task)

    def take_over(self, task: TaskRecord, lane: Lane) -> bool:
        """Return whether a call belongs in the lane of its predecessor, or else free the place."""
        if self._lane_for(task) is lane:
            return True
        self._leave(lane, tenant_of(task), line_number_of(task))
        return False

    def take(self, task: TaskRecord, *, needs_token: bool) -> None:
        """Charge the lease that a task has just been granted."""
        lane, tenant = self.lanes.by_delegate.get(line_number_of(task)), tenant_of(task)
        if not (gates := lane.gates if lane else tuple(map(self.gate, self.names.gates_of(task)))):
            return
        lines = self.lanes.by_gate.get(gates[0].id, ())
        has_other_lines = len(lines) > ((task.queue, task.priority) in lines)
        if has_other_lines or self.names.overridden or self.reservations.overtaken:
            self.reservations.discard(line_number_of(task))
            self.reservations.note_start(task, gates, needs_token=needs_token)
        # Turns share out tokens too, so a task that passes an empty bucket takes none.
        is_turn = needs_token or total_free(gates, self._now_ms()) > 0
        self._count(gates, tenant, 1)
        limits_tenants = gates[0].limits_tenants or gates[-1].limits_tenants
        if needs_token:
            now_ms = self._now_ms()
            for gate in gates:
                gate.meter.take_token(gate.limit, now_ms)
            for gate, limit in tenant_limits(gates, tenant) if limits_tenants else ():
                if limit.rate is not None:
                    self.meter(gate, tenant).take_token(limit, now_ms)
        if lane is not None and is_turn:
            if limits_tenants and (share := lane.shares[tenant]).virtual >= lane.present:
                # Closing it at the front leaves no obsolete entry. `_update` may open it again,
                # which would take the credit of a share that is behind the present.
                lane.set_open(tenant, share, False)
            self.lanes.charge(lane, tenant, self._step(lane, tenant))
        if lane is not None:
            self.lanes.remove(lane, tenant, lane.delegate)
        self._update(gates, tenant)

    def release(self, task: TaskRecord) -> None:
        """Free the slots of a lease."""
        if gates := self.gates_of(task):
            self._count(gates, tenant := tenant_of(task), -1)
            self._update(gates, tenant)

    def release_without_unparking(self, task: TaskRecord) -> bool:
        """Free the slots of a lease if that cannot change another task, and return whether it did.

        That is so if each of its gates has a delegate wherever it has parked tasks. A batch of acks
        cannot pause, so this also declines if a gate has many lanes to visit.
        """
        if not (gates := self.gates_of(task)):
            return True
        for gate in gates:
            lines = self.lanes.by_gate.get(gate.id, {})
            if not gate.is_limited or gate.reserved_for or len(lines) > _FEW_LANES:
                return False
            for rotation in lines.values():
                if not rotation.delegating or len(rotation.lanes) > _FEW_LANES:
                    return False
        self._count(gates, tenant := tenant_of(task), -1)
        self._update(gates, tenant)
        return True

    def count_lease(self, task: TaskRecord) -> tuple[Gate, ...]:
        """Count a task's slots without taking a token, and return its gates."""
        gates = tuple(map(self.gate, self.names.gates_of(task)))
        self._count(gates, tenant_of(task), 1)
        return gates

    def _count(self, gates: tuple[Gate, ...], tenant: str, change: int) -> None:
        for gate in gates:
            self._count_at(gate, gates, tenant, change)

    def _count_at(self, gate: Gate, gates: tuple[Gate, ...], tenant: str, change: int) -> None:
        gate.meter.leased += change
        if len(gates) == 1 or counts_tenant(gate, gates, tenant):
            meter = gate.tenants.get(tenant) or self.meter(gate, tenant)
            meter.leased += change
            if not meter.leased and meter.bucket is None:
                self._evict_tenant(gate, tenant)

    def gate(self, gate_id: GateId) -> Gate:
        """Return a gate, and create it if necessary."""
        gate = self.gates.get(gate_id)
        if gate is None:
            gate = self.gates[gate_id] = Gate(gate_id)
        return gate

    def meter(self, gate: Gate, tenant: str) -> Meter:
        """Return the meter of a tenant, and create it if necessary."""
        meter = gate.tenants.get(tenant)
        if meter is None:
            meter = gate.tenants[tenant] = Meter()
            self.tenant_count += 1
        return meter

    # Restoring the invariants

    def _update(self, gates: tuple[Gate, ...], tenant: str) -> None:
        for gate in gates:
            if gate.limits_tenants:
                self.update_tenant(gate, tenant)
        for gate in gates:
            self.update_gate(gate)

    def update_tenant(self, gate: Gate, tenant: str) -> None:
        """Open or close a tenant's shares, and set its timer. Call `update_gate` afterwards."""
        now_ms, is_waiting = self._now_ms(), False
        for lane in self.lanes.of_gate(gate):
            if (share := lane.shares.get(tenant)) is not None:
                lane.set_open(tenant, share, lane.admits_tenant(tenant, now_ms))
                is_waiting = True
        if (meter := gate.tenants.get(tenant)) is None:
            return
        limit, is_reserved = gate.limit_of(tenant), tenant in gate.reserved
        due_ms = meter.token_at_ms(limit, now_ms, is_reserved=is_reserved) if is_waiting else None
        if due_ms is None and not meter.leased:
            rate, bucket = limit.rate, meter.bucket
            if rate and bucket and (full_at_ms := bucket.at_capacity_ms(rate)) > now_ms:
                due_ms = full_at_ms + -full_at_ms % _EVICTION_INTERVAL_MS
            else:  # It equals a new meter.
                self._evict_tenant(gate, tenant)
        if due_ms or self.tenant_timers.heap:
            self.tenant_timers.set(TenantId(gate.id, tenant), due_ms)

    def _evict_tenant(self, gate: Gate, tenant: str) -> None:
        del gate.tenants[tenant]
        self.tenant_count -= 1
        if not gate.tenants:
            gate.tenants.clear()  # A dictionary does not shrink when its items are deleted.

    def update_gate(self, gate: Gate) -> None:
        """Set a gate's timer and choose its missing delegates, or remove it if it is unused."""
        if gate.reserved_for:
            self._review_reservations(self.reservations.overtaken[gate.reserved_for])
        lines = self.lanes.by_gate.get(gate.id)
        if lines is None:
            self.gate_timers.disarm(gate.id)
            if not gate.is_limited:
                self._retire(gate)
            return
        now_ms = self._now_ms()
        if gate.limit.rate is not None or gate.reserved or self.gate_timers.heap:
            self.gate_timers.set(gate.id, gate.due_ms(now_ms))
        if self._has_room(gate, now_ms):
            # Waiting workers are served in this order, so no queue may always come first.
            for line in _oldest_first(lines) if len(lines) > 1 else lines:
                self._choose_delegate(lines[line], line, now_ms)

    def _review_reservations(self, record: Overtaken) -> None:
        """Apply what has happened to a task with reservations. It is next once it is admitted."""
        lane, is_changed = self.reservations.lane_of(record), self.reservations.review(record)
        is_waiting = lane.gates[0].reserved_for and not lane.delegate
        if is_waiting and self.reservations.is_admitted(record):
            self.lanes.set_delegate(lane, record.number)
            self._unpark(record.number)
        if is_changed:
            self._update(lane.gates, record.tenant)

    def _has_room(self, gate: Gate, now_ms: int) -> bool:
        """Return False only if a gate admits none of its parked tasks."""
        free = gate.meter.free(gate.limit, now_ms, needs_token=not self.lanes.resuming)
        return free > (None in gate.reserved)

    def _choose_delegate(self, rotation: Rotation, line: Line, now_ms: int) -> None:
        """Give a gate a delegate in a line, from the first lane in turn that could start a task.

        A lane with two gates must be next at both. If it is not, the other gate's next lane gets a
        delegate instead, because the two would compete in the queue, where one could always win.
        """
        if rotation.delegating:
            self._notify(line[0])  # More tasks may be able to follow the delegate now.
            return
        for lane in rotation.lanes.values():
            if len(lane.gates) == 1 and not self.lanes.resuming:  # The caller has checked the gate.
                number = lane.open_count and lane.first()
            else:
                number = lane.first_admitted(now_ms)
            if not number:
                continue
            first = lane
            if len(lane.gates) > 1:
                other = next(x for x in lane.rotations[1:] if x is not rotation)
                first = next(
                    x for x in other.lanes.values() if x.delegate or x.first_admitted(now_ms)
                )
                number = first.first_admitted(now_ms)
            if not first.delegate:
                self.lanes.set_delegate(first, number)
                self._unpark(first.delegate)
            if first is lane:
                return

    def _retire(self, gate: Gate) -> None:
        """Detach the task names from a gate without limits and lanes, and remove it if unused."""
        if names := self.names.leading_to(gate.id):
            for task in self._holders_among(set(names), may_pause=False):
                gates = self.gates_of(task)
                has_own_key = task.extras is not None and task.extras.options.limit_key is not None
                if gate in gates and (gate.id.queue or not has_own_key):
                    self._count_at(gate, gates, tenant_of(task), -1)
            self.names.remove(gate.id)
        if not gate.meter.leased:
            self.gates.pop(gate.id, None)

    def _holders_among(
        self, names: Collection[tuple[str, str]], *, may_pause: bool
    ) -> list[TaskRecord]:
        holders = [x for x in self._slot_holders(may_pause) if (x.queue, x.label.name) in names]
        return sorted(holders, key=line_number_of)

    # Changes of the limits

    @contextmanager
    def regrouping(self, names: Collection[tuple[str, str]], lanes: list[Lane]) -> Generator[None]:
        """Move leases and parked tasks after a change that gives some names other limits.

        `lanes` must include all in which the gates of a task change. None may lose its last gate.
        """
        holders = [
            (task, self.gates_of(task)) for task in self._holders_among(names, may_pause=True)
        ]
        for task, before in holders:
            self._count(before, tenant_of(task), -1)
        yield
        changed: dict[tuple[GateId, str], Gate] = {}
        for task, before in holders:
            for gate in (*before, *self.count_lease(task)):
                changed[gate.id, tenant_of(task)] = gate
        for lane in lanes:
            for tenant in list(lane.shares):  # The order has no effect: all enter the same lane.
                for gate in self._regroup_share(lane, tenant):
                    changed[gate.id, tenant] = gate
        gates: dict[GateId, Gate] = {}
        while changed:
            (_, tenant), gate = changed.popitem()
            gates[gate.id] = gate
            self.update_tenant(gate, tenant)
            self._spend(10)
        for _, gate in sorted(gates.items()):
            self.update_gate(gate)
            self._spend(5)

    @contextmanager
    def recounting(self, gate: Gate) -> Generator[None]:
        """Count the overridden leases of a limit key again after its limit per tenant changes."""
        tasks = self._slot_holders(True) if self.override_count else ()
        holders = [(x, tenant_of(task)) for task in tasks if gate in (x := self.gates_of(task))]
        for gates, tenant in holders:
            self._count_at(gate, gates, tenant, -1)
        yield
        for gates, tenant in holders:
            self._count_at(gate, gates, tenant, 1)

    def _regroup_share(self, lane: Lane, tenant: str) -> list[Gate]:
        """Move the tasks that have other gates now, and return the gates that need an update."""
        gates: dict[GateId, Gate] = {}
        for number in lane.shares[tenant].numbers.ascending():
            task = self._task_at(number)
            if self.names.gates_of(task) != lane.id.gate_ids:
                is_delegate = lane.delegate == number
                self._remove(lane, tenant, number)
                changed = None if is_delegate else self.add_to_lane(task)  # That stays ready.
                for gate in (*lane.gates, *(changed.gates if changed else ())):
                    gates[gate.id] = gate
                self._spend(15)
            self._spend(5)
        return list(gates.values())

    def after_change(self, gate: Gate) -> None:
        """Apply a gate's new limits, and make some of the tasks that have none left ready."""
        unparked: dict[str, int] = {}
        for lane in self.lanes.of_gate(gate):
            queue, is_free = lane.id.queue, not _is_any_limited(lane.gates)
            while is_free and lane.size and unparked.get(queue, 0) < limits.PARKED_PER_COMMAND_MAX:
                unparked[queue] = unparked.get(queue, 0) + 1
                self._dismiss_first(lane)
                self._spend(10)
            for other in lane.gates if is_free else ():
                if other is not gate:
                    self.update_gate(other)
        self.update_gate(gate)

    def _dismiss_first(self, lane: Lane) -> None:
        number = lane.delegate or lane.first()
        if not lane.delegate:
            self._unpark(number)
        tenant = tenant_of(self._task_at(number))
        self.lanes.charge(lane, tenant, self._step(lane, tenant))
        self._remove(lane, tenant, number)

    def end_reservations_of(self, queue: str) -> None:
        """End the reservations of a queue that has been paused."""
        for lane in self.lanes.of_queue(queue):
            record = self.reservations.overtaken.get(lane.gates[0].reserved_for)
            if record is not None and record.lane_id == lane.id:
                self.reservations.discard(record.number)
                self._update(lane.gates, record.tenant)
            self._spend(1)

    def is_set(self, key: str) -> bool:
        gate = self.gates.get(GateId("", key))
        return gate is not None and gate.is_limited

    def overrides_in(self, queue: str) -> list[SetOverride]:
        """Return the commands that would set the overrides of a queue, by name and fair key."""
        overrides: list[SetOverride] = []
        for name, gate_id in sorted(self.names.overridden.get(queue, {}).items()):
            gate = self.gates[gate_id]
            if gate.limit != NO_LIMIT:
                overrides.append(SetOverride(queue, name, gate.limit))
            for tenant, limit in sorted(gate.overrides.items()):
                overrides.append(SetOverride(queue, name, limit, tenant))
        return overrides

    # Time

    def next_ms(self) -> int | None:
        if not (self.tenant_timers.heap or self.gate_timers.heap):
            return None
        due_times = (self.gate_timers.next_ms(), self.tenant_timers.next_ms())
        return min([each for each in due_times if each is not None], default=None)

    def advance(self) -> None:
        """Process the timers that are due. Later entries continue if there are many tenants."""
        if not (self.tenant_timers.heap or self.gate_timers.heap):
            return
        now_ms, updated = self._now_ms(), dict[GateId, Gate]()
        for _ in range(limits.DUE_PER_ENTRY_MAX):
            if (due := self.tenant_timers.pop_due(now_ms)) is None:
                break
            gate = updated[due.gate_id] = self.gates[due.gate_id]
            self.update_tenant(gate, due.tenant)
            self._spend(10)
        while (gate_id := self.gate_timers.pop_due(now_ms)) is not None:
            updated[gate_id] = self.gates[gate_id]
        for gate in updated.values():
            self.update_gate(gate)
            self._spend(10)

    def set_back(self, by_ms: int) -> None:
        """Adjust to wall time being set back, keeping the time until each next token."""
        for gate in self.gates.values():
            for meter in (gate.meter, *gate.tenants.values()):
                if meter.bucket is not None:
                    meter.bucket.set_back(by_ms)
                self._spend(1)
            for scope in gate.reserved:
                gate.reserved[scope] -= by_ms
        self.reservations.set_back(by_ms, self._spend)
        self.gate_timers.set_back(by_ms, self._spend)
        self.tenant_timers.set_back(by_ms, self._spend)
