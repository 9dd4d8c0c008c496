"""Reads a state from the bytes of a dump; damage is an error, never another state."""

from collections import Counter, OrderedDict
from collections.abc import Iterable

from raftq.core.queues.token_bucket import Bucket
from raftq.core.snapshots.chunks import (
    AnswersChunk,
    BindingsChunk,
    Chunk,
    DatedOutcomesChunk,
    DatedTimedOutcomesChunk,
    DeletedQueueChunk,
    ExpiringQueuesChunk,
    ForgottenChunk,
    HeadChunk,
    LabelledTasksChunk,
    LimitKeysChunk,
    LineChunk,
    NamesChunk,
    OrderKeyChunk,
    OutcomesChunk,
    OverChunk,
    PackedChunk,
    PayloadRows,
    QueueChunk,
    QueueNumbersChunk,
    RequestsChunk,
    SchedulesChunk,
    TasksChunk,
    TimedOutcomesChunk,
    TombstonesChunk,
    UniqueKeysChunk,
    ValuesChunk,
    VersionedHeadChunk,
    WakesChunk,
    decode,
)
from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.tasks.packed_rows import ROW_BYTES, unpack
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    DEAD,
    LEASED,
    READY,
    SCHEDULED,
    Blocked,
    Extras,
    Task,
    has_relatives_to_notify,
)
from raftq.protocol.codec import MALFORMED
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.fields import OVER_FOR_GOOD, TaskState


def load(table: Table, chunks: Iterable[bytes]) -> None:
    """Fill an empty state with what was dumped.

    Raises:
        CorruptRecord: The chunks are no dump.
    """
    try:
        heads: list[HeadChunk] = []
        for chunk in map(decode, chunks):
            if isinstance(chunk, HeadChunk):
                heads.append(chunk)
            _load_chunk(table, chunk)
        if len(heads) != 1:
            raise ValueError(f"{len(heads)} heads")
        kept = len(table.first_answers)
        if isinstance(heads[0], VersionedHeadChunk) and heads[0].answers_kept != kept:
            raise ValueError(f"{heads[0].answers_kept} answers became {kept}")
        _tie_families(table)
        _check_complete(table)
    except (*MALFORMED, LookupError, ValueError, AssertionError) as error:
        raise CorruptRecord(
            f"the snapshot's content is damaged ({error!r}); rebuild this node from its peers"
        ) from error


def _check_complete(table: Table) -> None:
    """Compare what was loaded with the queues' counts: a missing or doubled chunk shows here."""
    queues = table.queues.values()
    objects = Counter(task.state for task in table.tasks.objects.values())
    found = {
        READY: sum(queue.ready for queue in queues),
        SCHEDULED: len(table.start_timers),
        **{each: objects[each] for each in (BLOCKED, LEASED, DEAD)},
    }
    wrong = [each for each in found if found[each] != sum(queue.counts[each] for queue in queues)]
    if len(table.tasks.rows) != sum(found[each] - objects[each] for each in (READY, SCHEDULED)):
        wrong.append(READY)
    to_notify = {task.sequence for task in table.to_notify}
    for task in table.tasks.objects.values():
        table.work += 1
        table.may_pause()
        is_held = task.is_kept or task.children or task.lease is not None
        if task.state in OVER_FOR_GOOD and not (is_held or task.sequence in to_notify):
            raise ValueError(f"task {task.sequence} would never be forgotten")
    if wrong:
        raise ValueError(f"tasks are missing or doubled: {wrong}")


def _tie_families(table: Table) -> None:
    """Let children know their parents: a dump says it of the parents only."""
    for parent in reversed(table.tasks.all_objects()):
        table.work += 1 + len(parent.children or ())
        table.may_pause()
        for sequence in parent.children or ():
            extras = table.tasks.objects[sequence].extras
            if extras is None:
                raise ValueError(f"task {sequence} is a child and depends on nothing")
            extras.parents.append(parent.sequence)
    for task in table.to_notify:
        if not has_relatives_to_notify(task):
            raise ValueError(f"task {task.sequence} has nobody to tell that it is over")


def _load_chunk(table: Table, chunk: Chunk) -> None:
    match chunk:
        case HeadChunk():
            _load_head(table, chunk)
        case QueueChunk():
            _load_queue(table, chunk)
        case NamesChunk(rows=names):
            table.tasks.names.restore(names)
        case LabelledTasksChunk(rows=rows, labels=labels):
            for row, label in zip(rows, labels, strict=True):
                task = row.task(table.queues[row.queue].name)
                task.label = table.tasks.names.label_of(*label)
                _index(table, task)
        case TasksChunk(rows=rows):
            for row in rows:
                _index(table, row.task(table.queues[row.queue].name))
        case PackedChunk():
            _load_packed(table, chunk)
        case LineChunk(queue=name, part=part):
            for sequence in part.sequences:
                _in_line(table, name, sequence)
            table.queues[name].restore_part(part)
        case OutcomesChunk(sequences=sequences):
            for sequence in sequences:
                table.outcomes.add([_outcome(table, sequence)])
        case TimedOutcomesChunk(rows=rows):
            for at_ms, sequence in rows:
                table.outcomes.restore_timed(at_ms, _outcome(table, sequence))
        case RequestsChunk():
            requests = OrderedDict((name, tuple(tokens)) for name, tokens in chunk.requests)
            table.lease_requests.restore(chunk.worker, chunk.used_at_ms, requests)
        case AnswersChunk(rows=answers):
            table.first_answers.restore(answers)
        case QueueNumbersChunk():
            table.restore_queue_numbers(chunk.names)
            table.queue_deletions = chunk.deletions
        case ExpiringQueuesChunk():
            table.expiring_queues.update(chunk.rows)
        case BindingsChunk():
            for binding in chunk.rows:
                table.bindings.put(binding)
        case ValuesChunk():
            for kept in chunk.rows:
                table.values.put(kept)
                table.work += 3
                table.may_pause()
        case PayloadRows():
            table.payloads.restore(list(chunk.rows()))
        case _:
            _load_keys(table, chunk)


def _load_keys(
    table: Table,
    chunk: OrderKeyChunk
    | UniqueKeysChunk
    | LimitKeysChunk
    | SchedulesChunk
    | ForgottenChunk
    | WakesChunk
    | OverChunk
    | DatedOutcomesChunk
    | DatedTimedOutcomesChunk
    | TombstonesChunk,
) -> None:
    match chunk:
        case OrderKeyChunk():
            table.order_keys.restore(chunk.key, chunk.sequences)
        case UniqueKeysChunk(rows=rows):
            for key, sequence, task_id, until_ms, over in rows:
                table.unique_keys.take(key, Holder(sequence, task_id, until_ms, over))
        case LimitKeysChunk(rows=rows):
            table.limit_keys.restore(rows)
        case SchedulesChunk(rows=rows):
            table.schedules.restore(rows)
        case DatedOutcomesChunk(rows=rows):
            for sequence, since_ms in rows:
                table.outcomes.add([_outcome(table, sequence)], since_ms=since_ms)
        case DatedTimedOutcomesChunk(rows=rows):
            for at_ms, sequence, since_ms in rows:
                task = _outcome(table, sequence)
                task.over_since_ms = since_ms
                table.outcomes.restore_timed(at_ms, task)
        case TombstonesChunk(rows=rows):
            table.tasks.restore_tombstones(rows)
        case ForgottenChunk():
            table.forgotten.restore(chunk.young, chunk.old)
        case WakesChunk(rows=rows):
            for name, at_ms in rows:
                table.queue_timers.arm(name, at_ms)
        case OverChunk(sequences=sequences):
            if not table.to_notify:
                table.notified_until = chunk.told_until
            table.to_notify.extend(table.tasks.objects[each] for each in sequences)


def _load_head(table: Table, head: HeadChunk) -> None:
    table.lease_now_ms = head.lease_now_ms
    table.wall_now_ms = head.wall_now_ms
    table.cluster_id = head.cluster_id
    table.hash = head.hash
    table.last_sequence = head.last_sequence
    table.last_token = head.last_token
    table.quota = head.quota
    table.quota_bucket = _bucket(head.quota_bucket)
    if isinstance(head, VersionedHeadChunk):
        table.entry_version = head.entry_version
        table.first_answers.lost_until_ms = head.answers_lost_until_ms
        table.first_answers.lost_token = head.lost_token


def _load_queue(table: Table, chunk: QueueChunk) -> None:
    if chunk.name in table.queues:
        raise ValueError(f"queue {chunk.name} is there twice")
    queue = table.add_queue(chunk.name)
    queue.is_deleted = isinstance(chunk, DeletedQueueChunk)
    queue.enqueued = chunk.enqueued
    queue.counts.update({TaskState(name): n for name, n in chunk.counts.items()})
    queue.set(chunk.settings)
    queue.bucket = _bucket(chunk.bucket)
    queue.enqueue_bucket = _bucket(chunk.enqueue_bucket)


def _bucket(row: tuple[int, int] | None) -> Bucket | None:
    return None if row is None else Bucket(*row)


def _in_line(table: Table, queue: str, sequence: int) -> Task:
    table.work += 2
    table.may_pause()
    task = table.tasks.get_if_kept(sequence)
    if task is None or task.state is not READY or task.queue != queue:
        raise ValueError(f"task {sequence} is not ready in {queue}")
    return task


def _outcome(table: Table, sequence: int) -> Task:
    task = table.tasks.objects[sequence]
    if task.is_kept or task.state not in OVER_FOR_GOOD:
        raise ValueError(f"task {sequence} is not over, or its outcome is there twice")
    task.is_kept = True
    return task


def _load_packed(table: Table, chunk: PackedChunk) -> None:
    if len(chunk.rows) != len(chunk.sequences) * ROW_BYTES:
        raise ValueError(f"{len(chunk.sequences)} packed rows have {len(chunk.rows)} bytes")
    names = table.queue_names
    rows = memoryview(chunk.rows)
    for at, sequence in enumerate(chunk.sequences):
        row = rows[at * ROW_BYTES : (at + 1) * ROW_BYTES]
        _index(table, unpack(row, sequence, names, table.tasks.names.labels))


def _index(table: Table, task: Task) -> None:
    """Enter a loaded task into the indexes that follow from its own fields."""
    table.work += 5
    table.may_pause()
    if task.sequence > table.last_sequence:
        raise ValueError(f"task {task.sequence} is from the future")
    if (task.lease is None) == (task.state is LEASED) and task.state is not CANCELLED:
        raise ValueError(f"the lease of task {task.sequence} does not fit its state")
    queue = table.queues[task.queue]
    table.tasks.restore(task, queue.number)
    if task.lease is not None or task.released_by is not None:
        table.by_token[task.token] = task
    if task.lease is not None:
        table.lease_timers.add(task.lease.deadline_ms, task.token)
        queue.leased += 1
    if task.state is SCHEDULED:
        table.start_timers.add(task.not_before_at_ms, task.sequence)
    if task.extras is not None:
        _index_extras(table, task, task.extras)
    if task.state not in OVER_FOR_GOOD:
        table.live_tasks += 1
        table.live_payload_bytes += task.payload_bytes
        queue.payload_bytes += task.payload_bytes


def _index_extras(table: Table, task: Task, extras: Extras) -> None:
    table.set_wait_timer(task)
    key = extras.options.limit_key
    if key is None:
        return
    if task.state is BLOCKED and extras.blocked_by is Blocked.LIMIT_KEY:
        table.limit_keys.park(key, task.queue, task.priority, task.sequence, table.wall_now_ms)
    elif task.lease is not None and extras.home_queue is None:
        table.limit_keys.count_leased(key)
