"""Mutations of limits by task name, limits for each fair key, and overrides."""

from raftq.core.commands import released_clients
from raftq.core.limiting import limiter as limiter_module
from raftq.core.limiting.gates import PLENTY, Meter
from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.task_names import TaskNames
from raftq.core.tasks.task import TaskRecord, tenant_of
from raftq.selftest.patching import Inside, Patch, replaces, returning
from raftq.selftest.simulation.mutations.mutation import mutation


@mutation("tenant-limit", "the limits of fair keys admit every task", "tenants")
def _tenant_limit() -> list[Patch]:
    return [
        *returning(limiter_module, "tenant_free", PLENTY),
        *returning(limiter_module, "tenant_limits", []),  # An empty bucket has no token to take.
    ]


@mutation("limit-rate", "a lease takes no token from a limit's rate", "tenants", rule="over-rate")
def _limit_rate() -> list[Patch]:
    return returning(Meter, "take_token", None)


@mutation("limit-name", "a declaration does not bind keyless calls", "tenants")
def _limit_name() -> list[Patch]:
    return returning(TaskNames, "declare", None)


@mutation(
    "limit-opt-out",
    "a declaration binds the keyless calls of released clients",
    "tenants",
    rule="opt-out-parked",
)
def _limit_opt_out() -> list[Patch]:
    return returning(released_clients, "limit_key_in", "")


@mutation("limit-override", "an override binds no call", "tenants")
def _limit_override() -> list[Patch]:
    return returning(TaskNames, "add_override", None)


@mutation("limit-timer", "nothing waits for the next token", "tenants", rule="limit-stalled")
def _limit_timer() -> list[Patch]:
    return returning(Meter, "token_at_ms", None)


@mutation("limit-delegate", "a freed slot unparks no task", "tenants", rule="limit-stalled")
@replaces(Limiter, "release")
def _limit_delegate(self: Inside, task: TaskRecord) -> None:
    gates = self.gates_of(task)
    self._count(gates, tenant_of(task), -1)
    for gate in gates:
        self.update_tenant(gate, tenant_of(task))
