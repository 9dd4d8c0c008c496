"""Mutations of task options and of event delivery."""

from collections.abc import Awaitable, Callable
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
from raftq.selftest.simulation.mutations.mutation import Inside, Mutation


def without_order_keys() -> list[Patch]:
    enter = cast("Callable[[OrderKeys, str, int], bool]", original(OrderKeys, "enter"))

    def always(self: OrderKeys, key: str, sequence: int) -> bool:
        enter(self, key, sequence)
        return True

    return [(OrderKeys, "enter", always)]


def _limit_key() -> list[Patch]:
    def admits(self: LimitKeys, key: str, now_ms: int, *, needs_token: bool = True) -> bool:
        return True

    return [(LimitKeys, "admits", admits)]


def _without_gate(ignored: Blocked) -> list[Patch]:
    blocked_by = cast(
        "Callable[[Inside], Blocked | None]", original(readiness_module, "_blocked_by")
    )

    def blocked_by_another(task: Inside) -> Blocked | None:
        blocked = blocked_by(task)
        return None if blocked is ignored else blocked

    return [(readiness_module, "_blocked_by", blocked_by_another)]


def _event_resume() -> list[Patch]:
    link = cast("Callable[..., Awaitable[object]]", original(SubscriptionManager, "link"))

    async def link_from_now(
        self: SubscriptionManager, address: Inside, timeout: float, asked: Subscribe
    ) -> object:
        return await link(
            self, address, timeout, replace(asked, after_index=None, after_number=None)
        )

    return [(SubscriptionManager, "link", link_from_now)]


def _never_yield() -> list[Patch]:
    def never(self: Table) -> None: ...

    return [(Table, "may_pause", never)]


MUTATIONS: Final[dict[str, Mutation]] = {
    "order-key": Mutation(
        "tasks of an order key run together", without_order_keys, ("task-model",)
    ),
    "limit-key": Mutation("limit keys admit every task", _limit_key, ("task-model",)),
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
        _never_yield,
        ("heavy",),
    ),
    "event-resume": Mutation(
        "a subscriber that switches nodes skips the events in between",
        _event_resume,
        ("events",),
    ),
}
