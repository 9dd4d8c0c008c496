"""Serializes the whole state. Equal states produce equal bytes.

Everything that determines future behaviour is written, such as the order within each line and the
remembered requests. Derived data, such as timers, the token index and live counts, is rebuilt on
load.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

from raftq.core.limiting.limiter import Limiter
from raftq.core.snapshots import chunks
from raftq.core.snapshots.limit_rows import rows_of, size_of_row
from raftq.core.snapshots.task_rows import as_stored, durable_row, row_of, size_of
from raftq.core.state.groups import Groups
from raftq.core.state.table import Table
from raftq.core.tasks.packed_rows import ROW_BYTES, pack
from raftq.core.tasks.task import TaskRecord, is_untouched
from raftq.protocol.topics import are_siblings
from raftq.protocol.versions import Since
from raftq.protocol.wire.codec import encode_stable

Item = TypeVar("Item")

_CHUNK_BYTES: Final = 256 * 1024
_NUMBERS_PER_CHUNK: Final = 20_000
_PACKED_PER_CHUNK: Final = _CHUNK_BYTES // (ROW_BYTES + 5)


def dump(table: Table) -> Iterator[tuple[int, bytes]]:
    count = 0
    for chunk in _dump_state(table):
        count += 1
        yield 0, encode_stable(chunk)
    if table.entry_version >= Since.CHUNK_COUNT:
        yield 0, encode_stable(chunks.CountChunk(count))
    yield from chunks.payload_chunks(_payloads(table))


def _payloads(table: Table) -> Iterator[tuple[int, bytes]]:
    """Yield (sequence, payload). Further copies of a published task get an empty payload."""
    has_copies = table.entry_version >= Since.TOPICS
    last_id = last = b""
    for task in table.tasks.rows_and_objects():
        if task.payload_bytes:
            payload = table.payloads.payload(task.sequence, task.id, task.payload_crc)
            is_shared = has_copies and are_siblings(task.id, last_id) and payload == last
            yield task.sequence, b"" if is_shared else payload
            last_id, last = task.id, payload


def _dump_state(table: Table) -> Iterator[chunks.Chunk]:
    yield _head_of(table)
    for queue in table.queues.values():
        counts = {each.value: count for each, count in queue.counts.items()}
        buckets = (queue.bucket, queue.enqueue_bucket)
        kind = chunks.DeletedQueueChunk if queue.is_deleted else chunks.QueueChunk
        yield kind(queue.name, queue.enqueued, counts, queue.settings, *buckets)
    if table.queue_deletions:
        yield chunks.QueueNumbersChunk(table.queue_names, table.queue_deletions)
    yield from map(chunks.NamesChunk, _parts(table.tasks.names.rows()))
    yield from _dump_packed(table)
    yield from _dump_tasks(table)
    objects = table.tasks.all_objects()
    inherited = ((x.sequence, x.extras.line_number) for x in objects if x.extras is not None)
    yield from map(chunks.LineNumbersChunk, _parts(row for row in inherited if row[1]))
    for queue in table.queues.values():
        for part in queue.parts():
            yield chunks.LineChunk(queue.name, part)
        for priority, turns_left in queue.rounds():
            yield chunks.FairRoundChunk(queue.name, priority, turns_left)
    yield from _dump_outcomes(table)
    for worker, used_at_ms, requests in table.lease_requests:
        known = [(request_id, list(tokens)) for request_id, tokens in requests.items()]
        yield chunks.RequestsChunk(worker, used_at_ms, known)
    yield from _dump_optional(table)


def _head_of(table: Table) -> chunks.HeadChunk:
    fields = (
        table.lease_now_ms,
        table.wall_now_ms,
        table.cluster_id,
        table.hash,
        table.last_sequence,
        table.last_token,
        table.quota,
        table.quota_bucket,
    )
    if table.entry_version < Since.IDEMPOTENCY:
        return chunks.HeadChunk(*fields)
    answers = table.stored_responses
    return chunks.VersionedHeadChunk(
        *fields, table.entry_version, answers.lost_until_ms, answers.lost_token, len(answers)
    )


def _dump_packed(table: Table) -> Iterator[chunks.PackedChunk]:
    untouched = (task for task in table.tasks.rows_and_objects() if is_untouched(task))
    number_of = table.tasks.names.number_of
    while tasks := list(islice(untouched, _PACKED_PER_CHUNK)):
        rows = [
            pack(task, table.queues[task.queue].number, number_of(task.label)) for task in tasks
        ]
        yield chunks.PackedChunk([task.sequence for task in tasks], b"".join(rows))


def _dump_tasks(table: Table) -> Iterator[chunks.TasksChunk]:
    tasks: list[TaskRecord] = []
    size = 0
    for task in table.tasks.objects_and_outcomes():
        if not is_untouched(task):
            tasks.append(task)
            size += size_of(task)
            if size >= _CHUNK_BYTES:
                yield _tasks_chunk(tasks)
                tasks, size = [], 0
    yield _tasks_chunk(tasks)


def _tasks_chunk(tasks: list[TaskRecord]) -> chunks.TasksChunk:
    rows = [row_of(task) for task in tasks]
    if not any(task.label.name for task in tasks):
        return chunks.TasksChunk(rows)
    return chunks.LabelledTasksChunk(
        rows, [(task.label.name, task.label.is_call) for task in tasks]
    )


def _dump_optional(table: Table) -> Iterator[chunks.Chunk]:
    """Yield the chunks of optional features. An unused feature yields nothing."""
    for key, sequences in table.order_keys:
        for part in _parts(sequences):
            yield chunks.OrderKeyChunk(key, part)
    holders = (
        (key, each.sequence, each.task_id, each.until_ms, each.state)
        for key, each in table.unique_keys
    )
    yield from map(chunks.UniqueKeysChunk, _parts(holders))
    if isinstance(table.limiter, Limiter):
        yield from map(chunks.LimiterChunk, _sized(rows_of(table.limiter), size_of_row))
    else:
        yield from map(chunks.LimitKeysChunk, _parts(table.limiter.keys.rows()))
    yield from map(chunks.SlotlessChunk, _parts(sorted(table.slotless_tokens)))
    schedules = _sized(table.schedules.rows(), lambda row: 500 + len(row.schedule.payload))
    yield from map(chunks.SchedulesChunk, schedules)
    young, old = table.evicted_ids.rows()
    if young or old:
        yield chunks.EvictedIdsChunk(young, old)
    if wakes := table.queue_timers.rows():
        yield chunks.QueueTimersChunk(wakes)
    yield from _dump_pending_notifications(table)
    responses = _sized(table.stored_responses.rows(), lambda row: len(row[2]))
    yield from map(chunks.ResponsesChunk, responses)
    used_keys = table.stored_responses.used_keys.rows()
    yield from map(chunks.UsedKeysChunk, _sized(used_keys, lambda row: len(row[1])))
    yield from map(chunks.ExpiringQueuesChunk, _parts(sorted(table.expiring_queues.items())))
    yield from map(chunks.BindingsChunk, _sized(table.bindings.rows(), lambda _: 500))
    for kept in _sized(table.values.rows(), lambda row: 30 + row.size_bytes):
        yield chunks.ValuesChunk(
            [(x.key, bytes(x.value), x.ttl_ms, x.index, x.written_at_ms) for x in kept]
        )
    if (values := table.values).first_result_index:
        for keys in list(_sized(values.results, len)) or [[]]:
            yield chunks.ResultKeysChunk(values.first_result_index, values.released_index, keys)
    released = _sized(values.released.buckets.items(), lambda row: len(row[1]))
    yield from map(chunks.ReleasedResultsChunk, released)
    yield from map(chunks.QueueHistoryChunk, _parts(sorted(table.history_ms.items())))
    yield from map(chunks.RecordedSinceChunk, _parts(sorted(table.recorded_since_ms.items())))
    objects = table.tasks.all_objects()
    durable = ((task.sequence, task.durable) for task in objects if task.durable is not None)
    for rows in _sized(durable, lambda row: row[1].size_bytes):
        if table.entry_version >= Since.STEP_FAILURES:
            yield chunks.DurableChunk([(sequence, as_stored(each)) for sequence, each in rows])
        else:
            yield chunks.DurableRowsChunk(
                [(sequence, durable_row(each)) for sequence, each in rows]
            )
    debounced = ((x.sequence, x.extras.debounce) for x in objects if x.extras and x.extras.debounce)
    yield from map(chunks.DebouncedChunk, _parts(debounced))
    outdated = (
        (x.sequence, x.extras.outdated_by) for x in objects if x.extras and x.extras.outdated_by
    )
    yield from map(chunks.OutdatedChunk, _parts(outdated))
    ready_times = ((task.sequence, task.ready_at_ms) for task in objects if task.ready_at_ms)
    yield from map(chunks.ReadyTimesChunk, _parts(ready_times))
    yield from map(chunks.ResumableChunk, _parts(sorted(table.resumable)))
    places = _sized(table.secret_places.by_sequence.items(), lambda row: 100 * len(row[1]))
    yield from map(chunks.SecretPlacesChunk, places)
    feeds = _sized(table.feeds.rows(), lambda row: 30 + row[1].size_bytes)
    yield from map(chunks.FeedsChunk, feeds)
    signal_keys = _sized(table.signal_keys.buckets.items(), lambda x: len(x[1]))
    yield from map(chunks.SignalKeysChunk, signal_keys)
    if table.groups != Groups():
        yield chunks.GroupsChunk(table.groups)
    if table.expected_step_ms:
        yield chunks.ExpectedStepChunk(table.expected_step_ms)
    fixed_starts = _sized(table.fixed_starts.rows(), lambda row: len(row[1]))
    yield from map(chunks.FixedStartsChunk, fixed_starts)


def _dump_outcomes(table: Table) -> Iterator[chunks.Chunk]:
    usual, timed = table.outcomes.usual(), table.outcomes.timed()
    if table.entry_version < Since.IDEMPOTENCY:
        yield from map(chunks.OutcomesChunk, _parts(sequence for sequence, _ in usual))
        undated = _parts((at_ms, task.sequence) for at_ms, task in timed)
        yield from map(chunks.TimedOutcomesChunk, undated)
        return
    yield from map(chunks.DatedOutcomesChunk, _parts(usual))
    dated_timed = ((at_ms, task.sequence, task.retained_since_ms) for at_ms, task in timed)
    yield from map(chunks.DatedTimedOutcomesChunk, _parts(dated_timed))
    yield from map(chunks.TombstonesChunk, table.tasks.tombstones.rows())
    yield from map(chunks.HeldChunk, _parts(table.held.items()))


def _dump_pending_notifications(table: Table) -> Iterator[chunks.PendingNotificationsChunk]:
    """Yield the finished tasks with relatives to notify. The others may already be evicted."""
    tasks, notified_until = table.needed_notifications()
    for part in _parts(task.sequence for task in tasks):
        yield chunks.PendingNotificationsChunk(part, notified_until)
        notified_until = 0


def _sized(items: Iterable[Item], size_bytes: Callable[[Item], int]) -> Iterator[list[Item]]:
    rows: list[Item] = []
    size = 0
    for row in items:
        rows.append(row)
        size += size_bytes(row)
        if size >= _CHUNK_BYTES or len(rows) >= _NUMBERS_PER_CHUNK:
            yield rows
            rows, size = [], 0
    if rows:
        yield rows


def _parts(items: Iterable[Item]) -> Iterator[list[Item]]:
    remaining = iter(items)
    while part := list(islice(remaining, _NUMBERS_PER_CHUNK)):
        yield part
