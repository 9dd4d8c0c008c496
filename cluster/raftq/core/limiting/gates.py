"""Gates: the limits of a limit key or of an overridden task, and how much of them is in use.

A *tenant* is a fair key. All tasks without one share the tenant "". All timestamps are wall time.
"""

from typing import Final, TypeAlias

from msgspec import Struct

from raftq.core.queues.token_bucket import Bucket, bucket_of
from raftq.protocol import limits
from raftq.protocol.options import KeyLimit
from raftq.protocol.task_limits import NO_LIMIT, not_raised

PLENTY: Final = limits.PARKED_PER_COMMAND_MAX
"""The capacity of a limit that is not set."""

Scope: TypeAlias = str | None
"""Selects one limit of a gate: that of a tenant, or its total if None."""


class GateId(Struct, array_like=True, frozen=True, order=True, gc=False):
    queue: str
    """Empty for a limit key, which applies across all queues."""
    name: str
    """The limit key, or the name of the task."""


class TenantId(Struct, frozen=True, order=True, gc=False):
    """A tenant at a gate. Unlike a tuple, it is not tracked by the garbage collector."""

    gate_id: GateId
    tenant: str


class Meter(Struct, gc=False, eq=False):
    """The use of one limit. A missing bucket is full."""

    leased: int = 0
    bucket: Bucket | None = None

    def free(self, limit: KeyLimit, now_ms: int, *, needs_token: bool = True) -> int:
        """Return how many more tasks the limit admits now."""
        free = PLENTY if limit.concurrency is None else limit.concurrency - self.leased
        if free <= 0:
            return 0
        if needs_token and (rate := limit.rate) is not None:
            return min(free, self.bucket.tokens(rate, now_ms) if self.bucket else rate.burst)
        return free

    def take_token(self, limit: KeyLimit, now_ms: int) -> None:
        if limit.rate is not None:
            self.bucket = self.bucket or Bucket.at_capacity(limit.rate, now_ms)
            self.bucket.take(limit.rate, now_ms)

    def token_at_ms(self, limit: KeyLimit, now_ms: int, *, is_reserved: bool) -> int | None:
        """Return when the next token comes that is not reserved, or None if none is awaited."""
        if self.bucket is None or limit.rate is None:
            return None
        at_ms = self.bucket.next_ms(limit.rate, now_ms, 1 + is_reserved)
        return at_ms if at_ms > now_ms else None

    def change(self, old: KeyLimit, new: KeyLimit, now_ms: int) -> None:
        self.bucket = self.bucket and bucket_of(self.bucket, old.rate, new.rate, now_ms)


UNUSED: Final = Meter()
"""Stands for a tenant without a meter. It must not be changed."""


class Gate:
    """A limit for all of its tasks together, and limits for each tenant.

    A limit key has `per_tenant`, and an overridden task has `overrides`.
    """

    __slots__ = (
        "id",
        "is_limited",
        "limit",
        "limits_tenants",
        "meter",
        "overrides",
        "per_tenant",
        "reserved",
        "reserved_for",
        "tenants",
    )

    def __init__(self, gate_id: GateId) -> None:
        self.id: Final = gate_id
        self.meter: Final = Meter()
        self.tenants: Final[dict[str, Meter]] = {}
        """The tenants that have a lease, or whose bucket is refilling."""
        self.limit = self.per_tenant = NO_LIMIT
        self.overrides: Final[dict[str, KeyLimit]] = {}
        self.is_limited = self.limits_tenants = False
        """Change these five only through `set` and `override`."""
        self.reserved: Final[dict[Scope, int]] = {}
        """Until when one slot and token of a limit are reserved."""
        self.reserved_for = 0
        """The line number of the task that has reservations at this gate or at its other one."""

    def set(self, limit: KeyLimit, per_tenant: KeyLimit) -> None:
        self.limit, self.per_tenant = limit, per_tenant
        self.limits_tenants = per_tenant != NO_LIMIT or bool(self.overrides)
        self.is_limited = self.limits_tenants or limit != NO_LIMIT

    def override(self, tenant: str, limit: KeyLimit) -> None:
        self.overrides[tenant] = limit
        if limit == NO_LIMIT:
            del self.overrides[tenant]
        self.set(self.limit, self.per_tenant)

    def limit_of(self, tenant: str) -> KeyLimit:
        return self.overrides.get(tenant, self.per_tenant)

    def due_ms(self, now_ms: int) -> int | None:
        """Return when its total gets the next token or a reservation ends, whichever is first."""
        at_ms = self.meter.token_at_ms(self.limit, now_ms, is_reserved=None in self.reserved)
        return min(filter(None, (at_ms, *self.reserved.values()))) if self.reserved else at_ms


def tenant_limits(gates: tuple[Gate, ...], tenant: str) -> list[tuple[Gate, KeyLimit]]:
    """Return the limits of a tenant at a task's gates, of which the limit key comes first."""
    last = gates[-1]
    if len(gates) == 1:
        return [(last, last.limit_of(tenant))] if last.limits_tenants else []
    override = last.limit_of(tenant)
    return [(gates[0], not_raised(gates[0].per_tenant, override)), (last, override)]


def counts_tenant(gate: Gate, gates: tuple[Gate, ...], tenant: str) -> bool:
    """Return whether a lease uses a slot of its tenant at a gate.

    With a raised concurrency it uses none at its limit key, or it would starve the other tasks.
    """
    if gate is gates[-1] or gate.per_tenant.concurrency is None:
        return True
    return not_raised(gate.per_tenant, gates[-1].limit_of(tenant)).concurrency is not None


def total_free(gates: tuple[Gate, ...], now_ms: int, *, needs_token: bool = True) -> int:
    first = gates[0]
    free = first.meter.free(first.limit, now_ms, needs_token=needs_token)
    if free and None in first.reserved:
        free -= 1
    if free and len(gates) > 1:
        return min(free, total_free(gates[1:], now_ms, needs_token=needs_token))
    return free


def tenant_free(
    gates: tuple[Gate, ...], tenant: str, now_ms: int, *, needs_token: bool = True
) -> int:
    free = PLENTY
    for gate, limit in tenant_limits(gates, tenant):
        meter = gate.tenants.get(tenant, UNUSED)
        is_reserved = tenant in gate.reserved
        free = min(free, meter.free(limit, now_ms, needs_token=needs_token) - is_reserved)
    return max(free, 0)


def free_by_scope(
    gate: Gate, gates: tuple[Gate, ...], tenant: str, now_ms: int, *, needs_token: bool
) -> dict[Scope, int]:
    """Return what a task's limits at one of its gates admit, including what is reserved."""
    free: dict[Scope, int] = {}
    for limiting, limit in tenant_limits(gates, tenant):
        if limiting is gate:
            meter = gate.tenants.get(tenant, UNUSED)
            free[tenant] = meter.free(limit, now_ms, needs_token=needs_token)
    free[None] = gate.meter.free(gate.limit, now_ms, needs_token=needs_token)
    return free
