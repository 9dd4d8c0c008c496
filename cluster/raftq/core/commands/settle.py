"""Extends leases, and ends them by ack, fail, requeue or expiry."""

from collections.abc import Sequence
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.commands import debounce, readiness, task_end, timeline
from raftq.core.commands.durable_rules import is_for_worker
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.commands.enqueue_plan import rejection_of
from raftq.core.state.state_hash import fold_done, result_number
from raftq.core.state.stored_responses import key_of_release
from raftq.core.state.table import Table
from raftq.core.tasks.task import CANCELLED, DEAD, DONE, LEASED, LeaseRecord, SettledBy, TaskRecord
from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, ExtendItem, FailItem, RequeueItem
from raftq.protocol.errors import LeaseLost, OutcomeUnknown, TaskCancelled
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import ACKED, Enqueued, Settled, SettledTask
from raftq.protocol.versions import Since

_LEASE_LOST: Final = SettledTask(None, LeaseLost.code)
_UNKNOWN: Final = SettledTask(None, OutcomeUnknown.code)
_ACK: Final = SettledBy.ACK
_LEASED: Final = SettledTask(LEASED)
_ENCODED_STATES: Final = {str(state): str(state).encode() for state in TaskState}
_CANCELLED: Final = SettledTask(CANCELLED, TaskCancelled.code)


def task_of(table: Table, token: int) -> TaskRecord | None:
    """Return the task (or tombstone stub) whose newest lease has this token and did not expire."""
    return table.by_token.get(token) or table.tasks.settled_by(token)


def extend(table: Table, item: ExtendItem) -> SettledTask:
    task = task_of(table, item.token)
    if task is None:
        return _LEASE_LOST
    if task.state is not LEASED:
        return _lost(table, task, is_settled=False)
    _extend(table, task, item.lease_ms, item.progress)
    return _LEASED


def _extend(table: Table, task: TaskRecord, lease_ms: int, progress: bytes | None) -> None:
    table.work += 2
    lease = task.lease
    assert lease is not None
    deadline_ms = table.lease_now_ms + lease_ms
    if deadline_ms != lease.deadline_ms:
        task.lease = LeaseRecord(lease.worker, deadline_ms, lease.granted_at_ms)
        table.lease_timers.move(deadline_ms, task.token)
        table.mix(task.sequence, deadline_ms)
    if progress is not None and progress != task.progress:
        task.progress = progress
        table.mix(task.sequence, crc32c(progress))


def ack_all(table: Table, items: Sequence[AckItem]) -> list[SettledTask]:
    """Ack leases, batching consecutive tasks whose end affects no other task."""
    settled: list[SettledTask] = []
    while len(settled) < len(items):
        settled += [ACKED] * _finish_run(table, items, len(settled))
        if len(settled) < len(items):
            settled.append(_ack(table, items[len(settled)]))
        table.may_pause()
    return settled


def ack_together(table: Table, commands: Sequence[Ack]) -> list[Settled]:
    """Execute acks as a batch until one needs the slow path, and return the completed replies.

    That command may be partly applied. The caller executes it again, which is safe because acking a
    done task succeeds.
    """
    if table.to_notify:
        return []  # Each command may have relatives to notify.
    items = [item for command in commands for item in command.items]
    done = 0
    while more := _finish_run(table, items, done):
        done += more
        table.may_pause()
    replies: list[Settled] = []
    for command in commands:
        done -= len(command.items)
        if done < 0:
            break
        replies.append(Settled([ACKED] * len(command.items), table.index))
    return replies


def _ack(table: Table, item: AckItem) -> SettledTask:
    task = task_of(table, item.token)
    if task is None:
        return _LEASE_LOST
    if task.state is LEASED:
        if item.follow_ups and (rejection := rejection_of(table, item.follow_ups, task.sequence)):
            return SettledTask(None, rejection.code)
        table.tasks.names.count_attempt(task, table.wall_now_ms, has_failed=False)
        if task.ready_at_ms:  # It was blocked or dead, which its outcome does not show.
            timeline.note_lease(table, task, "done")
        lease = release(table, task, SettledBy.ACK)
        task.result = item.result
        table.mix(result_number(item.result))
        signals = () if task.durable is None else task.durable.signals
        task_end.end(table, task, DONE, lease)
        if item.follow_ups:
            before = table.last_sequence
            enqueued = enqueue_parts(table, item.follow_ups, passes_quotas=True)
            assert isinstance(enqueued, Enqueued), "validated follow-ups were rejected"
            timeline.note_children(table, task, before)
        if signals and table.entry_version >= Since.UNREAD_SIGNALS_IN_ACKS:
            names = [each.name for each in signals if not is_for_worker(table, each.name)]
            return SettledTask(DONE, unread_signals=tuple(names))
        return ACKED
    return ACKED if task.state is DONE else _lost(table, task, is_settled=True)


def _finish_run(table: Table, items: Sequence[AckItem], begin: int) -> int:
    """Ack a batch of items from position `begin`, with the effect of `_ack`, and return how many.

    The batch ends after `SETTLED_AT_ONCE` items, and at a task that is not leased, is in another
    queue, or affects other tasks: by steps, relatives, follow-ups, an order key, or a slot that a
    parked task may take.
    """
    by_token, now_ms, finished = table.by_token, table.wall_now_ms, table.finished
    tasks: list[TaskRecord] = []
    queue_name, slotless, limits_names = "", table.slotless_tokens, False
    for at in range(begin, min(begin + limits.SETTLED_AT_ONCE, len(items))):
        item = items[at]
        task = by_token.get(item.token)
        if task is None or task.state is not LEASED or task.children or item.token in slotless:
            break
        if task.queue != queue_name:
            if tasks:
                break
            limits_names = table.limiter.limits_names_in(task.queue)
        if item.follow_ups or task.durable is not None:
            break
        extras = task.extras
        if extras is not None and (extras.parents or extras.options.order_key):
            break
        if limits_names or (extras is not None and extras.options.limit_key):
            if table.queues[task.queue].settings.concurrency is not None:
                table.became_ready[task.queue] = None  # It precedes the queues of parked tasks.
            if not table.limiter.release_without_unparking(task):
                break
            table.work += 8
        if extras is not None and extras.options.unique_key is not None:
            task_end.release_unique_key(table, task, extras.options.unique_key, DONE)
        if task.ready_at_ms:
            timeline.note_lease(table, task, "done")
        queue_name = task.queue
        if task.label.name is not None:
            table.tasks.names.count_attempt(task, now_ms, has_failed=False)
        finished.append((task, task.lease, task.payload_bytes))
        task.state = DONE
        task.released_by = _ACK
        task.lease = None
        task.result = item.result
        task.finished_at_ms = now_ms
        task.ready_at_ms = 0
        tasks.append(task)
    if tasks:
        table.work += 2 * len(tasks)
        queue = table.queues[queue_name]
        table.lease_timers.note_cancelled(len(tasks))
        queue.leased -= len(tasks)
        if queue.settings.concurrency is not None:
            table.became_ready[queue_name] = None
        table.count(queue, LEASED, DONE, len(tasks))
        table.hash = fold_done(table.hash, tasks)
        table.note(DONE, queue_name, [task.id for task in tasks], [task.label for task in tasks])
        table.drop_payloads(tasks, queue)
        task_end.keep_outcomes(table, tasks, queue)
    return len(tasks)


def fail(table: Table, item: FailItem) -> SettledTask:
    """Record a failed attempt. The task is retried from the back of its line, or becomes dead.

    A crash is also followed by a backoff. Otherwise a task that kills its process immediately would
    be retried as fast as processes can start. A supervisor has waited before it reports a crash, so
    it specifies a delay of 0, and the task goes to the front as if its lease had expired.
    """
    task = task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return answer_retry(table, task, item.token, SettledBy.FAIL)
    table.tasks.names.count_attempt(task, table.wall_now_ms, has_failed=True)
    lease = release(table, task, SettledBy.FAIL)
    how = "crashed" if item.is_crash else "failed"
    task_end.note_attempt(table, task, lease, how, item.error)
    task.crashes += item.is_crash
    task.failures += not item.is_crash
    if debounce.replace_if_superseded(table, task):
        pass
    elif item.is_final or _is_out_of_attempts(table, task):
        task_end.end(table, task, DEAD)
    else:
        delay_ms = item.delay_ms
        if delay_ms is None:
            number = task.crashes if item.is_crash else task.failures
            delay_ms = _backoff_ms(table, task, number)
        if delay_ms:
            task.not_before_at_ms = table.wall_now_ms + delay_ms
        has_waited = item.is_crash and item.delay_ms == 0
        at_front = has_waited and table.entry_version >= Since.CRASHES_AT_FRONT
        readiness.place(table, task, at_front=at_front)
    return answer(table, task, item.token, SettledBy.FAIL)


def _backoff_ms(table: Table, task: TaskRecord, number: int) -> int:
    """Return the backoff after a task's nth failure or crash, by its own policy or its queue's.

    The jitter is derived from the task id and `number`, so it is the same on every replica.
    """
    own = None if task.extras is None else task.extras.options.backoff
    backoff = table.queues[task.queue].settings.backoff if own is None else own
    pause_ms = backoff.pause_ms(number)
    jitter_max = pause_ms * backoff.jitter_percent // 100
    return pause_ms - crc32c(task.id + number.to_bytes(4)) % (jitter_max + 1)


def _is_out_of_attempts(table: Table, task: TaskRecord) -> bool:
    settings = table.queues[task.queue].settings
    own_crashes_max = 0 if task.extras is None else task.extras.options.crashes_max
    attempts_max = task.attempts_max or settings.attempts_max
    crashes_max = own_crashes_max or settings.crashes_max
    return task.failures >= attempts_max or task.crashes >= crashes_max


def requeue(table: Table, item: RequeueItem) -> SettledTask:
    """Return a task to its queue without using up an attempt."""
    task = task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return answer_retry(table, task, item.token, SettledBy.REQUEUE)
    lease = release(table, task, SettledBy.REQUEUE)
    is_long = table.wall_now_ms - lease.granted_at_ms >= limits.TIMELINE_REQUEUE_MS_MIN
    if is_long or item.delay_ms or task.durable is not None:
        timeline.note_run(table, task, lease.granted_at_ms, lease.worker, "requeued")
    if item.delay_ms:
        if debounce.replace_if_superseded(table, task):
            return answer(table, task, item.token, SettledBy.REQUEUE)
        task.not_before_at_ms = table.wall_now_ms + item.delay_ms
    readiness.place(table, task, at_front=True)
    return answer(table, task, item.token, SettledBy.REQUEUE)


def answer(table: Table, task: TaskRecord, token: int, by: SettledBy) -> SettledTask:
    """Store and return the response to a settlement.

    A retry gets the same response, even if another worker has leased the task in the meantime.
    """
    if table.entry_version >= Since.IDEMPOTENCY:
        state = _ENCODED_STATES[str(task.state)]
        table.stored_responses.remember(key_of_release(by, token), state, table.lease_now_ms)
    return SettledTask(task.state)


def answer_retry(table: Table, task: TaskRecord | None, token: int, by: SettledBy) -> SettledTask:
    """Respond to a settlement of a lease that has already ended, which may be a retry."""
    answers = table.stored_responses
    known = answers.recall(key_of_release(by, token))
    if known is not None:
        return SettledTask(TaskState(known.decode()))
    if task is None:
        return _UNKNOWN if token <= answers.lost_token else _LEASE_LOST
    if task.released_by is by:
        return SettledTask(task.state)
    return _lost(table, task, is_settled=True)


def _lost(table: Table, task: TaskRecord, *, is_settled: bool) -> SettledTask:
    """Reject a request for an invalid lease. `is_settled` means that the worker has stopped."""
    if task.state is not CANCELLED or task.released_by not in (None, SettledBy.CANCELLED):
        return _LEASE_LOST
    if is_settled:
        settle_cancelled(table, task)
    return _CANCELLED


def settle_cancelled(table: Table, task: TaskRecord) -> None:
    """End the lease of a cancelled task after its worker has stopped running it."""
    if task.lease is not None:
        table.mix(task.sequence, task.token)
        release(table, task, SettledBy.CANCELLED)
        task_end.release_keys(table, task, table.queues[task.queue])


def void_lease(table: Table, task: TaskRecord) -> None:
    """Return a leased task to its queue, as if it had never been leased."""
    table.lease_timers.note_cancelled()
    _end_lease(table, task)
    readiness.place(table, task, at_front=True)


def run_out(table: Table, task: TaskRecord) -> None:
    """End an expired lease, whose worker has died or lost its connection."""
    if task.state is LEASED:
        table.tasks.names.count_attempt(task, table.wall_now_ms, has_failed=True)
    lease = _end_lease(table, task)
    table.lapsed[lease.worker] = None
    del table.by_token[task.token]
    if task.state in FINISHED_STATES:
        table.mix(task.sequence)
        task_end.release_keys(table, task, table.queues[task.queue])
        return
    error = f"lease ran out (worker {lease.worker})"
    task_end.note_attempt(table, task, lease, "lease ran out", error)
    task.crashes += 1
    if debounce.replace_if_superseded(table, task):
        return
    if _is_out_of_attempts(table, task):
        task_end.end(table, task, DEAD)
    else:
        readiness.place(table, task, at_front=True)


def release(table: Table, task: TaskRecord, by: SettledBy) -> LeaseRecord:
    """End a lease before its deadline."""
    task.released_by = by
    table.lease_timers.note_cancelled()
    return _end_lease(table, task)


def _end_lease(table: Table, task: TaskRecord) -> LeaseRecord:
    lease = task.lease
    assert lease is not None
    task.lease = None
    if task.token in table.slotless_tokens:
        table.slotless_tokens.remove(task.token)
    else:
        _offer_slots(table, task)
    return lease


def free_slots(table: Table, tokens: Sequence[int]) -> bool:
    """Free the concurrency slots of leases that continue, and return whether any held one."""
    before = len(table.slotless_tokens)
    for task in filter(None, map(table.by_token.get, tokens)):
        if task.state is LEASED and task.token not in table.slotless_tokens:
            table.slotless_tokens.add(task.token)
            _offer_slots(table, task)
            table.mix(task.token)
            table.work += 5
    return len(table.slotless_tokens) > before


def _offer_slots(table: Table, task: TaskRecord) -> None:
    """Make the concurrency slots of a lease available to other tasks."""
    if table.queues[task.queue].settings.concurrency is not None:
        table.became_ready[task.queue] = None
    table.queues[task.queue].leased -= 1
    table.limiter.release(task)
