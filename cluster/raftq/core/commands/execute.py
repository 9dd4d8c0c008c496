"""Dispatches the commands of a log entry to their handlers."""

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import Final, TypeVar, assert_never

from google_crc32c import value as crc32c

from raftq.core.commands import (
    control,
    enqueue,
    feeds,
    group_rules,
    groups,
    lease,
    lifecycle,
    recall,
    released_clients,
    schedules,
    settings,
    settle,
    steps,
    task_end,
    task_limits,
    topics,
    values,
    waits,
)
from raftq.core.commands.time_steps import set_time_back, step_time
from raftq.core.state.effects import Applied, AppliedReply, Created, Granted
from raftq.core.state.table import Table
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    Cancel,
    Checkpoint,
    ChosenLease,
    Command,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    EndRuns,
    EndWait,
    Enqueue,
    EnqueueFollowUps,
    EnqueueParts,
    EvictOutcomes,
    EvictRecorded,
    Extend,
    Fail,
    FireSchedule,
    FoundCluster,
    FreeSlots,
    KeyedSignal,
    KeyedSignalWithStart,
    Lease,
    RecallTasks,
    RecordFailures,
    RequestCancel,
    Requeue,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    SetTimeBack,
    Signal,
    SignalWithStart,
    StartWaits,
    StepTime,
    Suspend,
    Sweep,
    WidenWait,
)
from raftq.protocol.errors import OutcomeUnknown, RateLimited
from raftq.protocol.feeds import Emit
from raftq.protocol.groups import JoinGroup, PreferLeader, PutGroup, RetireGroup, SpreadQueue
from raftq.protocol.history import Erase, MarkSecrets, ReportAttempts, RetryTask
from raftq.protocol.replies import Done, Founded, Rejected, Settled, SettledTask
from raftq.protocol.steps import Recorded, WaitEnded
from raftq.protocol.task_limits import DeclareLimit, SetOverride, WithdrawLimit
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue
from raftq.protocol.versions import Since
from raftq.protocol.wire import codec
from raftq.protocol.wire.entries import Entry, EntryIdempotencyKey

Item = TypeVar("Item")

_UNKNOWN: Final = Rejected(
    OutcomeUnknown.code,
    "an earlier try may have been done; its answer is not kept any more",
)
_TOO_MANY_KEYS: Final = Rejected(
    RateLimited.code,
    "too many idempotency keys were used in the last ten minutes: retry later, or batch requests",
    limits.RETRY_AFTER_MS,
)


def execute_entry(table: Table, entry: Entry, applied: Applied) -> None:
    """Execute the commands of an entry, and append their replies to `applied`.

    A command with an idempotency key is executed alone. The others are batched where possible.
    """
    if entry.released_places:
        entry = released_clients.with_opt_outs(table, entry)
    done = 0
    for key in entry.idempotency_keys:
        if done <= key.place < len(entry.commands):
            _execute_all(table, entry.commands[done : key.place], applied)
            applied.replies.append(_execute_once(table, entry.commands[key.place], key, applied))
            done = key.place + 1
    _execute_all(table, entry.commands[done:] if done else entry.commands, applied)
    if table.durable.watchers:
        waits.notify_watchers(table)


def _execute_all(table: Table, all_commands: Sequence[Command], applied: Applied) -> None:
    runs = groupby(all_commands, _batch_key) if len(all_commands) > 1 else [(False, all_commands)]
    for key, group in runs:
        commands = list(group)
        done = _execute_together(table, commands, applied) if key and len(commands) > 1 else 0
        for command in commands[done:]:
            applied.replies.append(_execute_shielded(table, command, applied))
            table.may_pause()


def _batch_key(command: Command) -> str | bool:
    """Acks can be batched, and so can enqueues on one queue. Other commands have the key False."""
    return command.queue if isinstance(command, Enqueue) else isinstance(command, Ack)


def _execute_together(table: Table, commands: Sequence[Command], applied: Applied) -> int:
    """Execute a prefix of a group as one batch, and return the length of that prefix."""
    if table.groups.installation and any(
        group_rules.rejection_of(table, x) or group_rules.queues_without_settings(table, x)
        for x in commands
    ):
        return 0
    replies: Sequence[AppliedReply]
    try:
        if isinstance(commands[0], Ack):
            acks = [each for each in commands if isinstance(each, Ack)]
            replies = settle.ack_together(table, acks)
        else:
            enqueues = [each for each in commands if isinstance(each, Enqueue)]
            replies = enqueue.enqueue_together(table, enqueues)
    except MemoryError:
        raise
    except Exception as error:
        applied.errors += len(commands)
        replies = [_internal(error)] * len(commands)
    applied.replies += replies
    return len(replies)


def _execute_once(
    table: Table, command: Command, key: EntryIdempotencyKey, applied: Applied
) -> AppliedReply:
    """Execute a command with an idempotency key. A retry gets the original response.

    Rejections and no-ops are stored too. Otherwise a delayed duplicate could succeed long after the
    client was notified that the request had failed.
    """
    answers = table.stored_responses
    known = answers.recall(key.id)
    if known is not None:
        return codec.decode_answer(known)
    if key.age_ms and table.lease_now_ms - key.age_ms <= answers.lost_until_ms:
        return _UNKNOWN
    is_caller_key = key.is_caller_key and table.entry_version >= Since.USED_KEYS
    if is_caller_key:
        table.work += 10
        if key.id in answers.used_keys:
            return _UNKNOWN
        if len(answers.used_keys) >= limits.USED_KEYS_MAX:
            return _TOO_MANY_KEYS
    reply = _execute_shielded(table, command, applied)
    if is_caller_key:
        if isinstance(reply, Rejected) and reply.retry_after_ms:
            return reply  # The caller is asked to retry later, and does so with the same key.
        answers.used_keys.add(key.id, table.lease_now_ms)
    if isinstance(reply, WaitEnded) and reply.step is not None:
        return reply  # A retry finds the step itself, which may be large.
    if not isinstance(reply, Granted | Founded | Recorded):
        answer = reply.enqueued() if isinstance(reply, Created) else reply
        answers.remember(key.id, codec.encode(codec.compact(answer)), table.lease_now_ms)
    return reply


def _execute_shielded(table: Table, command: Command, applied: Applied) -> AppliedReply:
    """Execute a command so that a bug in its handler stops neither the entry nor the replica."""
    try:
        has_rules = table.groups.installation or table.groups.revisions
        if has_rules and (rejection := group_rules.rejection_of(table, command)):
            return rejection
        reply = execute(table, command)
        if table.groups.number:
            group_rules.pause_queues_without_settings(table, command)
        return reply
    except MemoryError:
        raise  # This is a local problem. A rejection would make this replica diverge.
    except Exception as error:
        applied.errors += 1
        return _internal(error)


def _internal(error: Exception) -> Rejected:
    return Rejected("internal", f"{type(error).__name__}: {error}")


def execute(table: Table, command: Command) -> AppliedReply:
    match command:
        case Enqueue():
            return enqueue.enqueue(table, command)
        case Lease():
            return lease.lease(table, command)
        case Ack():
            return _settled(table, settle.ack_all(table, command.items))
        case Checkpoint():
            return steps.checkpoint(table, command)
        case Fail(items=items):
            return _each(table, settle.fail, items)
        case Requeue(items=items):
            return _each(table, settle.requeue, items)
        case Extend(items=items):
            return _each(table, settle.extend, items)
        case Emit(items=batches):
            return _each(table, feeds.emit, batches)
        case RecordFailures():
            return steps.record_failures(table, command)
        case Suspend() | StartWaits():
            return _each(table, waits.suspend, command.items)
        case KeyedSignal() | KeyedSignalWithStart():
            return lifecycle.signal_once(table, command)
        case Signal():
            return waits.signal(table, command)
        case EndWait():
            return waits.end_wait(table, command)
        case WidenWait():
            return lifecycle.widen_wait(table, command)
        case EndRuns():
            return _each(table, lifecycle.end_run, command.items)
        case RequestCancel():
            return _settled(table, [lifecycle.request_cancel(table, command)])
        case SignalWithStart():
            return lifecycle.signal_with_start(table, command)
        case EnqueueFollowUps(parts=parts):
            return enqueue.enqueue_parts(table, parts, passes_quotas=True)
        case EnqueueParts(parts=parts):
            return enqueue.enqueue_parts(table, parts)
        case Publish():
            return topics.publish(table, command)
        case Bind():
            return topics.bind(table, command)
        case Unbind():
            return topics.unbind(table, command)
        case ReportAttempts():
            return control.report_attempts(table, command)
        case MarkSecrets():
            return control.mark_secrets(table, command)
        case Erase():
            return control.erase(table, command)
        case ChosenLease():
            return lease.lease(table, command.lease, command.sequences)
        case EvictOutcomes():
            return Done(task_end.evict_old(table, kept_max=0), table.index)
        case FreeSlots():
            return Done(settle.free_slots(table, command.tokens), table.index)
        case EvictRecorded():
            return Done(task_end.evict_recorded(table, command), table.index)
        case RecallTasks():
            return recall.recall_tasks(table, command)
        case RetryTask():
            return control.retry_task(table, command)
        case ReleaseResults():
            return values.release_results(table, command)
        case SetResult():
            return values.set_result(table, command)
        case SetValue():
            return values.set_value(table, command)
        case AddToValue():
            return values.add_to_value(table, command)
        case DeleteValues(keys=keys):
            return values.delete_values(table, keys)
        case Cancel(ids=ids):
            return _each(table, control.cancel, ids)
        case Confirm(ids=ids):
            return _each(table, control.confirm, ids)
        case Edit():
            edited = control.edit(table, command)
            return edited if isinstance(edited, Rejected) else _settled(table, [edited])
        case Sweep():
            return control.sweep(table, command)
        case SetQueue():
            return settings.set_queue(table, command)
        case DeleteQueue():
            return settings.delete_queue(table, command.queue)
        case SetLimit():
            return task_limits.set_limit(table, command)
        case DeclareLimit():
            return task_limits.declare(table, command)
        case WithdrawLimit():
            return task_limits.withdraw(table, command)
        case SetOverride():
            return task_limits.set_override(table, command)
        case SetQuota(quota=quota):
            return settings.set_quota(table, quota)
        case SetSchedule():
            return schedules.set_schedule(table, command)
        case DeleteSchedule(name=name):
            return schedules.delete_schedule(table, name)
        case PutGroup() | JoinGroup() | RetireGroup() | SpreadQueue() | PreferLeader():
            return groups.execute(table, command)
        case FireSchedule():
            return schedules.fire(table, command)
        case SetTimeBack():
            return set_time_back(table, command)
        case StepTime():
            return step_time(table, command)
        case FoundCluster(cluster_id=cluster_id):
            if table.cluster_id is None:
                table.cluster_id = cluster_id
                table.mix(crc32c(cluster_id.encode()))
            return Founded(table.cluster_id)
        case _:
            assert_never(command)


def _each(table: Table, do: Callable[[Table, Item], SettledTask], items: Iterable[Item]) -> Settled:
    settled: list[SettledTask] = []
    for item in items:
        settled.append(do(table, item))
        table.may_pause()
    return _settled(table, settled)


def _settled(table: Table, items: list[SettledTask]) -> Settled:
    if table.to_notify:
        task_end.notify_relatives(table)
    return Settled(items, table.index)
