"""Brings evicted tasks back from the history, and holds tasks in memory for a short time.

A recalled task gets its old sequence number, and changes no count and causes no event. Every other
command then treats it like a task that never left. See docs/decisions/history.md.
"""

from hashlib import blake2b
from itertools import islice, takewhile

from google_crc32c import value as crc32c

from raftq.core.commands import task_end
from raftq.core.state.feeds import Feed
from raftq.core.state.state_hash import result_number
from raftq.core.state.table import Table
from raftq.core.tasks.task import (
    STATE_NUMBERS,
    UNKNOWN_PAYLOAD_CRC,
    Debounce,
    TaskExtras,
    TaskRecord,
    is_final,
)
from raftq.core.tasks.tombstones import ID_BYTES
from raftq.protocol import limits
from raftq.protocol.commands import RecalledTask, RecallTasks
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.options import DEBOUNCE_PREFIX
from raftq.protocol.replies import Done


def recall_tasks(table: Table, command: RecallTasks) -> Done:
    for task_id in command.stored:
        _hold(table, task_id)
    for recalled in command.evicted:
        _restore(table, recalled)
        _hold(table, recalled.id)
    return Done(True, table.index)


def _hold(table: Table, task_id: bytes) -> None:
    if sequence := table.tasks.find(task_id):
        table.held.pop(task_id, None)
        table.held[task_id] = table.wall_now_ms + limits.RECALL_MS
        table.mix(sequence)
    table.work += 2
    table.may_pause()


def release_held(table: Table) -> None:
    """End expired holds, which protect tasks from eviction, and evict tasks that nothing needs."""
    due = takewhile(lambda id_and_end: id_and_end[1] <= table.wall_now_ms, table.held.items())
    for task_id, _ in list(islice(due, limits.DUE_PER_ENTRY_MAX)):
        del table.held[task_id]
        task = table.tasks.get(table.tasks.find(task_id))
        has_parents = task.extras is not None and task.extras.parents
        # Retention evicts a task that `is_kept`. It starts once the lease and the links have ended.
        is_evicted_later = task.is_kept or task.lease or has_parents
        if is_final(task) and not is_evicted_later:
            task_end.evict(table, [task])
        table.work += 2
        table.may_pause()


def _restore(table: Table, recalled: RecalledTask) -> None:
    """Store an evicted task again, unless that contradicts the state."""
    tasks = table.tasks
    is_valid = recalled.state in TERMINAL_STATES and 0 < recalled.sequence <= table.last_sequence
    if not is_valid or tasks.find(recalled.id) or tasks.get_if_kept(recalled.sequence):
        return
    tombstone = tasks.find_tombstoned(recalled.id)
    if tombstone is not None:
        # An id has either a task or a tombstone. The tombstone stays under another id, because it
        # cannot leave the middle of its queue, and it still answers for its fencing token.
        alias = blake2b(recalled.id + table.index.to_bytes(8), digest_size=ID_BYTES).digest()
        is_same = (tombstone.queue, tombstone.state) == (recalled.queue, recalled.state)
        if not is_same or tasks.has_any([alias]):
            return
        tasks.rename_tombstone(recalled.id, alias)
    elif recalled.queue not in table.queues:
        if len(table.queues) >= limits.QUEUES_MAX + limits.QUEUES_RESERVED:
            return
        table.add_queue(recalled.queue).is_deleted = True
        table.queue_deletions = table.queue_deletions or 1  # Dumps must list the queue numbers.
    task = _record_of(table, recalled)
    if tombstone is not None:
        task.payload_crc, task.moved_from = tombstone.payload_crc, tombstone.moved_from
    tasks.add_finished(task)
    table.add_outcomes([task])
    if recalled.feed_position:
        table.feeds.add(task.sequence, Feed(recalled.feed_position, has_ended=True))
    table.work += 20
    table.mix(crc32c(task.id), STATE_NUMBERS[recalled.state], result_number(recalled.result))


def _record_of(table: Table, recalled: RecalledTask) -> TaskRecord:
    now_ms = table.wall_now_ms  # The time may have been set back since the task was recorded.
    extras = None
    if (options := recalled.options) is not None:
        extras = TaskExtras(options)
        if (options.order_key or "").startswith(DEBOUNCE_PREFIX):
            extras.debounce = Debounce(0, recalled.replaced_by)
    return TaskRecord(
        recalled.sequence,
        table.queues[recalled.queue].name,
        recalled.id,
        payload_bytes=0,
        payload_crc=UNKNOWN_PAYLOAD_CRC,
        priority=recalled.priority,
        attempts_max=recalled.attempts_max,
        not_before_at_ms=recalled.not_before_at_ms,
        enqueued_at_ms=min(recalled.enqueued_at_ms, now_ms),
        state=recalled.state,
        label=table.tasks.names.label_of(recalled.name, recalled.is_call),
        token=recalled.token or 0,
        failures=recalled.failures,
        crashes=recalled.crashes,
        history=list(recalled.history) or None,
        result=recalled.result,
        finished_at_ms=min(recalled.finished_at_ms or now_ms, now_ms),
        progress=recalled.progress,
        extras=extras,
    )
