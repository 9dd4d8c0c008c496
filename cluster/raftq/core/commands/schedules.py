"""Commands that set, delete and fire schedules."""

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import older_schedules, task_end
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.commands.enqueue_plan import rejection_of
from raftq.core.state.effects import Ticked
from raftq.core.state.schedules import ScheduleEntry
from raftq.core.state.table import Table
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart, FireSchedule, SetSchedule
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import FINISHED_STATES, Overlap, TaskId
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.task_limits import with_opt_out
from raftq.protocol.versions import Since
from raftq.protocol.wire import codec


def set_schedule(table: Table, command: SetSchedule) -> Done | Rejected:
    error = _validation_error(table, command)
    if error is not None:
        return Rejected(InvalidRequest.code, error)
    schedule = command.schedule
    older_schedules.before_change(table, command.name, command)
    if not table.schedules.set(command.name, schedule, command.next_at_ms, table.index):
        return Done(False, table.index)
    table.mix_string(command.name)
    table.mix(crc32c(codec.encode_stable(schedule)), command.next_at_ms)
    return Done(True, table.index)


def _validation_error(table: Table, command: SetSchedule) -> str | None:
    schedule = command.schedule
    if (schedule.cron is None) == (schedule.every_ms is None):
        return "a schedule has either cron or every_ms"
    if len(schedule.payload) > limits.SCHEDULE_PAYLOAD_BYTES_MAX:
        return f"the payload of a schedule is over {limits.SCHEDULE_PAYLOAD_BYTES_MAX} bytes"
    if schedule.options is not None and schedule.options.depends_on:
        return "a schedule's task cannot depend on others"
    is_new = table.schedules.get(command.name) is None
    if is_new and len(table.schedules) >= limits.SCHEDULES_MAX:
        return f"there are {limits.SCHEDULES_MAX} schedules already"
    return None


def delete_schedule(table: Table, name: str) -> Done | Rejected:
    older_schedules.before_change(table, name, None)
    if not table.schedules.delete(name):
        return Done(False, table.index)
    table.mix_string(name)
    return Done(True, table.index)


def fire(table: Table, command: FireSchedule) -> Done | Rejected:
    """Enqueue the task of a tick, if that is still the schedule's next tick."""
    entry = table.schedules.fire_check(command)
    if entry is None:
        return Done(False, table.index)
    fired = _enqueue_tick(table, entry, command)
    table.schedules.fired(entry, command, fired)
    table.mix(command.tick_at_ms, command.next_at_ms, fired is not None)
    return Done(True, table.index)


def _enqueue_tick(table: Table, entry: ScheduleEntry, command: FireSchedule) -> TaskId | None:
    """Apply the overlap policy and enqueue a tick's task. Return None if the tick is skipped.

    If the policy cancels the previous task, that happens only when the new one will be accepted, so
    that the schedule is not left without any task.
    """
    if command.task is None:
        return None
    is_exempt = older_schedules.is_exempt(table, command.name)
    new = with_opt_out(command.task) if is_exempt else command.task
    parts = [EnqueuePart(entry.schedule.queue, [new])]
    overlap = entry.schedule.overlap
    last = None if entry.last_task is None else table.tasks.get_stored(entry.last_task)
    if last is not None and last.state not in FINISHED_STATES and overlap is not Overlap.ALLOW:
        if overlap is Overlap.SKIP or rejection_of(table, parts, ending=last.sequence):
            return None
        task_end.cancel(table, last)
        task_end.notify_relatives(table)
    enqueued = enqueue_parts(table, parts, passes_quotas=True)
    if isinstance(enqueued, Rejected):
        return None
    fired = enqueued.tasks[0]
    if fired.created:
        task = table.tasks.get(table.tasks.find(fired.id))
        table.history_events.append(Ticked(command.name, command.tick_at_ms, task))
        if table.entry_version >= Since.UNIQUE_TICKS:
            _discount_lateness(table, command, command.task)
    return fired.id


def _discount_lateness(table: Table, command: FireSchedule, task: NewTask) -> None:
    """Count `unique_ms` from the tick's scheduled time if the key would outlast the next tick.

    Otherwise a tick would be skipped whenever it is committed more promptly than the previous one.
    """
    options = task.options
    if options is None or (key := options.unique_key) is None or not command.next_at_ms:
        return
    holder = table.unique_keys.get(key)
    until_ms = max(command.tick_at_ms + options.unique_ms, command.next_at_ms)
    if holder is None or holder.task_id != task.id or holder.until_ms <= until_ms:
        return
    if until_ms > table.wall_now_ms:
        table.unique_keys.take(key, structs.replace(holder, until_ms=until_ms))
    else:  # The next tick may be in this entry.
        table.unique_keys.release(key)
