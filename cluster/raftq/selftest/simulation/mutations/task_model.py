"""Mutations of task options, prefetch, crash isolation and event delivery."""

from msgspec.structs import replace

from raftq.client.event_subscriptions import SubscriptionManager
from raftq.core.commands import lease
from raftq.core.commands import readiness as readiness_module
from raftq.core.limiting.limiter import Limiter
from raftq.core.state.order_keys import OrderKeys
from raftq.core.state.table import Table
from raftq.core.tasks.task import Blocked
from raftq.protocol.events import Subscribe
from raftq.selftest.patching import Inside, Patch, around, returning, wrapping
from raftq.selftest.simulation.mutations.mutation import mutation


@mutation("debounce-overlap", "runs of a debounce key overlap", "debounce")
@mutation("order-key", "tasks of an order key run together", "task-model")
@around(OrderKeys, "enter")
def _without_order_keys(enter: Inside, self: OrderKeys, key: str, sequence: int) -> bool:
    enter(self, key, sequence)
    return True


def _without_gate(ignored: Blocked) -> list[Patch]:
    def blocked_by_another(blocked_by: Inside, task: Inside) -> Blocked | None:
        blocked = blocked_by(task)
        return None if blocked is ignored else blocked

    return [wrapping(readiness_module, "_blocked_by", blocked_by_another)]


@mutation("event-resume", "a subscriber that switches nodes skips the events in between", "events")
@around(SubscriptionManager, "link")
async def _event_resume(
    link: Inside, self: SubscriptionManager, address: Inside, timeout: float, asked: Subscribe
) -> object:
    return await link(self, address, timeout, replace(asked, after_index=None, after_number=None))


@mutation("limit-key", "limit keys admit every task", "task-model")
def _limit_key() -> list[Patch]:
    return returning(Limiter, "must_wait", False)


@mutation(
    "group-join",
    "with groups, a task does not wait for its parents",
    "group-work-hosts",
    rule="early-join",
)
@mutation("parents-gate", "a join waits for none of its parents", "task-model")
def _parents_gate() -> list[Patch]:
    return _without_gate(Blocked.PARENTS)


@mutation("confirm-gate", "a prepared task runs before it is confirmed", "task-model")
def _confirm_gate() -> list[Patch]:
    return _without_gate(Blocked.UNCONFIRMED)


@mutation(
    "short-turns", "an entry is applied in one event-loop iteration, however long it takes", "heavy"
)
def _short_turns() -> list[Patch]:
    return returning(Table, "may_pause", None)


@mutation("prefetch-task", "a task with an expiry or a crash limit is prefetched", "prefetch")
def _prefetch_task() -> list[Patch]:
    return returning(lease, "task_allows_prefetch", True)


@mutation("prefetch-queue", "a task of a queue with a rate is prefetched", "prefetch")
def _prefetch_queue() -> list[Patch]:
    return returning(lease, "queue_allows_prefetch", True)


@mutation("crash-isolation", "tasks that crashed are granted together", "prefetch")
def _crash_isolation() -> list[Patch]:
    return returning(lease, "previous_attempt_crashed", False)
