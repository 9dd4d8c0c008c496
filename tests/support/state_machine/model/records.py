"""Eviction, erasure, the retry of one task, and results that may leave memory."""

from msgspec import structs
from tests.support.state_machine.model import control, debounce, settle, topics
from tests.support.state_machine.model.moves import depends
from tests.support.state_machine.model.world import DEAD, DONE, LEASED, SlowTask, World

from raftq.protocol import limits
from raftq.protocol.history import Erase, MarkSecrets, ReportAttempts, RetryTask, bounded_places
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.values import ReleaseResults, SetResult


def evict(world: World, task: SlowTask) -> None:
    """Evict a task, or only stop counting it while a child may still read its outcome."""
    world.outcomes.remove(task)
    if any(depends(each, task.new.id) or task.new.id in each.pinned for each in world.tasks):
        return
    if task.new.id in world.held:
        return
    world.tasks.remove(task)
    queue = world.queue(task.queue)
    assert task.state is not None
    if not task.is_recalled:
        queue.forgotten.append(task.state)
    task.home_queue = None  # A tombstone keeps only the first and the last queue.
    world.tombstones.append(task)


def erase(world, command):
    if (task := world.find(command.id)) is not None:
        pins = world.where(lambda each: command.id in each.pinned)
        is_read = any(command.id in x.read_by and x.watched[command.id].state is DONE for x in pins)
        is_needed = is_read or any(depends(each, command.id) for each in world.tasks)
        is_held = command.id in world.held and task.is_gone
        if is_needed or not (pins or is_held or task in world.outcomes):
            return Rejected("conflict", "")
        world.held.pop(command.id, None)
        if task not in world.outcomes:
            task.retained_since_ms = world.lease_now_ms
        for each in pins:
            del each.pinned[command.id]
        if task not in world.outcomes:
            world.outcomes.append(task)
        evict(world, task)
    return Done(True, world.index)


def retry_task(world, command):
    task = world.find_over(command.id)
    if task is None:
        return Rejected("unknown_task", "")
    if task.state is not DEAD:
        return Rejected("conflict", "")
    new = task.new
    if command.payload is not None:
        new = structs.replace(new, payload=command.payload)
        function = SlowTask(0, new, "", 0, 0, 0, 0).function
        is_named_by_call = task.function is not None and not task.options.name
        if not new.payload or (is_named_by_call and function != task.function):
            return Rejected("invalid_request", "")
    if command.from_step not in (None, *(each.name for each in task.steps + task.failed_steps)):
        return Rejected("invalid_request", "")
    if (command.payload, command.from_step) != (None, None) and debounce.newer_call(world, task):
        return Rejected("conflict", "")
    if not control.redrive(world, task, command.from_step):
        return Rejected("key_taken", "")
    if task.round_payload:
        task.round_payload, new = command.payload or task.round_payload, task.new
    task.first_payload, task.new = task.first_payload or task.new.payload, new
    return Done(True, world.index)


def set_result(world, command):
    reply = topics.set_value(world, command)
    if reply == Done(True, world.index):
        world.result_indexes[world.steps] = world.index
        until_ms = world.wall_now_ms + limits.RESULT_VALUE_MS_IN_MEMORY
        world.results_visible_until_ms[world.steps] = until_ms
    return reply


def release_results(world, command):
    released = [
        key
        for key, (_, _, step) in world.values.items()
        if command.after < world.result_indexes.get(step, 0) <= command.through
    ]
    for key in released:
        value, ends_at_ms, step = world.values.pop(key)
        until_ms = min(ends_at_ms, world.results_visible_until_ms[step])
        world.released_values[key] = value, until_ms, step
    return Done(bool(released), world.index)


def mark_secrets(world: World, command: MarkSecrets) -> Done | Rejected:
    task = settle.held(world, command.token)
    if task is None or task.state is not LEASED:
        return Rejected("lease_lost", "")
    before = task.secret_places
    task.secret_places = bounded_places([*before, *command.places])
    if task.secret_places != before:
        world.step()
    return Done(task.secret_places != before, world.index)


RULES = {
    MarkSecrets: mark_secrets,
    ReportAttempts: lambda world, _: Done(True, world.index),
    Erase: erase,
    RetryTask: retry_task,
    SetResult: set_result,
    ReleaseResults: release_results,
}
