"""Tasks that come back from the history, and holds."""

from copy import deepcopy

from msgspec import structs
from tests.support.state_machine.model import records
from tests.support.state_machine.model.world import FOR_GOOD, SlowTask, World

from raftq.protocol import limits
from raftq.protocol.commands import RecallTasks
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Done


def recall_tasks(world: World, command: RecallTasks) -> Done:
    for task_id in command.stored:
        _hold(world, task_id)
    for recalled in command.evicted:
        _restore(world, recalled)
        _hold(world, recalled.id)
    return Done(True, world.index)


def _hold(world, task_id):
    if world.find(task_id):
        world.held.pop(task_id, None)
        world.held[task_id] = world.wall_now_ms + limits.RECALL_MS
        world.step()


def _restore(world, recalled):
    is_taken = world.find(recalled.id) or world.where(lambda x: x.number == recalled.sequence)
    if is_taken or recalled.state not in FOR_GOOD or not 0 < recalled.sequence <= world.last_number:
        return
    new = NewTask(recalled.id, b"")
    task = SlowTask(recalled.sequence, new, recalled.queue, 0, 0, recalled.priority, 0)
    task.state, task.result, task.first_queue = recalled.state, recalled.result, recalled.queue
    task.finished_at_ms, task.is_recalled, task.takes_any_payload = world.wall_now_ms, True, True
    if (tombstone := world.find_over(recalled.id)) is not None:
        alias = b"%d" % world.index + recalled.id
        if (tombstone.queue, tombstone.state) != (task.queue, task.state) or world.find_over(alias):
            return
        task.new, task.first_payload = NewTask(recalled.id, tombstone.new.payload), b"no call"
        task.first_queue, task.takes_any_payload = (
            tombstone.first_queue,
            tombstone.takes_any_payload,
        )
        renamed = world.tombstones[world.tombstones.index(tombstone)] = deepcopy(tombstone)
        renamed.new = structs.replace(tombstone.new, id=alias)
    elif world.queue(task.queue) is None:
        world.queue_made(task.queue).is_deleted = True
    world.tasks = sorted([*world.tasks, task], key=lambda each: each.number)


def release_held(world: World) -> None:
    for task_id in [x for x, at_ms in world.held.items() if at_ms <= world.wall_now_ms]:
        del world.held[task_id]
        task = world.find(task_id)
        if task.is_gone and task not in world.outcomes:
            task.retained_since_ms = world.lease_now_ms
            world.outcomes.append(task)
            records.evict(world, task)


RULES = {RecallTasks: recall_tasks}
