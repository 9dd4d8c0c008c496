"""Executes the commands of a log entry; each has a function in the module of its name."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeVar, assert_never

from google_crc32c import value as crc32c

from raftq.core.commands import (
    control,
    enqueue,
    lease,
    schedules,
    settings,
    settle,
    task_end,
    topics,
    values,
)
from raftq.core.commands.time_back import set_time_back
from raftq.core.state.effects import Applied, AppliedReply, Created, Granted
from raftq.core.state.table import Table
from raftq.protocol import codec
from raftq.protocol.commands import (
    Ack,
    Cancel,
    Command,
    Confirm,
    DeleteQueue,
    DeleteSchedule,
    Edit,
    Enqueue,
    EnqueueParts,
    Extend,
    Fail,
    FireSchedule,
    FoundCluster,
    Lease,
    Requeue,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    SetTimeBack,
    Sweep,
)
from raftq.protocol.entries import Entry, EntryMark
from raftq.protocol.errors import OutcomeUnknown
from raftq.protocol.replies import Founded, Rejected, Settled, SettledTask
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue

Item = TypeVar("Item")

_UNKNOWN: Final = Rejected(
    OutcomeUnknown.code,
    "an earlier try may have been done; its answer is not kept any more",
)


def execute_entry(table: Table, entry: Entry, applied: Applied) -> None:
    """Execute the commands of an entry, and add the replies to them.

    Some commands may have a mark; those between them go together where that is simple.
    """
    done = 0
    for mark in entry.marks:
        if done <= mark.place < len(entry.commands):
            _execute_all(table, entry.commands[done : mark.place], applied)
            applied.replies.append(_execute_once(table, entry.commands[mark.place], mark, applied))
            done = mark.place + 1
    _execute_all(table, entry.commands[done:] if done else entry.commands, applied)


def _execute_all(table: Table, all_commands: Sequence[Command], applied: Applied) -> None:
    for commands in _runs(all_commands):
        done = _execute_together(table, commands, applied) if len(commands) > 1 else 0
        for command in commands[done:]:
            applied.replies.append(_execute_shielded(table, command, applied))
            table.may_pause()


def _runs(commands: Iterable[Command]) -> Iterator[list[Command]]:
    """Yield all commands in order: enqueues in a row to one queue together, acks in a row together,
    others alone."""
    run: list[Command] = []
    before: object = None
    for command in commands:
        kind = command.queue if isinstance(command, Enqueue) else type(command)
        if run and (kind != before or not isinstance(command, Enqueue | Ack)):
            yield run
            run = []
        before = kind
        run.append(command)
    if run:
        yield run


def _execute_together(table: Table, commands: Sequence[Command], applied: Applied) -> int:
    """Do what the first commands of a run do one after the other; return how many."""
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
    table: Table, command: Command, mark: EntryMark, applied: Applied
) -> AppliedReply:
    """Execute a command with a mark once: a repetition gets the first answer.

    Also if it was refused or found nothing to do: a copy that was held up on its way must not do,
    long after its caller was answered, what could not be done then.
    """
    answers = table.first_answers
    known = answers.recall(mark.id)
    if known is not None:
        return codec.decode_answer(known)
    if mark.age_ms and table.lease_now_ms - mark.age_ms <= answers.lost_until_ms:
        return _UNKNOWN
    reply = _execute_shielded(table, command, applied)
    if not isinstance(reply, Granted | Founded):
        answer = reply.enqueued() if isinstance(reply, Created) else reply
        answers.remember(mark.id, codec.encode(answer), table.lease_now_ms)
    return reply


def _execute_shielded(table: Table, command: Command, applied: Applied) -> AppliedReply:
    """Execute a command; a bug in a handler must stop neither the others nor a replica."""
    try:
        return execute(table, command)
    except MemoryError:
        raise  # This replica's own trouble: a rejection would make it differ from the others.
    except Exception as error:
        applied.errors += 1
        return _internal(error)


def _internal(error: Exception) -> Rejected:
    return Rejected("internal", f"{type(error).__name__}: {error}")


def execute(table: Table, command: Command) -> AppliedReply:
    """Execute one command and return its reply."""
    match command:
        case Enqueue():
            return enqueue.enqueue(table, command)
        case Lease():
            return lease.lease(table, command)
        case Ack(items=items):
            return _settled(table, settle.ack_all(table, items))
        case Fail(items=items):
            return _each(table, settle.fail, items)
        case Requeue(items=items):
            return _each(table, settle.requeue, items)
        case Extend(items=items):
            return _each(table, settle.extend, items)
        case EnqueueParts(parts=parts):
            return enqueue.enqueue_parts(table, parts)
        case Publish():
            return topics.publish(table, command)
        case Bind():
            return topics.bind(table, command)
        case Unbind():
            return topics.unbind(table, command)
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
        case DeleteQueue(queue=name):
            return settings.delete_queue(table, name)
        case SetLimit():
            return settings.set_limit(table, command)
        case SetQuota(quota=quota):
            return settings.set_quota(table, quota)
        case SetSchedule():
            return schedules.set_schedule(table, command)
        case DeleteSchedule(name=name):
            return schedules.delete_schedule(table, name)
        case FireSchedule():
            return schedules.fire(table, command)
        case SetTimeBack():
            return set_time_back(table, command)
        case FoundCluster(cluster_id=cluster_id):
            if table.cluster_id is None:
                table.cluster_id = cluster_id
                table.mix(crc32c(cluster_id.encode()))
            return Founded(table.cluster_id)
        case _:
            assert_never(command)


def _each(table: Table, do: Callable[[Table, Item], SettledTask], items: Iterable[Item]) -> Settled:
    """Do something with each item; others may have their turn between."""
    settled: list[SettledTask] = []
    for item in items:
        settled.append(do(table, item))
        table.may_pause()
    return _settled(table, settled)


def _settled(table: Table, items: list[SettledTask]) -> Settled:
    if table.to_notify:
        task_end.notify_relatives(table)
    return Settled(items, table.index)
