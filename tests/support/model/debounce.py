"""Debouncing: the newest call of a key stands for the calls that have not started."""

from msgspec import structs
from tests.support.model.moves import end, take_out
from tests.support.model.world import CANCELLED, FINISHED_STATES, WAITING, SlowTask, World


def _calls(world: World, key: str) -> list[SlowTask]:
    return world.where(lambda each: each.debounce_key == key and each.state not in FINISHED_STATES)


def accept(world: World, task: SlowTask) -> None:
    """Let a new call replace the waiting calls of its key, and take over their deadlines."""
    options, now_ms = task.options, world.wall_now_ms
    deadlines = [now_ms + options.debounce_max_ms] if options.debounce_max_ms else []
    can_run = not 0 < options.expires_at_ms <= now_ms
    for older in reversed(_calls(world, options.debounce_key)):
        if can_run and older.state in WAITING and not older.is_mid_run:
            has_run = older.failures + older.crashes > 0
            if older.start_by_ms and not has_run:
                deadlines.append(older.start_by_ms)
            take_out(world, older)
            older.replaced_by = task.new.id
            end(world, older, CANCELLED)
    task.debounce_key, task.start_by_ms = options.debounce_key, min(deadlines, default=0)
    task.not_before_at_ms = max(now_ms, min([task.not_before_at_ms, *deadlines]))
    shown = structs.replace(
        options, order_key=f"debounce:{task.debounce_key}", debounce_key=None, debounce_max_ms=0
    )
    task.new = structs.replace(task.new, options=shown)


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
