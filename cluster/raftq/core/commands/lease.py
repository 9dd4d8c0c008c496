"""Grants leases.

Tasks to which no rule applies are granted together. That produces the same places, counts, events
and state hash as leasing them one by one.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import takewhile

from google_crc32c import value as crc32c
from msgspec.structs import force_setattr

from raftq.core.commands import debounce, task_end
from raftq.core.limiting.limiter import Limiter
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.effects import Granted, GrantedTask
from raftq.core.state.state_hash import fold_leases
from raftq.core.state.table import Table
from raftq.core.tasks.id_table import SEQUENCE_MAX
from raftq.core.tasks.task import (
    EXPIRED,
    LEASED,
    READY,
    Blocked,
    LeaseRecord,
    TaskRecord,
    has_progressed,
    is_parked,
    resuming_number,
    round_payload,
    tenant_of,
)
from raftq.protocol import limits
from raftq.protocol.commands import Lease, ReplayLease, WorkerLease
from raftq.protocol.replies import LeasedTask
from raftq.protocol.versions import Since


def lease(table: Table, command: Lease, sequences: list[int] | None = None) -> Granted:
    """Grant ready tasks to a worker. A retry returns those of its leases that are still held."""
    repeated = table.lease_requests.recall(command.worker, command.request_id)
    if repeated:
        held = [table.by_token.get(token) for token in repeated]
        still_held = [
            _granted(task, max(task.lease.deadline_ms - table.lease_now_ms, 1))
            for task in held
            if task and task.lease and task.state is LEASED
        ]
        return Granted(still_held, is_repeat=True)
    granted: list[GrantedTask] = []
    for name in command.queues:
        queue = table.queues.get(name)
        if queue is not None and queue.ready and len(granted) < command.count:
            chosen = None if sequences is None else _ready_among(table, name, sequences)
            may_continue = _lease_from(table, queue, command, granted, chosen)
            if not may_continue:
                break
    if granted:
        tokens = tuple([each.token for each in granted])
        table.lease_requests.remember(
            command.worker, command.request_id, tokens, table.lease_now_ms
        )
        table.mix(crc32c(f"{command.worker} {command.request_id}".encode()))
    return Granted(granted)


def _ready_among(table: Table, queue: str, sequences: list[int]) -> Iterator[TaskRecord]:
    for task in filter(None, map(table.tasks.get_if_kept, sequences)):
        if task.queue == queue and may_be_chosen(table, task):
            if task.state is not READY:
                table.take_out(task)
                table.put_ready(task, at_front=True)
            yield task


def may_be_chosen(table: Table, task: TaskRecord) -> bool:
    """Return whether a task is ready, or is parked under limits that admit it now."""
    if is_parked(task) and isinstance(table.limiter, Limiter):
        return table.limiter.admits(task)
    return task.state is READY


def _lease_from(
    table: Table,
    queue: ReadyQueue,
    command: Lease,
    granted: list[GrantedTask],
    chosen: Iterator[TaskRecord] | None,
) -> bool:
    """Grant tasks of one queue, and return whether later queues may be tried.

    A task that cannot be prefetched ends the whole command. If the worker prefetched from a later
    queue instead, it would never have a free slot, and the task would starve.
    """
    limiter, wanted = table.limiter, command.count - len(granted)
    # Each delegate that is leased may make the next parked task ready.
    may_unpark = isinstance(limiter, Limiter) and queue.name in limiter.lanes.by_queue
    count = len(granted) + min(_within_queue_limits(table, queue, may_unpark * wanted), wanted)
    limits_names = limiter.limits_names_in(queue.name)
    is_worker = isinstance(command, WorkerLease)
    prefetch = command.prefetch if isinstance(command, WorkerLease) else 0
    start_count = max(command.count - prefetch, 0)
    may_continue = True
    if count > max(start_count, len(granted)) and not queue_allows_prefetch(queue):
        count, may_continue = start_count, False
    payload_bytes = sum([len(each.round_payload) or each.payload_bytes for each in granted])
    passed_over = parked_in_a_row = 0
    delegate: int = 0
    has_pending_notifications = bool(table.to_notify)
    is_rated = queue.settings.rate is not None
    task: TaskRecord | None = None
    in_turn: TaskRecord | None = None  # The last task from the front, which may pass its turn on.
    while len(granted) < count and queue.ready:
        left = count - len(granted)
        # If rules kept the previous task out of a batch, they probably apply to the next one too.
        if left > 1 and not is_rated and chosen is None and not (task and _has_rules(table, task)):
            bytes_left = limits.LEASE_REPLY_BYTES_MAX - payload_bytes
            if tasks := _take_unconstrained(table, queue, left, bytes_left):
                granted += grant(table, queue, tasks, command)
                payload_bytes += sum([task.payload_bytes for task in tasks])
                continue
        task, is_front = None, False
        if is_rated and _is_out_of_tokens(table, queue):
            in_turn = None
            if queue.resuming:
                task = table.tasks.objects[queue.resuming.first() & SEQUENCE_MAX]
        elif chosen is not None:
            task = next(chosen, None)
        elif delegate:
            task, delegate = table.task_in_line(delegate), 0
        else:
            task = in_turn = table.task_in_line(queue.first())
            is_front = True
        if task is None:
            break
        if has_pending_notifications and task_end.may_wait_again(table, task):
            # The retry of an ancestor may not have reached it. The next entries will show that.
            table.became_ready[queue.name] = None
            break
        has_state = task.durable is not None or task.sequence in table.feeds.by_sequence
        is_skipped = has_state and _pass_over(table, task, command)
        extras = task.extras
        is_skipped = is_skipped or (extras is not None and _expire(table, task))
        may_be_limited = limits_names or (extras is not None and bool(extras.options.limit_key))
        is_prefetch = len(granted) >= start_count
        if (
            not is_skipped
            and may_be_limited
            and _park_if_limited(table, queue, task, is_front, None if is_prefetch else in_turn)
        ):
            is_skipped, parked_in_a_row = True, parked_in_a_row + 1
            if not parked_in_a_row % limits.PARKED_PER_TURN:  # Parking must not leave slots idle.
                delegate = limiter.delegate_ahead_of(task)
            # Otherwise the worker could take another task, and be busy until the reservation ends.
            delegate = limiter.reserving_delegate(task) or delegate
        if is_skipped:
            passed_over += 1
            if passed_over >= limits.PARKED_PER_COMMAND_MAX:
                table.became_ready[queue.name] = None  # Prompts another lease attempt.
                break
            continue
        is_suspect = is_worker and task.crashes > 0 and previous_attempt_crashed(task)
        if is_prefetch and (is_suspect or not task_allows_prefetch(table, task, may_be_limited)):
            may_continue = False
            break
        payload_bytes += (task.durable and len(round_payload(task))) or task.payload_bytes
        if granted and payload_bytes > limits.LEASE_REPLY_BYTES_MAX:
            break
        granted += _grant_one(table, queue, task, command, is_front)
        parked_in_a_row = 0
        if may_be_limited:
            table.spend(20)
        if is_suspect:
            may_continue = False
            break
    if is_rated:
        set_queue_timer(table, queue)
    if table.to_notify:
        task_end.notify_relatives(table)
    return may_continue


def _has_rules(table: Table, task: TaskRecord) -> bool:
    return task.extras is not None or table.limiter.counts(task)


def _granted(task: TaskRecord, lease_ms: int) -> GrantedTask:
    return GrantedTask(
        task.id,
        task.queue,
        task.token,
        task.failures + task.crashes + 1,
        lease_ms,
        task.sequence,
        task.payload_bytes,
        task.payload_crc,
        b"" if task.durable is None else round_payload(task),
    )


def queue_allows_prefetch(queue: ReadyQueue) -> bool:
    """Return whether tasks of a queue may wait in a worker.

    A lease spends a token of the rate, takes a place under the concurrency limit that an idle
    worker could use, and counts a crash if the worker dies, whether the task started or not.
    """
    settings = queue.settings
    return (
        settings.rate is None
        and settings.concurrency is None
        and settings.crashes_max >= limits.CRASHES_MAX
    )


def task_allows_prefetch(table: Table, task: TaskRecord, may_be_limited: bool) -> bool:
    """Return the same for a task's own options, and for its limits if it `may_be_limited`.

    A lease also ends the task's expiry, and the retry of a failed parent cannot block it any more.
    """
    if may_be_limited and table.limiter.is_limited(task):
        return False
    if task.extras is None:
        return True
    if task.extras.parents and task_end.may_wait_again(table, task):
        return False
    options = task.extras.options
    return not (options.expires_at_ms or options.expires_after_ms or options.crashes_max)


def previous_attempt_crashed(task: TaskRecord) -> bool:
    """Return whether the task may be the reason why its previous worker died."""
    if not task.crashes or not task.history:
        return False
    return task.history[-1].end in ("crashed", "lease ran out")


def add_worker_hints(table: Table, leases: Iterable[LeasedTask], *, isolates: bool) -> None:
    """Fill in the prefetch and crash fields of a reply that has not been sent yet.

    `isolates` is true if a `WorkerLease` granted the leases, so at most one of them has crashed.
    """
    keeps_failures = table.entry_version >= Since.STEP_FAILURES
    keeps_feeds, feeds = table.entry_version >= Since.FEEDS, table.feeds.by_sequence
    combines_waits = table.entry_version >= Since.CONCURRENT_WAITS
    queue: ReadyQueue | None = None
    allows_prefetch = limits_names = False
    for each in leases:
        force_setattr(each, "keeps_failures", keeps_failures)
        force_setattr(each, "keeps_feeds", keeps_feeds)
        force_setattr(each, "combines_waits", combines_waits)
        task = table.by_token.get(each.token)
        if task is None:
            continue
        if task.sequence in feeds:
            force_setattr(each, "feed_position", feeds[task.sequence].position)
        if (durable := task.durable) is not None:
            force_setattr(each, "has_steps", bool(durable.steps or durable.restarts))
            force_setattr(each, "has_failures", bool(durable.failures))
        if queue is None or queue.name != task.queue:
            queue = table.queues[task.queue]
            allows_prefetch = queue_allows_prefetch(queue)
            limits_names = table.limiter.limits_names_in(queue.name)
        extras = task.extras
        may_be_limited = limits_names or (extras is not None and bool(extras.options.limit_key))
        is_plain = extras is None and not may_be_limited
        if allows_prefetch and (is_plain or task_allows_prefetch(table, task, may_be_limited)):
            force_setattr(each, "must_begin", False)
            if not task.crashes:
                continue
        if isolates:
            crashes_max = task.extras and task.extras.options.crashes_max
            is_last = task.crashes + 1 >= (crashes_max or queue.settings.crashes_max)
            force_setattr(each, "dies_on_crash", is_last)
            force_setattr(each, "crashes", task.crashes)
            force_setattr(each, "needs_isolation", previous_attempt_crashed(task))


def leasable_count(table: Table, queue: ReadyQueue, coming: int = 0) -> int:
    """Return how many tasks of a queue may be leased now, if `coming` more were ready."""
    coming += table.limiter.leasable_after_delegates(queue.name)
    return _within_queue_limits(table, queue, coming)


def _within_queue_limits(table: Table, queue: ReadyQueue, coming: int) -> int:
    settings = queue.settings
    if settings.paused:
        return 0
    count = queue.ready + coming
    if settings.concurrency is not None:
        count = min(count, settings.concurrency - queue.leased)
    if settings.rate is not None and queue.bucket is not None:
        tokens = queue.bucket.tokens(settings.rate, table.wall_now_ms)
        count = min(count, tokens + len(queue.resuming))
    return max(count, 0)


def _is_out_of_tokens(table: Table, queue: ReadyQueue) -> bool:
    rate, bucket = queue.settings.rate, queue.bucket
    return rate is not None and bucket is not None and not bucket.tokens(rate, table.wall_now_ms)


def set_queue_timer(table: Table, queue: ReadyQueue) -> None:
    """If a queue has ready tasks but no rate token, arm a timer for its next token."""
    rate, bucket = queue.settings.rate, queue.bucket
    if rate is not None and bucket is not None and queue.ready and not queue.settings.paused:
        at_ms = bucket.next_ms(rate, table.wall_now_ms)
        if at_ms > table.wall_now_ms:
            table.queue_timers.arm(queue.name, at_ms)


def _can_continue(table: Table, command: Lease, task: TaskRecord) -> bool:
    """Return whether a worker can replay everything that a task has recorded.

    Its lease command shows what it supports: `takes_steps` covers steps and plain waits, and a
    `ReplayLease` adds failures, backoffs, races and the notes of feeds.
    """
    if task.sequence in table.feeds.by_sequence and table.feeds.by_sequence[task.sequence].notes:
        # An older worker would ignore the notes, and so add no retry markers to the feed.
        return isinstance(command, ReplayLease) and command.takes_steps
    if not (isinstance(command, WorkerLease) and command.takes_steps):
        return not has_progressed(task)
    needs_replay_lease = task.durable is not None and task.durable.needs_replay_lease
    return isinstance(command, ReplayLease) or not needs_replay_lease


def _pass_over(table: Table, task: TaskRecord, command: Lease) -> bool:
    """Delay a task of which this worker would run steps again, and return whether it did."""
    if _can_continue(table, command, task):
        return False
    table.take_out(task)
    task.not_before_at_ms = table.wall_now_ms + limits.PASSED_OVER_MS
    table.put_scheduled(task)
    return True


def _expire(table: Table, task: TaskRecord) -> bool:
    """Expire a ready task that its timer has not reached yet, and return whether it expired."""
    extras = task.extras
    if extras is None or not 0 < extras.expires_at_ms <= table.wall_now_ms:
        return False
    table.take_out(task)
    task_end.end(table, task, EXPIRED)
    return True


def _park_if_limited(
    table: Table, queue: ReadyQueue, task: TaskRecord, is_front: bool, in_turn: TaskRecord | None
) -> bool:
    """Park a task if it must wait for a limit or for another task, and return whether it must.

    `in_turn` is the task whose turn it has, or None if no other task could start in its place.
    """
    must_wait = table.limiter.must_wait(task, is_front=is_front)
    claim = table.limiter.claim_against(task, in_turn) if in_turn and not must_wait else None
    if not (must_wait or claim):
        return False
    if is_front and table.limiter.parking_costs_turn(task):
        queue.pop()
    else:
        table.leave_line(task)
        if is_front and isinstance(table.limiter, Limiter):
            queue.skip_turn_if_overtaken(task.priority, tenant_of(task))
    table.put_blocked(task, Blocked.LIMIT_KEY)
    table.limiter.park(task, claim)
    table.spend(20)
    return True


def grant(
    table: Table, queue: ReadyQueue, tasks: list[TaskRecord], command: Lease
) -> list[GrantedTask]:
    """Lease ready tasks that are stored as objects and have left their line."""
    table.work += 2 + 3 * len(tasks)
    deadline_ms, first_token = table.lease_now_ms + command.lease_ms, table.last_token + 1
    record = LeaseRecord(command.worker, deadline_ms, table.wall_now_ms)
    by_token, lease_ms = table.by_token, command.lease_ms
    granted: list[GrantedTask] = []
    for token, task in enumerate(tasks, first_token):
        if task.token:
            by_token.pop(task.token, None)
        by_token[token] = task
        task.token = token
        task.released_by = None
        task.lease = record
        task.state = LEASED
        if task.history is not None:
            table.retrying.update(task)
        granted.append(_granted(task, lease_ms))
    table.last_token += len(tasks)
    table.lease_timers.add(deadline_ms, first_token, len(tasks))
    queue.leased += len(tasks)
    table.count(queue, READY, LEASED, len(tasks))
    table.hash = fold_leases(table.hash, tasks, deadline_ms)
    table.note(LEASED, queue.name, [task.id for task in tasks], [task.label for task in tasks])
    return granted


def _grant_one(
    table: Table, queue: ReadyQueue, task: TaskRecord, command: Lease, is_front: bool
) -> list[GrantedTask]:
    """Take a ready task out of its queue and lease it. `task` must not be an outdated copy.

    Only a task from the front of the queue counts against the share of its fair key. A task that
    resumes after a wait spends no token of a rate limit.
    """
    assert task.state is READY, f"illegal move of a task from {task.state} to {LEASED}"
    needs_rate_token = task.durable is None or not task.durable.is_resuming
    if is_front:
        queue.pop()
        if not needs_rate_token:
            queue.resuming.remove(resuming_number(task))
    else:
        table.leave_line(task)
    table.tasks.own(task)  # Replaces a packed row with this object, so that changes are kept.
    if task.durable is not None:
        task.durable.escaped_wait = None  # It describes how the previous attempt ended.
        task.durable.is_resuming = False
    granted = grant(table, queue, [task], command)
    has_key = task.extras is not None and task.extras.options.limit_key is not None
    if has_key or table.limiter.limits_names_in(queue.name):
        table.limiter.take(task, needs_token=needs_rate_token)
    if task.extras is not None:
        if task.extras.home.queue is None:
            task.extras.expires_at_ms = 0
        table.set_wait_timer(task)
        if task.extras.debounce is not None:
            debounce.outdate_dead_calls(table, task)
    if queue.settings.rate is not None and queue.bucket is not None and needs_rate_token:
        queue.bucket.take(queue.settings.rate, table.wall_now_ms)
    return granted


def _take_unconstrained(
    table: Table, queue: ReadyQueue, count_max: int, bytes_left: int
) -> list[TaskRecord]:
    """Remove and return the next ready tasks that can be leased without individual checks.

    This stops at `count_max` tasks, at `bytes_left` of payload, or before a task that has a limit
    or that `_unconstrained_object` excludes. The queue must have no rate limit.
    """
    taken: list[TaskRecord] = []
    read_object = partial(_unconstrained_object, table)
    limits_names = table.limiter.limits_names_in(queue.name)
    while queue.ready and len(taken) < count_max:
        # A run is a range of ready tasks with consecutive sequence numbers.
        first_sequence, run_length = queue.run()
        wanted_count = min(run_length, count_max - len(taken))
        tasks = table.tasks.rows.read_run(first_sequence, wanted_count, read_object)
        if limits_names:
            tasks = list(takewhile(lambda task: not table.limiter.counts(task), tasks))
        for position, task in enumerate(tasks):
            bytes_left -= task.payload_bytes
            if bytes_left < 0:  # It stays negative, so the next iteration takes nothing.
                del tasks[position:]
                break
        if not tasks:  # The next task needs individual checks, or its payload does not fit.
            return taken
        queue.pop_run(len(tasks))
        table.tasks.own_run(tasks)  # They are now stored as objects instead of packed rows.
        taken += tasks
    return taken


def _unconstrained_object(table: Table, line_number: int) -> TaskRecord | None:
    """Return a task if any worker may prefetch it, and its lease affects no timer or other task."""
    # A line number is the task's sequence number, unless a debounced call has inherited it.
    task = table.tasks.objects.get(line_number)
    if task is None or task.state is not READY:  # This is the call that was replaced.
        return None
    if task.crashes or task.durable is not None or line_number in table.feeds.by_sequence:
        return None  # It may need isolation, or a worker that can replay what it has recorded.
    if task.extras is not None and (task.extras.options.limit_key or task.extras.debounce):
        return None
    # The caller excludes the tasks that are limited by their name.
    return task if task_allows_prefetch(table, task, False) else None
