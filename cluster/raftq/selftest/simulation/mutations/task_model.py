"""Mutations of task options and of event delivery."""

from collections.abc import Callable
from typing import Final, cast

from msgspec.structs import replace

from raftq.client.event_subscriptions import SubscriptionManager
from raftq.core.commands import readiness as readiness_module
from raftq.core.state.limit_keys import LimitKeys
from raftq.core.state.order_keys import OrderKeys
from raftq.core.state.table import Table
from raftq.core.tasks.task import Blocked
from raftq.protocol.events import Subscribe
from raftq.selftest.patching import Patch, original
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation, around, returning


@around(OrderKeys, "enter")
def without_order_keys(enter: Inside, self: OrderKeys, key: str, sequence: int) -> bool:
    enter(self, key, sequence)
    return True


def _without_gate(ignored: Blocked) -> list[Patch]:
    blocked_by = cast(
        "Callable[[Inside], Blocked | None]", original(readiness_module, "_blocked_by")
    )

    def blocked_by_another(task: Inside) -> Blocked | None:
        blocked = blocked_by(task)
        return None if blocked is ignored else blocked

    return [(readiness_module, "_blocked_by", blocked_by_another)]


@around(SubscriptionManager, "link")
async def _event_resume(
    link: Inside, self: SubscriptionManager, address: Inside, timeout: float, asked: Subscribe
) -> object:
    return await link(self, address, timeout, replace(asked, after_index=None, after_number=None))


MUTATIONS: Final[dict[str, Mutation]] = {
    "order-key": Mutation(
        "tasks of an order key run together", without_order_keys, ("task-model",)
    ),
    "limit-key": Mutation(
        "limit keys admit every task", lambda: returning(LimitKeys, "admits", True), ("task-model",)
    ),
    "parents-gate": Mutation(
        "a join waits for none of its parents",
        lambda: _without_gate(Blocked.PARENTS),
        ("task-model",),
    ),
    "confirm-gate": Mutation(
        "a prepared task runs before it is confirmed",
        lambda: _without_gate(Blocked.UNCONFIRMED),
        ("task-model",),
    ),
    "short-turns": Mutation(
        "an entry is applied in one event-loop iteration, however long it takes",
        lambda: returning(Table, "may_pause", None),
        ("heavy",),
    ),
    "event-resume": Mutation(
        "a subscriber that switches nodes skips the events in between",
        _event_resume,
        ("events",),
    ),
}
