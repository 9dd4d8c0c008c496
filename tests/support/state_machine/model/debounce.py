"""Debouncing: the newest call of a key stands for the calls that have not started."""

from msgspec import structs
from tests.support.state_machine.model import lanes
from tests.support.state_machine.model.lines import change
from tests.support.state_machine.model.moves import end, has_order_key, pass_gates, take_out
from tests.support.state_machine.model.world import (
    BLOCKED,
    CANCELLED,
    DEAD,
    FINISHED_STATES,
    READY,
    WAITING,
    SlowTask,
    World,
)


def _calls(world: World, key: str) -> list[SlowTask]:
    return world.where(lambda each: each.debounce_key == key and each.state not in FINISHED_STATES)


def accept(world: World, task: SlowTask) -> bool:
    """Let a new call replace the waiting calls of its key, and take over their deadlines.

    Return whether it also took over a position, in which case it has been stored and placed.
    """
    options, now_ms = task.options, world.wall_now_ms
    can_run = not 0 < options.expires_at_ms <= now_ms
    calls = _calls(world, options.debounce_key)
    replaced = [each for each in calls if can_run and each.state in WAITING and not each.is_mid_run]
    deadlines = [now_ms + options.debounce_max_ms] if options.debounce_max_ms else []
    deadlines += [x.start_by_ms for x in replaced if x.start_by_ms and not x.failures + x.crashes]
    task.debounce_key, task.start_by_ms = options.debounce_key, min(deadlines, default=0)
    task.not_before_at_ms = max(now_ms, min([task.not_before_at_ms, *deadlines]))
    shown = structs.replace(
        options, order_key=f"debounce:{task.debounce_key}", debounce_key=None, debounce_max_ms=0
    )
    task.new = structs.replace(task.new, options=shown)
    for older in reversed(replaced):
        older.replaced_by = task.new.id
        if older is calls[0] and _inherits_position(world, task, older):
            _take_position(world, task, older)
            return True
        take_out(world, older)
        end(world, older, CANCELLED)
    return False


def _line(task: SlowTask) -> tuple[str, int, str]:
    return task.queue, task.priority, task.fair_key


def _inherits_position(world: World, task: SlowTask, older: SlowTask) -> bool:
    if older.state is not READY and older.blocked_by != "limit_key":
        return False
    if world.order_lines[task.options.order_key] != [older.number]:
        return False
    is_overdue = 0 < task.start_by_ms <= world.wall_now_ms
    is_due = task.not_before_at_ms == world.wall_now_ms
    return is_overdue or (is_due and _line(task) == _line(older))


def _take_position(world: World, task: SlowTask, older: SlowTask) -> None:
    task.inherited_number, task.became_ready_at_ms = older.seniority, older.ready_at_ms
    world.tasks.append(task)
    was_ready, is_same_line = older.state is READY, _line(task) == _line(older)
    if not is_same_line:
        take_out(world, older)
    elif was_ready:
        task.state, task.place = READY, older.place
    end(world, older, CANCELLED)
    is_in_lane = is_same_line and lanes.inherit(world, task, older)
    if is_same_line and was_ready:
        has_order_key(world, task)
        world.events.append((READY, task.queue, task.new.id))
    elif is_in_lane:
        has_order_key(world, task)
        change(world, task, BLOCKED, "limit_key")
    else:
        pass_gates(world, task, 3, is_back=True)


def outdate_dead(world: World, started: SlowTask) -> None:
    """Note in the older dead calls of a key that a newer one has started."""
    for task in world.where(lambda each: each.state is DEAD and each.number < started.number):
        if task.debounce_key is not None and task.debounce_key == started.debounce_key:
            task.outdated_by = task.outdated_by or started.new.id


def newer_call(world: World, dead: SlowTask) -> bytes | None:
    """Return the call after which a dead task must not run."""
    if dead.debounce_key is None:
        return None
    newer = [each for each in _calls(world, dead.debounce_key) if each.number > dead.number]
    return newer[-1].new.id if newer else dead.outdated_by


def replace_dead(world: World, task: SlowTask) -> bool:
    """Let a newer call stand for the retry of a dead task, and return whether there is one."""
    task.replaced_by = newer_call(world, task)
    if task.replaced_by is not None:
        end(world, task, CANCELLED)
    return task.replaced_by is not None


def replace_retry(world: World, task: SlowTask) -> bool:
    """Let the newest call run instead of another attempt of a task, and return whether it does."""
    if task.debounce_key is None or task.is_mid_run:
        return False
    newest = _calls(world, task.debounce_key)[-1]
    if newest is not task:
        task.replaced_by = newest.new.id
        end(world, task, CANCELLED)
    return newest is not task


def replacement(world: World, task: SlowTask) -> bytes | None:
    """Return the newest known call that stands for a task."""
    newer = task.replaced_by and world.find(task.replaced_by)
    return (newer and replacement(world, newer)) or task.replaced_by
