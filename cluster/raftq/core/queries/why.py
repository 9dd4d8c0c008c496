"""Explains why a task is not running, or which other task caused its cancellation."""

from datetime import UTC, datetime, timedelta
from uuid import UUID

from raftq.core.queries.task_limits import limit_reasons
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    DONE,
    LEASED,
    READY,
    SCHEDULED,
    Blocked,
    TaskExtras,
    TaskRecord,
    is_parked,
    is_predecessor,
    is_resumable,
    is_resuming,
    line_number_of,
    state_of,
)
from raftq.protocol import limits
from raftq.protocol.commands import OpenWait
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.replies import Cause, Reason
from raftq.protocol.requeue_reason import from_progress
from raftq.protocol.steps import FailedStep, Wait
from raftq.protocol.waiting import code_advice

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST_MS = 253_402_300_799_000
"""The end of the year 9999, which is the last that a datetime can hold."""
_SHOWN_MAX = 10
_AHEAD_MAX = 10_000
"""The maximum number of tasks to count in a line. A longer line is reported as "at least"."""


def reasons(table: Table, task: TaskRecord) -> list[Reason]:
    """Return the reasons why a task is not running, in the order in which they must be resolved."""
    found = _state_reasons(table, task)
    if task.durable is not None and (request := task.durable.cancellation) and request.by_ms:
        left_ms = max(request.by_ms - table.wall_now_ms, 0)
        text = f"it was asked to clean up, and its grace period ends in {left_ms // 1_000} s"
        if not request.is_delivered and (wait := task.durable.wait) and wait.is_backoff:
            tries = f"the tries of the step {wait.name!r} end"
            text += (
                f"; the request is not delivered until {'it runs' if wait.needed_code else tries}, "
                "and no clean-up runs if the grace period ends first"
            )
        found.append(Reason("cancel_requested", text, {"cancel_by_ms": request.by_ms}))
    if task.durable is not None and (divergence := task.durable.divergence):
        text = f"a replay diverged from its recorded steps: {divergence}"
        found.append(Reason("diverged", text, {"divergence": divergence}))
    return found


def _state_reasons(table: Table, task: TaskRecord) -> list[Reason]:
    """Explain what a task waits for if it is suspended, and otherwise its current state."""
    if (durable := task.durable) is not None and durable.wait is not None:
        if code := durable.wait.needed_code:
            text = f"it waits for newer code ({code}): {code_advice(task.id, code)}"
            return [Reason("needs_code", text, {"code": code, "until_ms": task.not_before_at_ms})]
        waits = durable.awaited()  # Empty for an ordinary single wait.
        reasons = [_suspended(durable, wait, x.until_ms or 0) for x, wait in waits[:_SHOWN_MAX]]
        if len(waits) > 1:
            text = f"it continues when any of its {len(waits)} open waits ends"
            reasons.append(Reason("open_waits", text, {"waits": len(waits)}))
        return reasons or [_suspended(durable, durable.wait, task.not_before_at_ms)]
    if task.state is SCHEDULED:
        return [_not_before(task), *_unreadable(task)]
    if task.state is LEASED:
        assert task.lease is not None
        worker = task.lease.worker
        text = f"worker {worker} is running it (attempt {task.failures + task.crashes + 1})"
        left_ms = task.lease.deadline_ms - table.lease_now_ms
        return [Reason("leased", text, {"worker": worker, "lease_left_ms": max(left_ms, 0)})]
    if is_parked(task):
        return limit_reasons(table, task)
    if task.state is BLOCKED and task.extras is not None:
        return [_blocked(table, task, task.extras)]
    if task.state is READY:
        return [*_ready(table, task), *_unreadable(task)]
    return [_finished(table, task)]


def _finished(table: Table, task: TaskRecord) -> Reason:
    debounce = task.extras and task.extras.debounce
    newer, cause = debounce.replaced_by if debounce else None, cause_of(table, task)
    return finished_reason(
        state_of(task), task.finished_at_ms, newer, cause, is_resumable=is_resumable(task)
    )


def finished_reason(
    state: TaskState,
    finished_at_ms: int,
    newer: bytes | None,
    cause: Cause | None,
    *,
    is_resumable: bool = False,
) -> Reason:
    """Explain how a task ended. `newer` is the debounced call that replaced it."""
    text, details = f"it is {state}", {"finished_at_ms": finished_at_ms}
    if newer:
        text += f", because the newer call {UUID(bytes=newer)} replaced it"
        return Reason("over", text, {**details, "replaced_by": str(UUID(bytes=newer))})
    if is_resumable:
        text += " until its dead ancestor is retried"
    if cause is None:
        return Reason("over", text, {**details})
    cause_id = str(UUID(bytes=cause.id))
    text += f", because task {cause_id} of queue {cause.queue} is {cause.state}"
    if cause.error:
        text += f": {cause.error.partition(chr(10))[0]}"
    return Reason("over", text, {**details, "cause": cause_id})


def _suspended(durable: Durable, wait: Wait | OpenWait, until_ms: int) -> Reason:
    details: dict[str, int | str | list[str]] = {"step": wait.name}
    signals = f"the signal {' or '.join(map(repr, wait.signals))}"
    unfinished = [each for each in wait.tasks if (durable.children or {})[each] is None]
    if wait.signals:
        details["signals"] = list(wait.signals)
    if wait.tasks:
        details["tasks"] = [str(UUID(bytes=each)) for each in unfinished[:_SHOWN_MAX]]
    if isinstance(wait, Wait) and wait.is_backoff:
        rule, text = "backoff", f"it waits for the next try of the step {wait.name!r}"
    elif wait.is_first and wait.tasks:
        tasks = f"any of {len(wait.tasks)} tasks" if len(wait.tasks) > 1 else "1 task"
        events = f"{signals} or {tasks}" if wait.signals else tasks
        rule, text = "first", f"it waits for {events}"
    elif wait.signals:
        rule, text = "signal", f"it waits for {signals}"
    elif wait.tasks:
        rule, text = "tasks", f"it waits for {len(unfinished)} of {len(wait.tasks)} tasks"
    else:
        rule, text = "sleep", f"it sleeps in the step {wait.name!r}"
    if not wait.has_timeout:
        return Reason(rule, f"{text}, without a timeout", details)
    until = _EPOCH + timedelta(milliseconds=min(until_ms, _LATEST_MS))
    text += f" until {until:%Y-%m-%d %H:%M:%S} UTC"
    if rule == "backoff" and (failure := _last_failure(durable, wait.name)):
        text += f"; the last error was: {failure.error.partition(chr(10))[0]}"
    return Reason(rule, text, {**details, "until_ms": until_ms})


def _last_failure(durable: Durable, name: str) -> FailedStep | None:
    failures = [each for each in (durable.failures or {}).values() if each.name == name]
    return max(failures, key=lambda failure: failure.position, default=None)


def _not_before(task: TaskRecord) -> Reason:
    text = "it is scheduled for a later time"
    if task.history:
        last = task.history[-1]
        text += f"; attempt {last.number} ended with {last.error.partition(chr(10))[0]}"
    return Reason("not_before", text, {"not_before_at_ms": task.not_before_at_ms})


def _unreadable(task: TaskRecord) -> list[Reason]:
    reason = from_progress(task.progress)
    if not reason:
        return []
    return [Reason("given_back", f"a worker requeued it because it cannot read it: {reason}", {})]


def _blocked(table: Table, task: TaskRecord, extras: TaskExtras) -> Reason:
    match extras.blocked_by:
        case Blocked.UNCONFIRMED:
            text = "it is prepared and must be confirmed before its deadline"
            return Reason("unconfirmed", text, {"confirm_by_ms": extras.confirm_by_ms})
        case Blocked.PARENTS:
            return _parents(table, extras)
        case _:
            key = extras.options.order_key or ""
            holder = _task_uuid(table, table.order_keys.holder(key))
            ahead = table.order_keys.before(key, task.sequence)
            text = f"order key {key!r} is held by task {holder}; {ahead} tasks are ahead of it"
            return Reason("order_key", text, {"key": key, "held_by": holder, "before": ahead})


def first_blocker(table: Table, sequence: int) -> int:
    """Follow parents and order keys from a task to one that waits for neither, which may be it."""
    for _ in range(limits.TASKS_LOOKED_AT_MAX):
        task = table.tasks.objects.get(sequence)
        if task is None or (extras := task.extras) is None:
            break
        if extras.blocked_by is Blocked.PARENTS and extras.waits_for:
            sequence = max(extras.waits_for)
        elif extras.blocked_by is Blocked.ORDER_KEY:
            sequence = table.order_keys.holder(extras.options.order_key or "")
        else:
            break
    return sequence


def _parents(table: Table, extras: TaskExtras) -> Reason:
    waits_for = sorted(extras.waits_for)
    names = [_task_uuid(table, each) for each in waits_for[:_SHOWN_MAX]]
    more = "" if len(waits_for) == len(names) else f" and {len(waits_for) - len(names)} more"
    text = f"it is waiting for its parents: {', '.join(names)}{more}"
    if len(waits_for) == 1 and is_predecessor(table.tasks.objects[waits_for[0]], extras.options):
        text = f"it is waiting for task {names[0]}, which had started with the same unique key"
    return Reason("parents", text, {"parents": names, "waits_for": len(waits_for)})


def _task_uuid(table: Table, sequence: int) -> str:
    return str(UUID(bytes=table.tasks.get(sequence).id))


def _ready(table: Table, task: TaskRecord) -> list[Reason]:
    queue = table.queues[task.queue]
    found = _queue_reasons(table, queue)
    if is_resuming(task):
        found = [each for each in found if each.rule != "queue_rate"]
    ahead, own_number = 0, line_number_of(task)
    for line_number in queue:
        if line_number == own_number or ahead >= _AHEAD_MAX:
            break
        ahead += 1
    if ahead:
        least = "at least " if ahead >= _AHEAD_MAX else ""
        subject = "ready task is" if ahead == 1 else "ready tasks are"
        text = f"{least}{ahead} {subject} ahead of it in the queue"
        found.append(Reason("behind", text, {"before": ahead, "priority": task.priority}))
    if found:
        return found
    text = "it is next, but no worker has requested a task yet"
    if queue.leased:
        text += f"; {queue.leased} tasks of its queue are running, so all workers may be busy"
    return [Reason("nothing", text, {"leased": queue.leased} if queue.leased else {})]


def _queue_reasons(table: Table, queue: ReadyQueue) -> list[Reason]:
    settings, found = queue.settings, list[Reason]()
    if settings.paused:
        found.append(Reason("paused", f"queue {queue.name} is paused", {"queue": queue.name}))
    if settings.concurrency is not None and queue.leased >= settings.concurrency:
        text = f"the queue has {queue.leased} leases and its concurrency is {settings.concurrency}"
        found.append(Reason("queue_concurrency", text, {"leased": queue.leased}))
    rate, bucket = settings.rate, queue.bucket
    if rate is not None and bucket is not None and not bucket.tokens(rate, table.wall_now_ms):
        at_ms = bucket.next_ms(rate, table.wall_now_ms)
        text = f"the queue is at its rate limit of {rate.count} tasks per {rate.per_ms} ms"
        found.append(Reason("queue_rate", text, {"next_at_ms": at_ms}))
    return found


def cause_of(
    table: Table, task: TaskRecord, known: dict[int, TaskRecord] | None = None
) -> Cause | None:
    """Return the ancestor whose failure cancelled a task, or None if it was cancelled directly.

    Evicted parents are ignored. The search is bounded, and returns the earliest failure that it
    found. `known` collects the answers by sequence number, so that a long chain is walked once.
    """
    known = {} if known is None else known
    first, left = task, limits.TASKS_LOOKED_AT_MAX
    while first.state is CANCELLED and first.extras is not None and left > 0:
        parents = first.extras.options.depends_on[:left]
        left -= len(parents)
        before = _first_to_fail(table, first, parents)
        if before is None:
            break
        first = known.get(before.sequence, before)
    known[task.sequence] = first
    if first is task:
        return None
    assert first.state is not None
    error = first.history[-1].error if first.history else ""
    return Cause(first.id, first.queue, first.state, error)


def _first_to_fail(table: Table, child: TaskRecord, parents: list[bytes]) -> TaskRecord | None:
    stored = filter(None, map(table.tasks.get_stored, parents))
    failed = [each for each in stored if each.state in FINISHED_STATES and each.state is not DONE]
    # A parent that finished after the child cannot be the cause.
    causes = [each for each in failed if each.finished_at_ms <= child.finished_at_ms]
    return min(causes, key=lambda parent: parent.finished_at_ms, default=None)
