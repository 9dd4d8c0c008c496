"""Commands that act on tasks and their records without settling a lease.

They cancel, confirm, edit, retry or erase tasks, apply bulk actions, and add workers' reports.
"""

from uuid import UUID

from google_crc32c import value as crc32c

from raftq.core.commands import (
    child_outcomes,
    debounce,
    readiness,
    steps,
    task_end,
    unconfirmed_keys,
)
from raftq.core.commands.durable_rules import changing, is_being_checked
from raftq.core.commands.settle import release
from raftq.core.commands.time_steps import note_start
from raftq.core.queries.search import Search, matcher
from raftq.core.state.table import Table
from raftq.core.tasks.names import function_of
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    DEAD,
    EXPIRED,
    LEASED,
    READY,
    SCHEDULED,
    Blocked,
    SettledBy,
    TaskExtras,
    TaskRecord,
    is_resumable,
    round_payload,
)
from raftq.protocol import limits
from raftq.protocol.commands import SWEPT_STATES, WAITING, ChosenSweep, Edit, Sweep
from raftq.protocol.errors import Conflict, InvalidRequest, KeyTaken, LeaseLost, UnknownTask
from raftq.protocol.fields import TERMINAL_STATES, SweepAction, TaskId
from raftq.protocol.history import Erase, MarkSecrets, ReportAttempts, RetryTask
from raftq.protocol.replies import Done, Rejected, SettledTask, Swept

_UNKNOWN = SettledTask(None, UnknownTask.code)


def cancel(table: Table, task_id: TaskId) -> SettledTask:
    task = table.tasks.get_by_id(task_id)
    if task is None:
        return _UNKNOWN
    if task.state in SWEPT_STATES[SweepAction.CANCEL] or is_resumable(task):
        task_end.cancel(table, task)
        task_end.notify_relatives(table)
    return SettledTask(task.state, "" if task.state is CANCELLED else Conflict.code)


def confirm(table: Table, task_id: TaskId) -> SettledTask:
    task = table.tasks.get_by_id(task_id)
    if task is None:
        return _UNKNOWN
    extras = task.extras
    if extras is None or not extras.options.confirm_within_ms:
        return SettledTask(task.state, Conflict.code)
    is_prepared = extras.blocked_by is Blocked.UNCONFIRMED or extras.home.queue is not None
    if is_prepared and (task.state in WAITING or task.state is LEASED):
        loser = unconfirmed_keys.resolve_conflict(table, task, extras.options)
        if loser is not task:
            _place_confirmed(table, task, extras)
        if loser is not None:
            task_end.cancel(table, loser)
            task_end.notify_relatives(table)
    elif is_prepared or task.state in (DEAD, CANCELLED, EXPIRED):
        return SettledTask(task.state, Conflict.code)
    return SettledTask(task.state)


def _place_confirmed(table: Table, task: TaskRecord, extras: TaskExtras) -> None:
    """Place a confirmed task, returning it from its check queue if it is there."""
    if task.state is LEASED:
        release(table, task, SettledBy.REQUEUE)
    else:
        table.take_out(task)
    extras.confirm_by_ms = 0
    if (home := extras.home.queue) is not None:
        table.set_home_queue(task, None)
        task.not_before_at_ms = extras.home.not_before_at_ms
        table.move(task, home)
    readiness.place(table, task)


def edit(table: Table, command: Edit) -> SettledTask | Rejected:
    if command.delay_ms is not None and command.not_before_at_ms is not None:
        return Rejected(InvalidRequest.code, "an edit has either delay_ms or not_before_at_ms")
    if (command.not_before_at_ms or 0) - table.wall_now_ms > limits.DELAY_MS_MAX:
        return Rejected(InvalidRequest.code, "not_before_at_ms is too far away")
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return _UNKNOWN
    if task.state not in WAITING:
        return SettledTask(task.state, Conflict.code)
    priority = task.priority if command.priority is None else command.priority
    at_ms = task.not_before_at_ms
    if command.not_before_at_ms is not None:
        at_ms = command.not_before_at_ms
        note_start(table, task.sequence, is_timestamp=True)
    if command.delay_ms is not None:
        at_ms = table.wall_now_ms + command.delay_ms
        note_start(table, task.sequence, is_timestamp=False)
    if (command.delay_ms, command.not_before_at_ms) != (None, None) and is_being_checked(task):
        _set_home_start(table, task, at_ms)
        at_ms = task.not_before_at_ms
    if (priority, at_ms) != (task.priority, task.not_before_at_ms):
        _place_again(table, task, priority, at_ms)
    return SettledTask(task.state)


def _set_home_start(table: Table, task: TaskRecord, at_ms: int) -> None:
    """Set when a task may start once it is confirmed, without postponing its check."""
    extras = task.extras
    if extras is not None and extras.home.not_before_at_ms != at_ms:
        extras.set_home_start(at_ms)
        table.mix(task.sequence, at_ms)


def _place_again(table: Table, task: TaskRecord, priority: int, at_ms: int) -> None:
    extras = task.extras
    blocked_by = None if extras is None else extras.blocked_by
    table.take_out(task)
    if task.durable is not None and (timer := task.durable.next_timer()):
        timer.until_ms = at_ms  # The timers of the task's other waits stay as they are.
        table.mix(at_ms)
        at_ms = task.durable.wake_at_ms(at_ms)
    task.priority, task.not_before_at_ms = priority, at_ms
    table.mix(task.priority, task.not_before_at_ms)
    if blocked_by is Blocked.UNCONFIRMED or blocked_by is Blocked.PARENTS:
        table.put_blocked(task, blocked_by)
    else:  # A parked task may now come before others, so its limit is checked again.
        readiness.place(table, task, at_front=True)


def sweep(table: Table, command: Sweep) -> Swept | Rejected:
    """Apply a bulk action to one page of tasks."""
    if command.action is SweepAction.MOVE:
        if command.to_queue is None:
            return Rejected(InvalidRequest.code, "a move needs to_queue")
        if command.to_queue not in table.queues and len(table.queues) >= limits.QUEUES_MAX:
            return Rejected(InvalidRequest.code, table.queue_limit_error())
    if command.filter.has_text_criteria:
        return Rejected(InvalidRequest.code, "the leader must first choose the matching tasks")
    if isinstance(command, ChosenSweep):
        return _sweep_chosen(table, command)
    until = command.until or table.last_sequence
    changed = 0
    search = Search(table, command.filter, command.after, until)
    for task in search:
        changed += _apply_bulk_action(table, command, task)
        if changed >= command.tasks_max:
            return Swept(changed, task.sequence, until, table.index)
    return Swept(changed, search.next_after, until, table.index)


def _sweep_chosen(table: Table, command: ChosenSweep) -> Swept:
    """Apply a bulk action to the tasks that the leader's text search found, if they still match."""
    is_match, changed = matcher(command.filter, version=table.entry_version), 0
    for sequence in command.sequences:
        table.work += 1
        table.may_pause()
        task = table.tasks.get_if_kept(sequence)
        if task is not None and is_match(task):
            changed += _apply_bulk_action(table, command, task)
    return Swept(changed, command.next_after, command.next_until, table.index)


def _apply_bulk_action(table: Table, command: Sweep, task: TaskRecord) -> bool:
    """Apply a bulk action to one task, and return whether it changed."""
    is_changed = task.state in SWEPT_STATES[command.action]
    if command.action is SweepAction.CANCEL and is_resumable(task):
        task_end.cancel(table, task)  # It is not counted, because its state stays the same.
    if is_changed:
        match command.action:
            case SweepAction.CANCEL | SweepAction.DISCARD:
                task_end.cancel(table, task)
            case SweepAction.REDRIVE:
                is_changed = task_end.reacquire_unique_key(table, task)
                if is_changed and not debounce.replace_if_outdated(table, task):
                    task_end.retry_dead(table, task)
            case SweepAction.MOVE:
                is_changed = _move(table, task, command.to_queue or "")
    task_end.notify_relatives(table)
    return is_changed


def _move(table: Table, task: TaskRecord, to_queue: str) -> bool:
    if task.queue == to_queue:
        return False
    if task.state is DEAD:
        table.tasks.own(task)
        table.move(task, to_queue)
        return True
    extras = task.extras
    if is_being_checked(task):
        return False  # It is only temporarily in its check queue.
    blocked_by = None if extras is None else extras.blocked_by
    old_state = task.state
    table.take_out(task)
    table.move(task, to_queue)
    if old_state is BLOCKED and blocked_by is not None and blocked_by is not Blocked.LIMIT_KEY:
        table.put_blocked(task, blocked_by)
    elif old_state is SCHEDULED:
        table.put_scheduled(task)
    else:
        assert old_state in (READY, BLOCKED)  # A parked task is checked again in its new queue.
        table.put_ready(task, at_front=False)
    return True


def report_attempts(table: Table, command: ReportAttempts) -> Done:
    table.history_events.append(command)
    return Done(True, table.index)


def mark_secrets(table: Table, command: MarkSecrets) -> Done | Rejected:
    task = table.by_token.get(command.token)
    if task is None or task.state is not LEASED:
        return Rejected(LeaseLost.code, "the lease has ended, or the task was cancelled")
    table.work += 5
    if is_changed := table.secret_places.add(task.sequence, command.places):
        table.mix(task.sequence, *[crc32c(str(place).encode()) for place in command.places])
    return Done(is_changed, table.index)


def erase(table: Table, command: Erase) -> Done | Rejected:
    """Evict an outcome early. The history may hold a task that is no longer known here."""
    if task := table.tasks.get_stored(command.id):
        if task.state not in TERMINAL_STATES:
            text = f"the task is {task.state}; cancel it before you erase it"
            return Rejected(Conflict.code, text)
        is_pinned = task.id in table.durable.pins
        is_held = task.id in table.held and task.lease is None
        is_linked = task.children or (task.extras is not None and task.extras.parents)
        if is_linked or not (task.is_kept or is_pinned or is_held):
            text = "a worker or another task of its workflow still needs the task; try again later"
            return Rejected(Conflict.code, text)
        if is_pinned and (reader := child_outcomes.reader_of(table, task.id)):
            text = (
                f"the unfinished task {UUID(bytes=reader.id)} has joined this task and needs its "
                "result for replays; cancel that task, or try again when it has finished"
            )
            return Rejected(Conflict.code, text)
        table.tasks.own(task)
        child_outcomes.unpin(table, task.id)
        table.held.pop(task.id, None)
        if task.is_kept:
            table.outcomes.remove(task)
        table.work += len(table.outcomes) // 50
        task_end.evict(table, [task])
    table.history_events.append(command)
    return Done(True, table.index)


def retry_task(table: Table, command: RetryTask) -> Done | Rejected:
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return Rejected(UnknownTask.code, "there is no such task")
    if task.state is not DEAD:
        return Rejected(Conflict.code, f"the task is {task.state}; only a dead task can be retried")
    if command.payload is not None and (error := _payload_error(task, command.payload)):
        return Rejected(InvalidRequest.code, error)
    if command.from_step is not None and not steps.has_record(task, command.from_step):
        return Rejected(InvalidRequest.code, f"the task has no step {command.from_step!r}")
    is_edited = command.payload is not None or command.from_step is not None
    if is_edited and (newer := debounce.newer_call(table, task)):
        text = (
            f"the newer debounced call {UUID(bytes=newer)} supersedes the task; enqueue a new call"
        )
        return Rejected(Conflict.code, text)
    if debounce.replace_if_outdated(table, task):
        return Done(True, table.index)
    if not task_end.reacquire_unique_key(table, task):
        return Rejected(
            KeyTaken.code, "another task has the unique key; retry when it has finished"
        )
    if command.payload is not None:
        _replace_payload(table, task, command.payload)
    if command.from_step is not None:
        steps.restart_from(table, task, command.from_step)
    task_end.retry_dead(table, task, is_restart=command.from_step is not None)
    task_end.notify_relatives(table)
    return Done(True, table.index)


def _payload_error(task: TaskRecord, payload: bytes) -> str | None:
    if not 0 < len(payload) <= limits.EDITED_PAYLOAD_BYTES_MAX:
        return f"an edited payload must have 1 to {limits.EDITED_PAYLOAD_BYTES_MAX} bytes"
    has_own_name = task.extras is not None and task.extras.options.name is not None
    if task.label.is_call and not has_own_name and function_of(payload) != task.label.name:
        return f"the edited payload must still call {task.label.name}"
    return None


def _replace_payload(table: Table, task: TaskRecord, payload: bytes) -> None:
    if round_payload(task):
        with changing(table, task) as durable:
            assert durable.lifecycle is not None
            durable.lifecycle.payload = payload
        table.mix(task.sequence, crc32c(payload))
        return
    growth = len(payload) - task.payload_bytes
    table.live_payload_bytes += growth
    table.queues[task.queue].payload_bytes += growth
    task.payload_bytes, task.payload_crc = len(payload), crc32c(payload)
    table.payloads.replace(task.sequence, payload)
    table.mix(task.sequence, task.payload_crc)
