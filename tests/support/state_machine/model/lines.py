"""Task states, and the lines of ready tasks."""

from tests.support.state_machine.model.world import READY, SCHEDULED, SlowLine, SlowTask, World

from raftq.core.queues import fair_line
from raftq.protocol import limits
from raftq.protocol.fields import TaskState

STRIDE = 1_000_000


def change(world: World, task: SlowTask, state: TaskState, blocked_by: str | None = None) -> None:
    """Give a task a state; if it was ready, it leaves its line."""
    hide(world, task)
    task.state, task.blocked_by = state, blocked_by
    if state is SCHEDULED:
        task.became_ready_at_ms = 0
    world.events.append((state, task.queue, task.new.id))


def hide(world: World, task: SlowTask) -> None:
    """Take a task from its place."""
    was_ready, task.state, task.blocked_by = task.state is READY, None, None
    if was_ready and not _ready(world, task.queue, task.priority):
        _clear(world.line(task.queue, task.priority))


def _ready(world: World, queue: str, priority: int) -> list[SlowTask]:
    return world.where(
        lambda each: (each.state, each.queue, each.priority) == (READY, queue, priority)
    )


def to_back(world: World, task: SlowTask) -> None:
    """Put a task behind all that are ready."""
    _make_ready(world, task, (1, world.step()))


def to_front(world: World, task: SlowTask) -> None:
    """Put a returned task before those that were not returned."""
    _make_ready(world, task, (0, task.seniority))


def _make_ready(world: World, task: SlowTask, place: tuple[int, int]) -> None:
    hide(world, task)
    line = world.line(task.queue, task.priority)
    others = _ready(world, task.queue, task.priority)
    if task.fair_key and not line.is_fair:
        line.is_fair = True
        line.times = {"": 0} if others else {}
    if line.is_fair and not any(each.fair_key == task.fair_key for each in others):
        earliest = line.now + (stride(world, task) if line.turns_left == 0 else 0)
        line.times[task.fair_key] = max(earliest, line.times.get(task.fair_key, 0))
    change(world, task, READY)
    task.place = place
    if task.queue not in world.ready:
        world.ready.append(task.queue)


# ---------------------------------------------------------------- fair keys


def _clear(line: SlowLine) -> None:
    """Reset the virtual times of an empty line."""
    line.is_fair, line.now, line.times, line.turns_left = False, 0, {}, None


def first_of_line(world: World, queue: str, priority: int) -> SlowTask | None:
    """Return the first task of the fair key with the lowest virtual time."""
    times = world.line(queue, priority).times
    return min(
        _ready(world, queue, priority),
        key=lambda each: (times.get(each.fair_key, 0), each.fair_key, each.place),
        default=None,
    )


def first_ready(world: World, queue: str) -> SlowTask | None:
    """Return the next task of a queue, ignoring limits."""
    heads = [
        head
        for priority in range(limits.PRIORITY_MAX + 1)
        if (head := first_of_line(world, queue, priority))
    ]
    ageing_ms = world.settings(queue).ageing_ms
    if not ageing_ms:
        return min(heads, key=lambda head: head.priority, default=None)
    return min(
        heads,
        key=lambda head: (head.ready_at_ms + head.priority * ageing_ms, head.priority),
        default=None,
    )


def charge(world: World, task: SlowTask) -> None:
    """Count the first task of a line, which is about to be leased, for its fair key."""
    line = world.line(task.queue, task.priority)
    if line.is_fair:
        if line.turns_left is None or line.now != line.times[task.fair_key]:
            keys = {each.fair_key for each in _ready(world, task.queue, task.priority)}
            parked = [len(x.open) for x in world.lanes if x.line == (task.queue, task.priority)]
            line.turns_left = len(keys) + sum(parked) + fair_line.SPARE_TURNS
        line.now, line.turns_left = line.times[task.fair_key], max(line.turns_left - 1, 0)
        line.times[task.fair_key] += stride(world, task)


def stride(world: World, task: SlowTask) -> int:
    return STRIDE // world.settings(task.queue).fair_weights.get(task.fair_key, 1)
