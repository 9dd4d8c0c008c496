"""Loads a state from a dump. A damaged dump raises an error instead of giving a different state."""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from msgspec.structs import replace

from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.old_parking import OldParking
from raftq.core.queues.ready_queue import LinePart
from raftq.core.snapshots import chunks
from raftq.core.snapshots.limit_rows import restore_row, size_of_row
from raftq.core.snapshots.task_rows import TaskRow, durable_of
from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.state.values import KeptValue
from raftq.core.tasks.durable import shared
from raftq.core.tasks.outcomes import attempt_bytes
from raftq.core.tasks.packed_rows import ROW_BYTES, Columns
from raftq.core.tasks.runs import runs_of
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    DEAD,
    LEASED,
    READY,
    SCHEDULED,
    Blocked,
    TaskExtras,
    TaskRecord,
    has_relatives_to_notify,
    is_final,
    is_parked,
    is_resuming,
    line_number_of,
    resuming_number,
    tenant_of,
)
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.fields import TERMINAL_STATES, TaskState
from raftq.protocol.versions import Since
from raftq.protocol.wire.codec import MALFORMED

_ROWS_AT_ONCE: Final = 512
"""The packed rows that are validated and copied in one step, before the event loop can run."""
_TaskPartsChunk: TypeAlias = (
    chunks.DurableChunk
    | chunks.DurableRowsChunk
    | chunks.ReadyTimesChunk
    | chunks.DebouncedChunk
    | chunks.OutdatedChunk
    | chunks.LineNumbersChunk
    | chunks.ResumableChunk
    | chunks.FeedsChunk
)


def load(table: Table, encoded: Iterable[bytes]) -> None:
    """Fill an empty table from a dump, and raise `CorruptRecord` if the dump is invalid."""
    try:
        heads: list[chunks.HeadChunk] = []
        is_counted = False
        for position, chunk in enumerate(map(chunks.decode, encoded)):
            if isinstance(chunk, chunks.CountChunk):
                if chunk.count != position:
                    raise ValueError(f"expected {chunk.count} state chunks, found {position}")
                is_counted = True
            elif isinstance(chunk, chunks.HeadChunk):
                heads.append(chunk)
            if not isinstance(chunk, chunks.PackedChunk):
                _index_ids(table)
            _load_chunk(table, chunk)
        _index_ids(table)
        if len(heads) != 1:
            raise ValueError(f"expected one head chunk, found {len(heads)}")
        if table.entry_version >= Since.CHUNK_COUNT and not is_counted:
            raise ValueError("the count of the chunks is missing")
        kept = len(table.stored_responses)
        if isinstance(heads[0], chunks.VersionedHeadChunk) and heads[0].answers_kept != kept:
            raise ValueError(f"expected {heads[0].answers_kept} stored responses, found {kept}")
        _link_parents(table)
        if isinstance(table.limiter, Limiter):
            _complete_limiter(table, table.limiter)
        _check_complete(table)
    except (*MALFORMED, LookupError, ValueError, AssertionError) as error:
        raise CorruptRecord(
            f"the snapshot's content is damaged ({error!r}); rebuild this node from its peers"
        ) from error


def _complete_limiter(table: Table, limiter: Limiter) -> None:
    """Derive what the rows of the limits do not store."""
    for task in table.slot_holders():
        limiter.count_lease(task)
        table.spend(3)
    for task in table.tasks.objects.values() if limiter.lanes.task_count else ():
        if is_resuming(task) and (lane := limiter.lane_of(task)) is not None:
            limiter.lanes.mark_resuming(lane, tenant_of(task), line_number_of(task))
            table.spend(5)
        table.spend(1)


def _check_complete(table: Table) -> None:
    """Compare the loaded tasks with the queues' counts, to detect a missing or duplicate chunk."""
    queues = table.queues.values()
    objects = Counter(task.state for task in table.tasks.objects.values())
    found = {
        READY: sum(queue.ready for queue in queues),
        SCHEDULED: len(table.start_timers),
        **{each: objects[each] for each in (BLOCKED, LEASED, DEAD)},
    }
    if isinstance(table.limiter, Limiter):
        lanes = table.limiter.lanes
        parked_objects = sum(map(is_parked, table.tasks.objects.values()))
        found[BLOCKED] += lanes.task_count - len(lanes.by_delegate) - parked_objects
    wrong = [each for each in found if found[each] != sum(queue.counts[each] for queue in queues)]
    if len(table.tasks.rows) != sum(found[x] - objects[x] for x in (READY, SCHEDULED, BLOCKED)):
        wrong.append(READY)
    to_notify = {task.sequence for task in table.to_notify}
    for task in table.tasks.objects.values():
        table.work += 1
        table.may_pause()
        is_held = task.is_kept or task.children or task.lease is not None
        is_held = is_held or task.id in table.durable.pins or task.id in table.held
        if is_final(task) and not (is_held or task.sequence in to_notify):
            raise ValueError(f"task {task.sequence} would never be evicted")
    if wrong:
        raise ValueError(f"tasks are missing or duplicated: {wrong}")


def _link_parents(table: Table) -> None:
    """Rebuild the links from children to parents. A dump stores only the opposite direction."""
    for parent in reversed(table.tasks.all_objects()):
        table.work += 1 + len(parent.children or ())
        table.may_pause()
        for sequence in parent.children or ():
            extras = table.tasks.objects[sequence].extras
            if extras is None:
                raise ValueError(f"task {sequence} is listed as a child but has no parents")
            extras.parents = parents = extras.parents or []
            parents.append(parent.sequence)
    for task in table.to_notify:
        if not has_relatives_to_notify(task):
            raise ValueError(f"task {task.sequence} has no relatives to notify")


def _load_chunk(table: Table, chunk: chunks.Chunk) -> None:
    match chunk:
        case chunks.HeadChunk():
            _load_head(table, chunk)
        case chunks.QueueChunk():
            _load_queue(table, chunk)
        case chunks.NamesChunk(rows=names):
            table.tasks.names.restore(names)
        case chunks.LabelledTasksChunk(rows=rows, labels=labels):
            for task, label in zip(_tasks_of(table, rows), labels, strict=True):
                task.label = table.tasks.names.label_of(*label)
                _index(table, task)
        case chunks.TasksChunk(rows=rows):
            for task in _tasks_of(table, rows):
                _index(table, task)
        case chunks.PackedChunk():
            _load_packed(table, chunk)
        case chunks.LineChunk(queue=name, part=part):
            _load_line(table, name, part)
        case chunks.FairRoundChunk(queue=name, priority=priority, turns_left=turns_left):
            table.queues[name].restore_round(priority, turns_left)
        case chunks.OutcomesChunk(sequences=sequences):
            for sequence in sequences:
                table.outcomes.add([_outcome(table, sequence)])
        case chunks.TimedOutcomesChunk(rows=rows):
            for at_ms, sequence in rows:
                table.outcomes.restore_timed(at_ms, _outcome(table, sequence))
        case chunks.RequestsChunk():
            requests = OrderedDict((name, tuple(tokens)) for name, tokens in chunk.requests)
            table.lease_requests.restore(chunk.worker, chunk.used_at_ms, requests)
        case chunks.ResponsesChunk(rows=answers):
            table.stored_responses.restore(answers)
        case chunks.SignalKeysChunk():
            table.signal_keys.buckets.update(chunk.rows)
        case chunks.UsedKeysChunk():
            table.stored_responses.used_keys.restore(chunk.rows)
        case chunks.QueueNumbersChunk():
            table.restore_queue_numbers(chunk.names)
            table.queue_deletions = chunk.deletions
        case chunks.ExpiringQueuesChunk():
            table.expiring_queues.update(chunk.rows)
        case chunks.BindingsChunk():
            for binding in chunk.rows:
                table.bindings.put(binding)
        case chunks.ValuesChunk():
            for key, value, ttl_ms, index, written_at_ms in chunk.rows:
                table.values.put(KeptValue(key, table.spill(value), ttl_ms, index, written_at_ms))
                table.work += 3
                table.may_pause()
        case chunks.ResultKeysChunk():
            table.values.first_result_index = chunk.first_index
            table.values.released_index = chunk.released_index
            for key in chunk.keys:
                table.values.add_result(key)
        case chunks.ReleasedResultsChunk():
            for bucket, released in chunk.rows:
                table.values.released.put_bucket(bucket, released)
        case chunks.HeldChunk():
            if not all(table.tasks.find(task_id) for task_id, _ in chunk.rows):
                raise ValueError("a held task is missing")
            table.held.update(chunk.rows)
        case chunks.GroupsChunk():
            table.groups = chunk.groups
        case chunks.QueueHistoryChunk():
            table.history_ms.update(chunk.rows)
        case chunks.RecordedSinceChunk():
            table.recorded_since_ms.update(chunk.rows)
        case chunks.ExpectedStepChunk():
            table.expected_step_ms = chunk.step_ms
        case chunks.FixedStartsChunk():
            table.fixed_starts.restore(chunk.rows)
        case chunks.PayloadRows():
            table.payloads.restore(list(chunk.rows()))
        case chunks.OrderKeyChunk():
            _load_order_key(table, chunk.key, chunk.sequences)
        case chunks.UniqueKeysChunk():
            for key, sequence, task_id, until_ms, final_state in chunk.rows:
                _load_unique_key(table, key, Holder(sequence, task_id, until_ms, final_state))
        case chunks.LimitKeysChunk():
            assert isinstance(table.limiter, OldParking), "the limit keys have an older format"
            table.limiter.keys.restore(chunk.rows)
        case chunks.LimiterChunk():
            assert isinstance(table.limiter, Limiter), "the limit keys have a newer format"
            for row in chunk.rows:
                restore_row(table.limiter, row)
                table.spend(size_of_row(row) // 10)
        case chunks.SecretPlacesChunk():
            for sequence, places in chunk.rows:
                table.secret_places.add(sequence, places)
        case chunks.SlotlessChunk():
            table.slotless_tokens.update(chunk.tokens)
            for token in chunk.tokens:
                table.queues[table.by_token[token].queue].leased -= 1
        case chunks.SchedulesChunk():
            table.schedules.restore(chunk.rows)
        case chunks.DatedOutcomesChunk():
            for sequence, since_ms in chunk.rows:
                table.outcomes.add([_outcome(table, sequence)], since_ms=since_ms)
        case chunks.DatedTimedOutcomesChunk():
            for at_ms, sequence, since_ms in chunk.rows:
                task = _outcome(table, sequence)
                task.retained_since_ms = since_ms
                table.outcomes.restore_timed(at_ms, task)
        case chunks.TombstonesChunk():
            table.tasks.restore_tombstones(chunk.rows)
        case chunks.EvictedIdsChunk():
            table.evicted_ids.restore(chunk.young, chunk.old)
        case chunks.QueueTimersChunk():
            for name, at_ms in chunk.rows:
                table.queue_timers.arm(name, at_ms)
        case chunks.PendingNotificationsChunk(sequences=sequences):
            if not table.to_notify:
                table.notified_until = chunk.notified_until
            table.to_notify.extend(table.tasks.objects[each] for each in sequences)
        case chunks.CountChunk():
            pass  # `load` has checked it.
        case _:
            _load_task_parts(table, chunk)


def _tasks_of(table: Table, rows: Iterable[TaskRow]) -> Iterator[TaskRecord]:
    numbers: dict[int, int] = {}
    return (row.task(table.queues[row.queue].name, numbers) for row in rows)


def _load_order_key(table: Table, key: str, sequences: list[int]) -> None:
    """Queue tasks for an order key, using their own objects instead of copies."""
    for sequence in sequences:
        task = table.tasks.objects.get(sequence)
        table.order_keys.enter(
            _own_key(task, "order_key", key), task.sequence if task else sequence
        )
        table.work += 1
        table.may_pause()


def _load_unique_key(table: Table, key: str, holder: Holder) -> None:
    """Assign a unique key, using the holder's own objects instead of copies if it is in memory."""
    task = table.tasks.objects.get(holder.sequence)
    if task is not None and task.id == holder.task_id:
        holder.sequence, holder.task_id = task.sequence, task.id
    table.unique_keys.take(_own_key(task, "unique_key", key), holder)


def _own_key(task: TaskRecord | None, option: str, key: str) -> str:
    """Return `key`, as the string object of the task's option if that is equal."""
    if task is None or task.extras is None:
        return key
    own_key: str = getattr(task.extras.options, option) or ""
    return own_key if own_key == key else key


def _load_task_parts(table: Table, chunk: _TaskPartsChunk) -> None:
    """Add what a task's row has no fields for."""
    match chunk:
        case chunks.DurableRowsChunk():
            rows = [(sequence, durable_of(row)) for sequence, row in chunk.rows]
            _load_task_parts(table, chunks.DurableChunk(rows))
        case chunks.DurableChunk():
            for sequence, durable in chunk.rows:
                durable.wait = durable.wait and shared(durable.wait)
                task = _task_of(table, sequence)
                task.durable = durable
                table.waiting.update(task)
                table.needing_code.update(task)
                table.durable.add(sequence, durable)
                if durable.lifecycle and durable.cancellation and durable.cancellation.by_ms:
                    table.grace_timers.add(durable.cancellation.by_ms, sequence, task)
                if durable.is_resuming and task.state is READY:
                    table.queues[task.queue].resuming.push(resuming_number(task))
        case chunks.FeedsChunk():
            for sequence, feed in chunk.rows:
                if table.tasks.get_if_kept(sequence) is None:
                    raise ValueError(f"task {sequence} has a feed but is missing")
                table.feeds.add(sequence, feed)
                table.work += 5 + len(feed.notes) // 5
                table.may_pause()
        case chunks.ReadyTimesChunk():
            for sequence, at_ms in chunk.rows:
                _task_of(table, sequence).ready_at_ms = at_ms
        case chunks.DebouncedChunk():
            for sequence, debounce in chunk.rows:
                task = _task_of(table, sequence)
                _extras_of(task).debounce = debounce
                table.debounced.update(task)
        case chunks.OutdatedChunk():
            for sequence, newer in chunk.rows:
                task = _task_of(table, sequence)
                _extras_of(task).outdated_by = newer
                table.debounced.update(task)
        case chunks.LineNumbersChunk():
            for sequence, line_number in chunk.rows:
                _load_line_number(table, _task_of(table, sequence), line_number)
        case chunks.ResumableChunk():
            for sequence in chunk.sequences:
                task = _task_of(table, sequence)
                assert task.state is CANCELLED
                table.add_resumable(task)
                table.remove_outcomes([task])
                _count_live(table, task)


def _task_of(table: Table, sequence: int) -> TaskRecord:
    """Return a task that the dump refers to, unpacked so that the caller can change it."""
    table.work += 3
    table.may_pause()
    task = table.tasks.get_if_kept(sequence)
    if task is None:
        raise ValueError(f"task {sequence} is missing")
    table.tasks.own(task)
    return task


def _extras_of(task: TaskRecord) -> TaskExtras:
    if task.extras is None:
        raise ValueError(f"task {task.sequence} lacks its options")
    return task.extras


def _load_line_number(table: Table, task: TaskRecord, line_number: int) -> None:
    """Restore the queue position that a debounced call inherited from the call it replaced."""
    extras = _extras_of(task)
    extras.line_number = line_number
    table.debounced.update(task)
    if is_parked(task) and isinstance(table.limiter, OldParking):
        key = extras.options.limit_key or ""  # It was parked under its sequence number.
        table.limiter.keys.remove_parked(key, task.queue, task.priority, task.sequence)
        table.limiter.park(task)


def _load_head(table: Table, head: chunks.HeadChunk) -> None:
    table.lease_now_ms = head.lease_now_ms
    table.wall_now_ms = head.wall_now_ms
    table.cluster_id = head.cluster_id
    table.hash = head.hash
    table.last_sequence = head.last_sequence
    table.last_token = head.last_token
    table.quota = head.quota
    table.quota_bucket = head.quota_bucket
    if isinstance(head, chunks.VersionedHeadChunk):
        table.entry_version = head.entry_version
        table.stored_responses.lost_until_ms = head.answers_lost_until_ms
        table.stored_responses.lost_token = head.lost_token
    if table.entry_version >= Since.TENANT_LIMITS:
        table.limiter = table.new_limiter()


def _load_queue(table: Table, chunk: chunks.QueueChunk) -> None:
    if chunk.name in table.queues:
        raise ValueError(f"the snapshot contains queue {chunk.name} twice")
    queue = table.add_queue(chunk.name)
    queue.is_deleted = isinstance(chunk, chunks.DeletedQueueChunk)
    queue.enqueued = chunk.enqueued
    queue.counts.update({TaskState(name): n for name, n in chunk.counts.items()})
    queue.set(chunk.settings)
    queue.bucket = chunk.bucket
    queue.enqueue_bucket = chunk.enqueue_bucket


def _load_line(table: Table, name: str, part: LinePart) -> None:
    """Restore a part of a queue's ready list, after checking that it lists only its ready tasks.

    A task is listed under its sequence number, unless it is a debounced call that inherited the
    number of an older one. Consecutive packed rows are checked together, which is faster.
    """
    queue, inherited = table.queues[name], table.debounced.by_line_number
    has_own_numbers = not inherited or inherited.keys().isdisjoint(part.sequences)
    for first, count in runs_of(part.sequences):
        if has_own_numbers and table.tasks.rows.are_ready_in(queue.number, first, count):
            table.work += 2 + count // 5
            table.may_pause()
        else:
            for line_number in range(first, first + count):
                _check_in_line(table, name, inherited.get(line_number, line_number))
    if part.fair_key and part.sequences:
        first_task = table.tasks.objects.get(part.sequences[0])
        part = replace(part, fair_key=_own_key(first_task, "fair_key", part.fair_key))
    queue.restore_part(part)


def _check_in_line(table: Table, queue: str, sequence: int) -> None:
    table.work += 2
    table.may_pause()
    task = table.tasks.get_if_kept(sequence)
    if task is None or task.state is not READY or task.queue != queue:
        raise ValueError(
            f"queue {queue} lists task {sequence}, which is not one of its ready tasks"
        )


def _outcome(table: Table, sequence: int) -> TaskRecord:
    task = table.tasks.objects[sequence]
    if task.is_kept or task.state not in TERMINAL_STATES:
        raise ValueError(f"task {sequence} has not finished, or its outcome is duplicated")
    task.is_kept = True
    return task


def _load_packed(table: Table, chunk: chunks.PackedChunk) -> None:
    if len(chunk.rows) != len(chunk.sequences) * ROW_BYTES:
        raise ValueError(f"{len(chunk.sequences)} packed rows have {len(chunk.rows)} bytes")
    for begin in range(0, len(chunk.sequences), _ROWS_AT_ONCE):
        sequences = chunk.sequences[begin : begin + _ROWS_AT_ONCE]
        rows = chunk.rows[begin * ROW_BYTES : (begin + _ROWS_AT_ONCE) * ROW_BYTES]
        if columns := table.tasks.restore_rows(sequences, rows):
            _index_columns(table, sequences, columns)
            continue
        _index_ids(table)
        for at, sequence in enumerate(sequences):  # This finds out which row is wrong, and how.
            row = memoryview(rows)[at * ROW_BYTES : (at + 1) * ROW_BYTES]
            _index(table, table.tasks.rows.unpack(row, sequence))


def _index_columns(table: Table, sequences: list[int], columns: Columns) -> None:
    """Rebuild the start timers and the task and byte counts for rows that were copied in bulk."""
    if sequences[-1] > table.last_sequence:
        raise ValueError(f"task {sequences[-1]} is above the last sequence number")
    for position, start_ms in columns.starts:
        table.start_timers.add(start_ms, sequences[position])
    for queue_number, positions in columns.queues:
        payload_bytes = sum(columns.payload_bytes[positions])
        table.queues[table.queue_names[queue_number]].payload_bytes += payload_bytes
        table.live_payload_bytes += payload_bytes
    table.live_tasks += len(sequences)
    table.work += len(sequences) + 2 * len(columns.queues) + len(columns.starts)
    table.may_pause()


def _index_ids(table: Table) -> None:
    """Index the ids of the copied rows, which is deferred until the last of them has arrived."""
    for count in table.tasks.index_restored_rows():
        # The counts depend on the process's hash seed. Small ones cost nothing here, so that a
        # simulated node pauses at the same points in every process.
        table.work += count // 16 * 8
        table.may_pause()


def _index(table: Table, task: TaskRecord) -> None:
    """Add a loaded task to every index that can be derived from its own fields."""
    table.work += 5
    table.may_pause()
    if task.sequence > table.last_sequence:
        raise ValueError(f"task {task.sequence} is above the last sequence number")
    if (task.lease is None) == (task.state is LEASED) and task.state is not CANCELLED:
        raise ValueError(f"the lease of task {task.sequence} does not fit its state")
    queue = table.queues[task.queue]
    table.tasks.restore(task, queue.number)
    if task.lease is not None or task.released_by is not None:
        table.by_token[task.token] = task
    if task.lease is not None:
        table.lease_timers.add(task.lease.deadline_ms, task.token)
        queue.leased += 1
    if task.history is not None:
        table.retrying.update(task)
    if task.state is SCHEDULED:
        table.start_timers.add(task.not_before_at_ms, task.sequence)
    if task.extras is not None:
        _index_extras(table, task, task.extras)
    if task.state not in TERMINAL_STATES:
        _count_live(table, task)
    else:
        table.add_outcomes([task])


def _count_live(table: Table, task: TaskRecord) -> None:
    table.live_tasks += 1
    table.live_payload_bytes += task.payload_bytes
    table.queues[task.queue].payload_bytes += task.payload_bytes
    if task.history is not None:
        table.live_attempt_bytes += attempt_bytes(task)


def _index_extras(table: Table, task: TaskRecord, extras: TaskExtras) -> None:
    table.set_wait_timer(task)
    key = extras.options.limit_key
    if key is None or not isinstance(table.limiter, OldParking):
        return
    if task.state is BLOCKED and extras.blocked_by is Blocked.LIMIT_KEY:
        table.limiter.park(task)
    elif task.lease is not None and extras.home.queue is None:
        table.limiter.keys.count_leased(key)
