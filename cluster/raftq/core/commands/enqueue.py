"""Enqueues tasks atomically: everything is validated before anything changes.

A task is *plain* if it has no option other than a name. Plain tasks become packed rows, and the
others become objects. Both are created in batches. Replicas that run different releases must agree,
so a batch has exactly the effect of creating its tasks one by one, including the state hash.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby, islice
from typing import TypeAlias

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import debounce, readiness, task_end
from raftq.core.commands.enqueue_plan import PlannedTask, plan
from raftq.core.commands.quotas import check_quotas, is_limited, take_from_rates
from raftq.core.commands.time_forward import note_start
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.effects import Created, Event
from raftq.core.state.history_events import Linked
from raftq.core.state.state_hash import fold_new_object, fold_ready_objects, fold_tasks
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
from raftq.protocol.versions import ENTRY_VERSION_6, ENTRY_VERSION_WITH_NAMES

_KnownParents: TypeAlias = dict[bytes, TaskRecord]
"""The parents that one enqueue has converted to objects, by id, so that its other tasks need not
look them up. Tasks are evicted only after the command, so the objects stay current."""


def enqueue(table: Table, command: Enqueue) -> Created | Enqueued | Rejected:
    if _enqueue_plain(table, command.queue, command.tasks):
        return Created(command.tasks, table.index)
    return enqueue_parts(table, [EnqueuePart(command.queue, command.tasks)])


def enqueue_together(table: Table, commands: Sequence[Enqueue]) -> list[Created]:
    """Execute enqueues on one queue as a batch. Return no replies if that is not possible."""
    tasks = [new for command in commands for new in command.tasks]
    if not _enqueue_plain(table, commands[0].queue, tasks):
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
        sizes = list(_sizes(planned.new))
        if (rejection := check_quotas(table, sizes)) is not None:
            return rejection
        take_from_rates(table, sizes)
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


def _sizes(new: Sequence[PlannedTask]) -> Iterator[tuple[str, int, int]]:
    for queue, group in groupby(new, key=lambda each: each.queue):
        sizes = [len(each.task.payload) for each in group]
        yield queue, len(sizes), sum(sizes)


def _existing_task_response(
    planned: EnqueuedTask, states: Mapping[bytes, TaskState]
) -> EnqueuedTask:
    """Return the response for an existing task, with its current state if it was just created."""
    if planned.state in FINISHED_STATES:
        return planned  # It may have been evicted, and a new task may have its id.
    return EnqueuedTask(planned.id, states.get(planned.id, planned.state), False)


def _enqueue_plain(table: Table, queue: str, tasks: Sequence[NewTask]) -> bool:
    """Create new tasks without options, if no limit applies. Otherwise return False."""
    known = table.queues.get(queue)
    if (known is None and len(table.queues) >= limits.QUEUES_MAX) or is_limited(table, known):
        return False
    ids = [new.id for new in tasks]
    if len(set(ids)) < len(ids):
        return False
    if [True for new in tasks if new.options is not None or new.not_before_at_ms]:
        return False
    if len(tasks) <= limits.NEW_AT_ONCE:
        return _create_plain(table, queue, tasks, ids, [crc32c(new.payload) for new in tasks])
    if table.tasks.has_any(ids):
        return False
    for at in range(0, len(tasks), limits.NEW_AT_ONCE):
        part = tasks[at : at + limits.NEW_AT_ONCE]
        crcs = [crc32c(new.payload) for new in part]
        are_new = _create_plain(table, queue, part, ids[at : at + limits.NEW_AT_ONCE], crcs)
        assert are_new, "a task id appeared after it was checked"
        table.may_pause()
    return True


def _create_plain(
    table: Table, queue_name: str, tasks: Sequence[NewTask], ids: list[bytes], crcs: Sequence[int]
) -> bool:
    """Create one or more plain tasks. If any id is known, create none and return False.

    `ids` and `crcs` are parallel to `tasks`, and the ids must be distinct.
    """
    first = table.last_sequence + 1
    if not table.tasks.add_ids(first, ids):
        return False
    table.work += 3 * len(ids)
    queue = table.queue_of(queue_name)
    numbers, labels, unnumbered = _labels(table, tasks)
    table.tasks.add(first, tasks, crcs, numbers, queue.number, table.wall_now_ms)
    _count_new(table, queue, first, tasks)
    table.hash = fold_tasks(table.hash, first, tasks, ids, crcs, table.wall_now_ms)
    for position in unnumbered:
        task = table.tasks.get(first + position)
        task.label = labels[position]
        table.tasks.own(task)
        table.work += 5
    _place_new(table, queue, first, tasks, ids, labels)
    return True


def _labels(table: Table, tasks: Sequence[NewTask]) -> tuple[list[int], list[Label], list[int]]:
    """Count new tasks by name, and return label numbers, labels, and unnumbered positions."""
    if table.entry_version < ENTRY_VERSION_WITH_NAMES:
        return [0] * len(tasks), [NO_LABEL] * len(tasks), []
    names = table.tasks.names
    unnumbered: dict[int, Label] = {}
    numbers = names.count_new(tasks, unnumbered if table.entry_version >= ENTRY_VERSION_6 else None)
    labels = [names.labels[each] for each in numbers]
    for position, label in unnumbered.items():
        labels[position] = label
    return numbers, labels, list(unnumbered)


def _count_new(table: Table, queue: ReadyQueue, first: int, tasks: Sequence[NewTask]) -> None:
    payload_bytes = sum([len(new.payload) for new in tasks])
    table.last_sequence += len(tasks)
    table.payloads.keep(table.index, first, tasks)
    queue.enqueued += len(tasks)
    queue.payload_bytes += payload_bytes
    table.live_tasks += len(tasks)
    table.live_payload_bytes += payload_bytes


def _place_new(
    table: Table,
    queue: ReadyQueue,
    first: int,
    tasks: Sequence[NewTask],
    ids: list[bytes],
    labels: list[Label],
) -> None:
    begin, priority = first, tasks[0].priority
    for sequence, new in enumerate(tasks, first):
        if new.delay_ms or new.priority != priority:
            run = slice(begin - first, sequence - first)
            _push_new(table, queue, begin, priority, ids[run], labels[run])
            begin, priority = sequence, new.priority
        if new.delay_ms:
            table.start_timers.add(table.wall_now_ms + new.delay_ms, sequence)
            table.count(queue, None, SCHEDULED)
            table.note(SCHEDULED, queue.name, [new.id], [labels[sequence - first]])
            begin = sequence + 1
    _push_new(table, queue, begin, priority, ids[begin - first :], labels[begin - first :])


def _push_new(
    table: Table,
    queue: ReadyQueue,
    begin: int,
    priority: int,
    ids: list[bytes],
    labels: list[Label],
) -> None:
    if ids:
        queue.push_back(begin, priority, len(ids))
        table.count(queue, None, READY, len(ids))
        table.became_ready[queue.name] = None
        table.events.append(Event(READY, queue.name, ids, labels))


def _create_all(table: Table, new: Sequence[PlannedTask]) -> list[TaskRecord]:
    """Create tasks in order, batching consecutive tasks of one queue."""
    created: list[TaskRecord] = []
    known_parents: _KnownParents = {}
    for queue, is_plain, group in _runs(new):
        first = table.last_sequence + 1
        if is_plain:
            tasks = [_with_delay(each.task, table.wall_now_ms) for each in group]
            ids, crcs = [each.id for each in tasks], [crc32c(each.payload) for each in tasks]
            is_new = _create_plain(table, queue, tasks, ids, crcs)
            assert is_new, "a task that was planned is known"
        else:
            for batch in _batches(group, table.wall_now_ms):
                if (holder := batch[0].cancels) is not None:
                    task_end.cancel(table, holder)
                _create_batch(table, queue, [each.task for each in batch], known_parents)
                table.may_pause()
        for sequence, each in enumerate(group, first):
            if each.task.not_before_at_ms > table.wall_now_ms and not each.task.delay_ms:
                note_start(table, sequence, is_timestamp=True)
        table.may_pause()
        created += [table.tasks.get(each) for each in range(first, table.last_sequence + 1)]
    return created


def _create_batch(
    table: Table, queue: str, new: Sequence[NewTask], known_parents: _KnownParents
) -> None:
    if new[0].options is None or new[0].options.debounce_key is None:
        _create_objects(table, queue, new, known_parents)
        return
    stored, debounced, position = debounce.supersede(table, queue, new[0])
    if position is None:
        _create_objects(table, queue, [stored], known_parents)
    else:
        (task,) = _store_objects(table, table.queue_of(queue), [stored])
        debounce.take_position(table, task, position)
    debounce.start(table, table.tasks.objects[table.last_sequence], debounced)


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


def _create_objects(
    table: Table, queue_name: str, new: Sequence[NewTask], known_parents: _KnownParents
) -> None:
    """Create tasks with options. There must be no pause until all of them have a place."""
    queue = table.queue_of(queue_name)
    ready: list[TaskRecord] = []
    for task in _store_objects(table, queue, new):
        extras = task.extras
        assert extras is not None
        if (key := extras.options.unique_key) is not None:
            unique_ms = extras.options.unique_ms
            until_ms = table.wall_now_ms + unique_ms if unique_ms else 0
            table.unique_keys.take(key, Holder(task.sequence, task.id, until_ms))
        if readiness.is_ready_at_once(task, extras, table.wall_now_ms):
            ready.append(task)
            continue
        if ready:
            _place_ready(table, queue, ready)
            ready = []
        _place_object(table, task, extras, known_parents)
    if ready:
        _place_ready(table, queue, ready)


def _store_objects(table: Table, queue: ReadyQueue, new: Sequence[NewTask]) -> list[TaskRecord]:
    """Store and count new tasks, which have no state and no place yet."""
    first, now_ms = table.last_sequence + 1, table.wall_now_ms
    _, labels, _ = _labels(table, new)
    tasks = [
        TaskRecord(
            first + position,
            queue.name,
            each.id,
            len(each.payload),
            crc32c(each.payload),
            each.priority,
            each.attempts_max,
            max(now_ms + each.delay_ms, each.not_before_at_ms),
            now_ms,
            label=labels[position],
            extras=_extras(each.options, now_ms),
        )
        for position, each in enumerate(new)
    ]
    table.work += 30 + 10 * len(tasks)
    are_new = table.tasks.add_ids(first, [each.id for each in new])
    assert are_new, "a task that was planned is known"
    table.tasks.enter_run(tasks)
    _count_new(table, queue, first, new)
    return tasks


def _extras(options: TaskOptions | None, now_ms: int) -> TaskExtras:
    assert options is not None
    extras = TaskExtras(options, options.expires_at_ms)
    if options.expires_after_ms:
        end_ms = now_ms + options.expires_after_ms
        extras.expires_at_ms = min(end_ms, options.expires_at_ms or end_ms)
    if options.confirm_within_ms:
        extras.confirm_by_ms = now_ms + options.confirm_within_ms
    return extras


def _place_object(
    table: Table, task: TaskRecord, extras: TaskExtras, known_parents: _KnownParents
) -> None:
    """Hash a new task and give it its first state, whichever options it has."""
    options = extras.options
    if options.check_queue is not None:
        table.queue_of(options.check_queue)  # The limit on queues may be reached later.
    table.hash = fold_new_object(table.hash, task, options)
    if not _link_to_parents(table, task, options, known_parents):
        task_end.end(table, task, CANCELLED)
    elif table.entry_version >= ENTRY_VERSION_6 and task_end.has_failed_parent(table, task):
        task_end.cancel_resumably(table, task)
    elif 0 < extras.expires_at_ms <= table.wall_now_ms:
        task_end.end(table, task, EXPIRED)
    else:
        readiness.place(table, task)


def _place_ready(table: Table, queue: ReadyQueue, tasks: Sequence[TaskRecord]) -> None:
    """Do what `_place_object` does, for consecutive tasks that are ready at once."""
    table.hash = fold_ready_objects(table.hash, tasks)
    for task in tasks:
        assert task.extras is not None
        task.state = READY
        queue.push_back(task.sequence, task.priority, 1, task.extras.options.fair_key or "")
        if task.extras.expires_at_ms:
            table.set_wait_timer(task)
    table.count(queue, None, READY, len(tasks))
    table.became_ready[queue.name] = None
    table.note(READY, queue.name, [task.id for task in tasks], [task.label for task in tasks])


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
        extras.waits_for.update(sequences)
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
    table: Table, extras: TaskExtras, sequences: list[int], known_parents: _KnownParents
) -> bool:
    """Convert parents to objects and wait for them. Stop and return False at one that failed."""
    for sequence in sequences:
        # Read one parent at a time, because `own` may convert other rows to objects.
        parent = table.tasks.get(sequence)
        table.tasks.own(parent)
        known_parents[parent.id] = parent
        policy = extras.options.on_parent_failure
        if _is_waited_for(parent, policy) or task_end.may_resume(table, parent, extras):
            extras.waits_for.add(sequence)
        elif parent.state is not DONE and policy is not OnParentFailure.RUN:
            return False
    return True


def _is_waited_for(parent: TaskRecord, policy: OnParentFailure) -> bool:
    """Return whether a task must wait for a parent. If not, the parent has finished."""
    if parent.state is DEAD:
        return policy is OnParentFailure.WAIT
    return parent.state not in FINISHED_STATES
