"""The outcomes that a task copies from other tasks, and waits that could never end."""

from msgspec.structs import replace
from tests.support.state_machine.model.world import (
    CANCELLED,
    DEAD,
    DONE,
    FINISHED_STATES,
    WAITING,
    SlowTask,
    World,
)

from raftq.core.commands.child_outcomes import PINNED_TASK_BYTES
from raftq.protocol import limits
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import ChildOutcome


def watch(world: World, task: SlowTask, ids: list[bytes]) -> None:
    """Start to watch tasks. A copied outcome is read again while its task is stored."""
    for each in ids:
        if each not in task.watched or (task.watched[each] and world.find(each)):
            update(world, task, each)


def may_change(task: SlowTask, child_id: bytes) -> bool:
    """Return whether a task watches another that is unfinished or may be retried."""
    outcome = task.watched.get(child_id)
    return child_id in task.watched and (outcome is None or outcome.state in (DEAD, CANCELLED))


def refresh(world: World, task: SlowTask, child_id: bytes) -> None:
    if may_change(task, child_id) and world.find(child_id):
        update(world, task, child_id)


def update(world: World, task: SlowTask, child_id: bytes) -> None:
    before, child = task.watched.get(child_id), world.find(child_id)
    if child_id not in task.read_by and not (before and before.state is DONE):
        _copy_outcome(world, task, child_id)
        after = task.watched[child_id]
        if after and not (before and before.state is after.state):
            task.arrivals[child_id] = (child.finished_at_ms if child else 0, world.index)
    copy = task.watched[child_id]
    if child and child.state is DONE and (copy.state is not DONE or copy.is_result_omitted):
        size_bytes = PINNED_TASK_BYTES + len(child.result or b"") + len(child.progress or b"")
        size_bytes += sum(len(each.error) for each in child.history)
        if sum(task.pinned.values()) + size_bytes <= limits.PINNED_RESULT_BYTES_MAX:
            task.pinned.setdefault(child_id, size_bytes)


def _copy_outcome(world: World, task: SlowTask, child_id: bytes) -> None:
    task.watched[child_id] = None
    child = world.find(child_id)
    if child is None:
        evicted = world.find_over(child_id)
        state = evicted and evicted.state
        task.watched[child_id] = ChildOutcome(child_id, state, is_result_omitted=bool(evicted))
    elif child.state in FINISHED_STATES:
        error = child.history[-1].error if child.history and child.result is None else ""
        outcome = ChildOutcome(child_id, child.state, child.result, error)
        outcomes = [outcome, *filter(None, task.watched.values())]
        if (
            sum(len(x.result or b"") + len(x.error) for x in outcomes)
            > limits.CHILD_RESULT_BYTES_MAX
        ):
            outcome = ChildOutcome(child_id, child.state, None, "", child.result is not None)
        task.watched[child_id] = outcome


def read(world: World, task: SlowTask, ids: list[bytes]) -> None:
    """Fix the outcomes that end the current wait, and the causes of the cancelled ones."""
    causes = {}
    for each in ids:
        if each in task.read_by or task.watched[each] is None:
            continue
        task.read_by[each] = task.wait.name
        cause_id = task.watched[each].cause_id
        if task.watched[each].state is CANCELLED and (child := world.find(each)):
            cause = causes[each] = _cause_of(world, child, causes)
            cause_id = None if cause is child else cause.new.id
        refresh(world, task, cause_id)
        if task.watched.get(cause_id):
            task.read_by.setdefault(cause_id, task.wait.name)
        else:
            cause_id = None
        task.watched[each] = replace(task.watched[each], cause_id=cause_id)


def _cause_of(world: World, task: SlowTask, known: dict) -> SlowTask:
    left = limits.TASKS_LOOKED_AT_MAX
    while task.state is CANCELLED and left > 0:
        parents = [world.find(each) for each in task.options.depends_on[:left]]
        left -= len(parents)
        failed = [
            each
            for each in parents
            if each and each.state in FINISHED_STATES and each.state is not DONE
            if each.finished_at_ms <= task.finished_at_ms
        ]
        if not failed:
            break
        first = min(failed, key=lambda each: each.finished_at_ms)
        task = known.get(first.new.id, first)
    return task


def listed(task: SlowTask) -> list[ChildOutcome]:
    return [
        replace(each, is_result_pinned=each.is_result_omitted and each.id in task.pinned)
        for each in filter(None, task.watched.values())
    ]


def is_deadlock(world: World, task: SlowTask, item: WaitItem) -> bool:
    """Return whether only a timeout could end a new wait."""
    stuck = [task]
    while more := [x for x in world.tasks if x not in stuck and _needs_any(world, x, stuck)]:
        stuck += more
    are_stuck = [world.find(each) in stuck and each not in task.read_by for each in item.tasks]
    return not item.signals and any(are_stuck) and (all(are_stuck) or not item.is_first)


def _needs_any(world: World, task: SlowTask, others: list[SlowTask]) -> bool:
    ids, wait = list(task.waits_for), task.wait
    if wait and not wait.has_timeout and not (wait.is_first and (wait.signals + wait.tasks)[1:]):
        ids += [each for each in wait.tasks if task.watched[each] is None]
    holders = world.order_lines.get(task.options.order_key, [])[:1]
    return task.state in WAITING and any(x.new.id in ids or x.number in holders for x in others)
