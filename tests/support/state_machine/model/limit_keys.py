"""Limit keys: which tasks may start, and which parked tasks are released."""

from tests.support.state_machine.model.lines import change, to_front
from tests.support.state_machine.model.world import BLOCKED, SlowLimit, SlowTask, World


def held_slots(world: World, key: str) -> int:
    """Return how many tasks of a limit key are leased, in whatever queue."""
    return len(world.where(lambda x: x.limit_key == key and x.lease and x.lease.has_slot))


def has_slot(world: World, key: str | None) -> bool:
    """Return whether the concurrency of a limit key admits a task, regardless of its rate."""
    limit = world.limit(key)
    concurrency = limit and limit.limit.concurrency
    return concurrency is None or held_slots(world, key) < concurrency


def is_free(world: World, key: str | None) -> bool:
    """Return whether a task of a limit key may start now."""
    return key is None or free(world, key) != 0


def free(world: World, key: str) -> int | None:
    """Return how many tasks of a limit key may start now; None is any number."""
    limit = world.limit(key)
    if limit is None:
        return None
    rooms: list[int] = []
    if limit.limit.concurrency is not None:
        rooms.append(max(0, limit.limit.concurrency - held_slots(world, key)))
    tokens = limit.starts.whole(world.wall_now_ms)
    if tokens is not None:
        rooms.append(tokens)
    return min(rooms, default=None)


def park(world: World, task: SlowTask) -> None:
    """Park a task that was about to be leased."""
    change(world, task, BLOCKED, "limit_key")


def parked(world: World, key: str | None) -> list[SlowTask]:
    """Return the parked tasks of a key, in the order of unparking."""
    waiting = world.where(lambda each: each.blocked_by == "limit_key" and each.limit_key == key)
    return sorted(waiting, key=lambda each: (each.queue, each.priority, each.seniority))


def _wake_firsts(world: World, key: str | None, count: int, queue: str | None = None) -> None:
    """Unpark the first tasks of each queue, or of one queue."""
    waiting = parked(world, key)
    for name in sorted({each.queue for each in waiting if queue in (None, each.queue)}):
        for task in [each for each in waiting if each.queue == name][:count]:
            to_front(world, task)


def is_released(world: World, key: str | None) -> None:
    """Unpark the first task of each queue after a lease has ended."""
    if is_free(world, key):
        _wake_firsts(world, key, 1)


def is_gone(world: World, key: str, queue: str) -> None:
    """Unpark a replacement for a ready task that left its line."""
    if is_free(world, key):
        _wake_firsts(world, key, 1, queue)


def is_changed(world: World, key: str) -> None:
    """After a change of the limit, unpark as many tasks per queue as may start now."""
    count = free(world, key)
    _wake_firsts(world, key, len(world.tasks) if count is None else count)


def tokens_came(world: World, before_ms: int) -> None:
    """Unpark the first task of each queue for every key that has received a token."""
    came: list[tuple[int, str]] = []
    for limit in world.limits:
        wait_ms = _wait_ms(limit, before_ms)
        if wait_ms and before_ms + wait_ms <= world.wall_now_ms and parked(world, limit.key):
            came.append((before_ms + wait_ms, limit.key))
    for _, key in sorted(came):
        is_released(world, key)


def _wait_ms(limit: SlowLimit, now_ms: int) -> int:
    return limit.starts.wait_ms(1, now_ms)


def tokens_at_ms(world: World) -> list[int]:
    """Return the times at which parked tasks get a token."""
    return [
        world.wall_now_ms + _wait_ms(each, world.wall_now_ms)
        for each in world.limits
        if parked(world, each.key) and _wait_ms(each, world.wall_now_ms)
    ]
