"""Enqueues tasks atomically: everything is validated before anything changes.

A task is *plain* if it has no option other than a name. Plain tasks become packed rows, and the
others become objects. A batch can contain both. Replicas that run different releases must agree, so
a batch has exactly the effect of creating its tasks one by one, including the state hash.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, islice
from typing import TypeAlias

from google_crc32c import value as crc32c
from msgspec import Struct, structs

from raftq.core.commands import debounce, quotas, readiness, task_end, unconfirmed_keys
from raftq.core.commands.enqueue_plan import PlannedTask, needs_plan, plan
from raftq.core.commands.time_steps import note_start
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.effects import Created, Event, Linked
from raftq.core.state.state_hash import fold_new_object, fold_tasks
from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.tasks.task import (
    CANCELLED,
    DEAD,
    DONE,
    EXPIRED,
    NO_LABEL,
    READY,
    SCHEDULED,
    Label,
    TaskExtras,
    TaskRecord,
    state_of,
)
from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, EnqueuePart
from raftq.protocol.errors import RaftqError
from raftq.protocol.fields import FINISHED_STATES, OnParentFailure, TaskState
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Enqueued, EnqueuedTask, Rejected
from raftq.protocol.versions import Since

_KnownParents: TypeAlias = dict[bytes, TaskRecord]
"""The parents that one enqueue has converted to objects, by id, so that its other tasks need not
look them up. Tasks are evicted only after the command, so the objects stay current."""


class _Batch(Struct):
    """Consecutive tasks that are stored but have no place yet. The sequences are parallel."""

    queue: ReadyQueue
    first: int
    tasks: Sequence[NewTask]
    ids: list[bytes]
    crcs: list[int]
    labels: list[Label]
    options: list[TaskOptions | None]
    """None for a plain task."""


def enqueue(table: Table, command: Enqueue) -> Created | Enqueued | Rejected:
    if _enqueue_unplanned(table, command.queue, command.tasks):
        return Created(command.tasks, table.index)
    return enqueue_parts(table, [EnqueuePart(command.queue, command.tasks)])


def enqueue_together(table: Table, commands: Sequence[Enqueue]) -> list[Created]:
    """Execute enqueues on one queue as a batch. Return no replies if that is not possible."""
    tasks = [new for command in commands for new in command.tasks]
    if not _enqueue_unplanned(table, commands[0].queue, tasks):
        return []
    return [Created(command.tasks, table.index) for command in commands]


def enqueue_parts(
    table: Table, parts: Sequence[EnqueuePart], *, passes_quotas: bool = False
) -> Enqueued | Rejected:
    """Create the tasks that do not exist yet, or reject the whole request."""
    try:
        planned = plan(table, parts, passes_quotas=passes_quotas)
    except RaftqError as error:
        return Rejected(error.code, error.message)
    if not passes_quotas:
        sizes = [(each.queue, len(each.task.payload)) for each in planned.new]
        if rejection := quotas.charge(table, sizes):
            return rejection
    for shared, within_ms in planned.shared:
        unconfirmed_keys.extend_deadline(table, shared, within_ms)
    created = _create_all(table, planned.new)
    task_end.notify_relatives(table)
    states = {task.id: state_of(task) for task in created}
    answers = [
        EnqueuedTask(created[each].id, states[created[each].id], True)
        if isinstance(each, int)
        else _existing_task_response(each, states)
        for each in planned.answers
    ]
    return Enqueued(answers, table.index)


def _existing_task_response(
    planned: EnqueuedTask, states: Mapping[bytes, TaskState]
) -> EnqueuedTask:
    """Return the response for an existing task, with its current state if it was just created."""
    if planned.state in FINISHED_STATES:
        return planned  # It may have been evicted, and a new task may have its id.
    return EnqueuedTask(planned.id, states.get(planned.id, planned.state), False)


def _enqueue_unplanned(table: Table, queue: str, tasks: Sequence[NewTask]) -> bool:
    """Try the fast path, for new tasks that cannot be rejected, deduplicated or blocked.

    Return False, having created nothing, if the tasks need the validation of `enqueue_plan`.
    """
    ids, batch_size = [new.id for new in tasks], limits.NEW_AT_ONCE
    if len(set(ids)) < len(ids) or needs_plan(table, queue, tasks):
        return False
    if len(ids) > limits.NEW_OBJECTS_AT_ONCE and not _is_plain(tasks[0].options):
        batch_size = min(batch_size, limits.NEW_OBJECTS_AT_ONCE)
    # `_store` returns None for an existing id, but earlier batches would already be stored by then.
    if len(ids) > batch_size and table.tasks.has_any(ids):
        return False
    for start in range(0, len(ids), batch_size):
        end = start + batch_size
        batch = _store(table, queue, tasks[start:end], ids[start:end])
        if batch is None:
            assert start == 0, "a task id appeared after it was checked"
            return False
        _place_independent(table, batch)
        table.may_pause()
    return True


def _store(
    table: Table, queue_name: str, tasks: Sequence[NewTask], ids: list[bytes]
) -> _Batch | None:
    """Store and count tasks with distinct `ids`. If any is known, store none and return None.

    Start times must be delays. There must be no pause until all of the tasks have a place.
    """
    first, count = table.last_sequence + 1, len(tasks)
    if not table.tasks.ids.add(first, ids):
        return None
    queue = table.queue_of(queue_name)
    if table.entry_version >= Since.TASK_NAMES:
        may_be_unnumbered = table.entry_version >= Since.UNNUMBERED_NAMES
        labels, numbers = table.tasks.names.count_new(tasks, may_be_unnumbered)
    else:
        labels, numbers = [NO_LABEL] * count, list[int | None]([0] * count)
    crcs = [crc32c(new.payload) for new in tasks]
    batch = _Batch(queue, first, tasks, ids, crcs, labels, [None] * count)
    payload_bytes = 0
    for position, new in enumerate(tasks):
        payload_bytes += len(new.payload)
        if new.options is not None and not _is_plain(new.options):
            batch.options[position], numbers[position] = new.options, None
        if numbers[position] is None:
            _store_object(table, batch, position)
    table.tasks.add(first, tasks, crcs, numbers, queue.number, table.wall_now_ms)
    table.payloads.keep(table.index, first, tasks)
    table.work += 3 * count
    table.last_sequence += count
    table.live_tasks += count
    table.live_payload_bytes += payload_bytes
    queue.enqueued += count
    queue.payload_bytes += payload_bytes
    return batch


def _store_object(table: Table, batch: _Batch, position: int) -> None:
    new, now_ms = batch.tasks[position], table.wall_now_ms
    task = TaskRecord(
        batch.first + position,
        batch.queue.name,
        new.id,
        len(new.payload),
        batch.crcs[position],
        new.priority,
        new.attempts_max,
        now_ms + new.delay_ms if new.delay_ms else now_ms,  # Shares the int object.
        now_ms,
        None,
        batch.labels[position],
    )
    if options := batch.options[position]:
        task.extras = extras = TaskExtras(options, options.expires_at_ms)
        if options.expires_after_ms:
            end_ms = now_ms + options.expires_after_ms
            extras.expires_at_ms = min(end_ms, options.expires_at_ms or end_ms)
        if options.confirm_within_ms:
            extras.confirm_by_ms = now_ms + options.confirm_within_ms
        if (key := options.unique_key) is not None and not (
            table.unique_keys.get(key) and unconfirmed_keys.defers_conflict(table, options)
        ):
            until_ms = now_ms + options.unique_ms if options.unique_ms else 0
            table.unique_keys.take(key, Holder(task.sequence, task.id, until_ms))
    table.tasks.add_object(task)
    table.work += 7


def _place_independent(table: Table, batch: _Batch) -> None:
    """Hash a batch of tasks that nothing can block, and make each one ready or scheduled.

    Consecutive tasks with the same state, priority and fair key form a run, which is placed in one
    call.
    """
    first_sequence, tasks = batch.first, batch.tasks
    task_objects, now_ms = table.tasks.objects, table.wall_now_ms
    table.hash = fold_tasks(table.hash, first_sequence, tasks, batch.options, batch.crcs, now_ms)
    run_start = 0
    previous_run_key = None
    for position, new in enumerate(tasks):
        sequence = first_sequence + position
        state = SCHEDULED if new.delay_ms else READY
        if new.delay_ms:
            table.start_timers.add(now_ms + new.delay_ms, sequence)
        if task := task_objects.get(sequence):  # A task stored as a packed row has no object.
            task.state = state
            if task.extras is not None and task.extras.expires_at_ms:
                table.set_wait_timer(task)

        options = batch.options[position]
        fair_key = None  # Not "", because `_place_run` reports tasks without options differently.
        if options is not None:
            fair_key = options.fair_key or ""
        run_key = (state, new.priority, fair_key)
        starts_new_run = position > 0 and run_key != previous_run_key
        if starts_new_run:
            _place_run(table, batch, run_start, position)
            run_start = position
        previous_run_key = run_key
    _place_run(table, batch, run_start, len(tasks))


def _place_run(table: Table, batch: _Batch, begin: int, end: int) -> None:
    """Count and report a run of tasks with one state, priority and fair key; queue it if ready."""
    queue, new, options = batch.queue, batch.tasks[begin], batch.options[begin]
    ids, labels = batch.ids[begin:end], batch.labels[begin:end]
    state = SCHEDULED if new.delay_ms else READY
    table.count(queue, None, state, len(ids))  # New tasks have no previous state.
    if state is READY:
        fair_key = (options and options.fair_key) or ""
        queue.push_back(batch.first + begin, new.priority, len(ids), fair_key)
        table.became_ready[queue.name] = None
    # `note` may extend the previous event. Ready plain tasks start a new one, as in all releases.
    if state is READY and options is None:
        table.events.append(Event(state, queue.name, ids, labels))
    else:
        table.note(state, queue.name, ids, labels)


def _create_all(table: Table, new: Sequence[PlannedTask]) -> list[TaskRecord]:
    """Create tasks in order, batching consecutive tasks of one queue."""
    created: list[TaskRecord] = []
    known_parents: _KnownParents = {}
    for queue, is_plain, group in _runs(new):
        first = table.last_sequence + 1
        for batch in [group] if is_plain else _batches(group, table.wall_now_ms):
            if (holder := batch[0].cancels) is not None:
                task_end.cancel(table, holder)
            _create_batch(table, queue, [each.task for each in batch], known_parents)
            table.may_pause()
        for sequence, each in enumerate(group, first):
            if each.task.not_before_at_ms > table.wall_now_ms and not each.task.delay_ms:
                note_start(table, sequence, is_timestamp=True)
        created += [table.tasks.get(each) for each in range(first, table.last_sequence + 1)]
    return created


def _create_batch(
    table: Table, queue: str, tasks: Sequence[NewTask], known_parents: _KnownParents
) -> None:
    """Create tasks that are all plain or all have options. A debounced call must be alone."""
    objects, now_ms = table.tasks.objects, table.wall_now_ms
    debounced, position = None, None
    if tasks[0].options is not None and tasks[0].options.debounce_key is not None:
        stored, debounced, position = debounce.supersede(table, queue, tasks[0])
        tasks = [stored]
    tasks = [_with_delay(new, now_ms) for new in tasks]
    batch = _store(table, queue, tasks, [new.id for new in tasks])
    assert batch is not None, "a task that was planned is known"
    table.work += 30
    if position is not None:
        debounce.take_position(table, objects[batch.first], position)
    elif all(readiness.is_independent(options, now_ms) for options in batch.options if options):
        _place_independent(table, batch)
    else:
        for sequence in range(batch.first, batch.first + len(tasks)):
            _place_object(table, objects[sequence], known_parents)
    if debounced is not None:
        debounce.start(table, objects[batch.first], debounced)


def _runs(new: Sequence[PlannedTask]) -> Iterator[tuple[str, bool, list[PlannedTask]]]:
    def kind(each: PlannedTask) -> tuple[str, bool]:
        return each.queue, _is_plain(each.task.options)

    for (queue, is_plain), group in groupby(new, key=kind):
        while part := list(islice(group, limits.NEW_AT_ONCE)):
            yield queue, is_plain, part


def _is_plain(options: TaskOptions | None) -> bool:
    if options is None:
        return True
    return options.name is not None and options == TaskOptions(name=options.name)


def _with_delay(new: NewTask, wall_now_ms: int) -> NewTask:
    if not new.not_before_at_ms:
        return new
    delay_ms = max(new.delay_ms, new.not_before_at_ms - wall_now_ms)
    return structs.replace(new, delay_ms=delay_ms, not_before_at_ms=0)


def _batches(new: Sequence[PlannedTask], now_ms: int) -> Iterator[list[PlannedTask]]:
    """Split tasks with options into the batches that are created without a pause."""
    batch: list[PlannedTask] = []
    for each in new:
        is_alone = _may_finish_a_task(each, now_ms)
        if batch and (is_alone or len(batch) == limits.NEW_OBJECTS_AT_ONCE):
            yield batch
            batch = []
        if is_alone:
            yield [each]
        else:
            batch.append(each)
    if batch:
        yield batch


def _may_finish_a_task(planned: PlannedTask, now_ms: int) -> bool:
    """Return whether creating a task may cancel or expire it, or cancel the holder of its key.

    Such a task cannot share a batch. A batch numbers the names of all its tasks first, and a task
    that finishes may free the number that the next name gets.
    """
    options = planned.task.options
    assert options is not None
    has_expired = 0 < options.expires_at_ms <= now_ms
    replaces = planned.cancels is not None or options.debounce_key is not None
    return has_expired or replaces or bool(options.depends_on)


def _place_object(table: Table, task: TaskRecord, known_parents: _KnownParents) -> None:
    """Hash a new task and give it its first state, whichever options it has."""
    assert task.extras is not None
    extras, options = task.extras, task.extras.options
    if options.check_queue is not None:
        table.queue_of(options.check_queue)  # The limit on queues may be reached later.
    table.hash = fold_new_object(table.hash, task, options)
    can_resume = table.entry_version >= Since.RESUMABLE_WORKFLOWS
    if not _link_to_parents(table, task, options, known_parents):
        task_end.end(table, task, CANCELLED)
    elif can_resume and task_end.has_failed_parent(table, task):
        task_end.cancel_resumably(table, task)
    elif 0 < extras.expires_at_ms <= table.wall_now_ms:
        task_end.end(table, task, EXPIRED)
    else:
        readiness.place(table, task)


def _link_to_parents(
    table: Table, task: TaskRecord, options: TaskOptions, known_parents: _KnownParents
) -> bool:
    """Link a new task to its parents, and return whether it can still run."""
    extras, tasks = task.extras, table.tasks
    if not options.depends_on or extras is None:
        return True
    table.work += len(options.depends_on)
    parents = list(filter(None, map(known_parents.get, options.depends_on)))
    are_known = len(parents) == len(options.depends_on)
    if not are_known:
        parents = [
            known_parents.get(each) or tasks.get(tasks.find(each)) for each in options.depends_on
        ]
    table.history_events.append(Linked(task, parents))
    sequences = [parent.sequence for parent in parents]
    if are_known and FINISHED_STATES.isdisjoint([parent.state for parent in parents]):
        extras.wait_for(sequences)
    elif not _wait_for_each(table, extras, sequences, known_parents):
        return False
    child = task.sequence
    for parent in map(tasks.objects.__getitem__, sequences):
        if parent.children is None:
            parent.children = set()
        parent.children.add(child)
    extras.parents = sorted(sequences, reverse=True)
    table.work += len(parents)
    table.mix(*sorted(extras.waits_for))
    return True


def _wait_for_each(
    table: Table, extras: TaskExtras, parent_sequences: list[int], known_parents: _KnownParents
) -> bool:
    """Add a child's pending parents to `waits_for`. Return False if one cancels it permanently."""
    for sequence in parent_sequences:
        # Read one parent at a time, because `own`, which unpacks its row, may unpack others too.
        parent = table.tasks.get(sequence)
        table.tasks.own(parent)
        known_parents[parent.id] = parent
        policy = extras.options.on_parent_failure
        if _is_waited_for(parent, policy) or task_end.may_resume(table, parent, extras):
            extras.wait_for([sequence])
        elif parent.state is not DONE and policy is not OnParentFailure.RUN:
            return False
    return True


def _is_waited_for(parent: TaskRecord, policy: OnParentFailure) -> bool:
    """Return whether a task must wait for a parent. If not, the parent has finished."""
    if parent.state is DEAD:
        return policy is OnParentFailure.WAIT
    return parent.state not in FINISHED_STATES
