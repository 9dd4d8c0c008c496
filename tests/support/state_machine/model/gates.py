"""The limits that apply to a task, and whether they admit it. Leases are counted each time."""

from tests.support.state_machine.model.buckets import SlowBucket
from tests.support.state_machine.model.world import SlowGate, SlowTask, World

from raftq.protocol.options import KeyLimit
from raftq.protocol.task_limits import UNLIMITED_KEY, not_raised

ANY_NUMBER = 1_000


def key_of(world: World, task: SlowTask) -> str | None:
    """Return the limit key that a task counts against: its own, or else that of its name."""
    key = task.options.limit_key
    declared = world.declarations.get((task.queue, task.name))
    if key is None and declared and declared.covers(task.number):
        key = declared.key
    return None if key == UNLIMITED_KEY else key


def gates_of(world: World, task: SlowTask) -> list[SlowGate]:
    """Return the gates of a task's limit key and override. It has none while it is checked."""
    if task.home_queue is not None:
        return []
    key = key_of(world, task)
    gates = [] if key is None else [world.gate("", key)]
    if (task.queue, task.name) in world.overridden:
        gates.append(world.gate(task.queue, task.name))
    return gates


def is_limited(world: World, task: SlowTask) -> bool:
    return any(gate.is_limited for gate in gates_of(world, task))


def slot_holders(world: World) -> list[SlowTask]:
    return world.where(lambda task: task.lease and task.lease.has_slot)


def leased(world: World, gate: SlowGate, tenant: str | None = None) -> int:
    """Return how many slots of a gate are held, by one tenant or by all."""
    holders = [task for task in slot_holders(world) if gate in gates_of(world, task)]
    if tenant is None:
        return len(holders)
    holders = [task for task in holders if task.fair_key == tenant]
    if gate.limit_of(tenant).concurrency is None:
        return len(holders)
    return len([x for x in holders if tenant_limit(gate, gates_of(world, x), tenant).concurrency])


def tenant_limit(gate: SlowGate, gates: list[SlowGate], tenant: str) -> KeyLimit:
    """Return the limit of a tenant at one of a task's gates, without the raised values."""
    limit = gate.limit_of(tenant)
    return limit if gate is gates[-1] else not_raised(limit, gates[-1].limit_of(tenant))


def _total_spare(world: World, gate: SlowGate, needs_token: bool) -> int:
    counts = [ANY_NUMBER]
    if gate.limit.concurrency is not None:
        counts.append(gate.limit.concurrency - leased(world, gate))
    if gate.limit.rate is not None and needs_token:
        counts.append(gate.starts.whole(world.wall_now_ms))
    return max(0, min(counts))


def _tenant_spare(world, gate, gates, tenant, needs_token) -> int:
    counts, limit = [ANY_NUMBER], tenant_limit(gate, gates, tenant)
    if limit.concurrency is not None:
        counts.append(limit.concurrency - leased(world, gate, tenant))
    if limit.rate is not None and needs_token:
        bucket = gate.tenant_starts.get(tenant)
        counts.append(bucket.whole(world.wall_now_ms) if bucket else limit.rate.burst)
    return max(0, min(counts))


def spare(world: World, gate: SlowGate, task: SlowTask) -> dict[str | None, int]:
    """Return what is left for a task of its tenant's limit and of the total, reserved or not."""
    gates, tenant, needs_token = gates_of(world, task), task.fair_key, not task.is_resuming
    own = _tenant_spare(world, gate, gates, tenant, needs_token)
    return {tenant: own, None: _total_spare(world, gate, needs_token)}


def has_totals(world: World, gates: list[SlowGate]) -> bool:
    return all(_total_spare(world, gate, True) for gate in gates)


def total_free(world: World, gates: list[SlowGate], *, needs_token: bool = True) -> int:
    """Return how many tasks the totals of some gates admit."""
    counts = [_total_spare(world, x, needs_token) - (None in x.reserved) for x in gates]
    return max(0, min(counts, default=ANY_NUMBER))


def tenant_free(
    world: World, gates: list[SlowGate], tenant: str, *, needs_token: bool = True
) -> int:
    """Return how many tasks the limits of one tenant admit."""
    counts = [
        _tenant_spare(world, x, gates, tenant, needs_token) - (tenant in x.reserved) for x in gates
    ]
    return max(0, min(counts, default=ANY_NUMBER))


def admits(world: World, task: SlowTask, *, needs_token: bool = True) -> bool:
    gates = gates_of(world, task)
    total = total_free(world, gates, needs_token=needs_token)
    return min(total, tenant_free(world, gates, task.fair_key, needs_token=needs_token)) > 0


def take_tokens(world: World, task: SlowTask) -> None:
    gates, now_ms = gates_of(world, task), world.wall_now_ms
    for gate in gates:
        gate.starts.take(1, now_ms)
        if rate := tenant_limit(gate, gates, task.fair_key).rate:
            idle = SlowBucket.idle(rate, now_ms)
            gate.tenant_starts.setdefault(task.fair_key, idle).take(1, now_ms)


def token_at_ms(world: World, gate: SlowGate, tenant: str | None = None) -> int | None:
    """Return when the bucket of a gate or of its tenant next has a token that is not reserved."""
    bucket = gate.starts if tenant is None else gate.tenant_starts.get(tenant)
    wait_ms = bucket and bucket.wait_ms(1 + (tenant in gate.reserved), world.wall_now_ms)
    return world.wall_now_ms + wait_ms if wait_ms else None
