"""Rejects the commands that would break the division of work between groups.

These rules are in the state machine, so that nothing slips in between a check and the entry that
adds or retires a group. They apply only once a queue is spread or a group exists.
"""

from collections.abc import Iterator, Sequence
from typing import Final
from uuid import UUID

from raftq.core.commands import settings
from raftq.core.state.groups import Groups
from raftq.core.state.table import Table
from raftq.protocol.commands import (
    Ack,
    Cancel,
    Checkpoint,
    ChosenSweep,
    Command,
    Confirm,
    DeleteQueue,
    Edit,
    EndRuns,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    RequestCancel,
    SetLimit,
    SetQueue,
    SetSchedule,
    Signal,
    Sweep,
    follow_ups_of,
)
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.fields import SweepAction
from raftq.protocol.groups import NEEDS_ALL_GROUPS, OTHER_GROUP, TAKES_NO_TASKS, GroupState
from raftq.protocol.history import Erase, RetryTask
from raftq.protocol.options import QueueChanges
from raftq.protocol.placement import home_option, spread_group
from raftq.protocol.replies import Rejected
from raftq.protocol.task_limits import DeclareLimit, SetOverride, WithdrawLimit
from raftq.protocol.topics import Bind, Publish
from raftq.protocol.values import AddToValue, SetValue
from raftq.protocol.versions import Since

_HOME_ONLY: Final = (
    SetSchedule,
    SetLimit,
    DeclareLimit,
    WithdrawLimit,
    SetOverride,
    Bind,
    Publish,
    SetValue,
    AddToValue,
)


def rejection_of(table: Table, command: Command) -> Rejected | None:
    """Return why this group must not execute a command, or None if it may."""
    groups = table.groups
    if isinstance(command, SetQueue | DeleteQueue | Sweep):
        return _check_queue_command(groups, command)
    if groups.number:
        return _check_in_extra_group(table, command)
    return _check_in_home_group(table, command) if groups.extra else None


def queues_without_settings(table: Table, command: Command) -> list[str]:
    """Return the queues of a command's follow-ups whose settings this extra group lacks."""
    if not (table.groups.number and _may_precede_settings(table, command)):
        return []
    return [part.queue for part in _parts(command) if part.queue not in table.groups.revisions]


def pause_queues_without_settings(table: Table, command: Command) -> None:
    """Keep the follow-ups of an executed command waiting until their queues' settings arrive.

    The home group may have paused such a queue. The first copy of its settings replaces this pause.
    """
    for name in queues_without_settings(table, command):
        if (queue := table.queues.get(name)) is not None and not queue.is_deleted:
            settings.change_settings(table, SetQueue(name, QueueChanges(paused=True)))


def _may_precede_settings(table: Table, command: Command) -> bool:
    """Return whether a command's tasks are accepted on a queue that this group does not have yet.

    A producer can use another group. A follow-up cannot, and its parent has already had its effect.
    """
    is_follow_up = isinstance(command, Ack | EndRuns | Checkpoint)
    return is_follow_up and table.entry_version >= Since.FOLLOW_UPS_BEFORE_SETTINGS


def other_group_error(task_id: bytes, group: int) -> InvalidRequest:
    return InvalidRequest(
        f"task {UUID(bytes=task_id)} {OTHER_GROUP}: ask group {group}, or upgrade this client, "
        "which then finds the group by itself"
    )


def _check_in_extra_group(table: Table, command: Command) -> Rejected | None:
    groups = table.groups
    number = groups.number
    if isinstance(command, _HOME_ONLY):
        return _needs_home(number, "a schedule, a topic, a key limit or a value")
    needs_settings = not _may_precede_settings(table, command)
    for part in _parts(command):
        is_closed = groups.is_retired or (needs_settings and part.queue not in groups.revisions)
        for task in part.tasks:
            if spread_group(task.id) != number:
                return _needs_home(number, "a task whose id does not name this group")
            if task.options is not None and (option := home_option(task.options)):
                return _needs_home(number, f"a task with {option}")
            # A retry must still find the task that its first attempt created.
            if is_closed and table.tasks.get_by_id(task.id) is None:
                why = "it is retired" if groups.is_retired else f"{part.queue} is not spread here"
                return Rejected(Conflict.code, f"{TAKES_NO_TASKS}: {why} (group {number})")
    return None


def _needs_home(number: int, what: str) -> Rejected:
    return Rejected(InvalidRequest.code, f"this is group {number}; {what} needs the home group")


def _check_in_home_group(table: Table, command: Command) -> Rejected | None:
    for task_id in _routed_ids(table.groups, command):
        group = table.groups.other_group(task_id)
        if group is not None and table.tasks.get_by_id(task_id) is None:
            return Rejected(InvalidRequest.code, other_group_error(task_id, group).message)
    return None


def _routed_ids(groups: Groups, command: Command) -> Iterator[bytes]:
    """Yield the ids by which a client should have chosen the group for a command."""
    if isinstance(command, Enqueue | EnqueueParts):
        for part in _parts(command):
            if part.queue in groups.revisions:
                yield from [x.id for x in part.tasks if not (x.options and home_option(x.options))]
    elif isinstance(command, Cancel | Confirm):
        yield from command.ids
    elif isinstance(command, Edit | Signal | RequestCancel | RetryTask | Erase):
        yield command.id


def _parts(command: Command) -> Sequence[Enqueue | EnqueuePart]:
    if isinstance(command, Enqueue):
        return (command,)
    if isinstance(command, Ack | EndRuns):
        return follow_ups_of(command)
    if isinstance(command, EnqueueParts):
        return command.parts
    return command.follow_ups if isinstance(command, Checkpoint) else ()


def _check_queue_command(
    groups: Groups, command: SetQueue | DeleteQueue | Sweep
) -> Rejected | None:
    queue = command.filter.queue if isinstance(command, Sweep) else command.queue
    is_spread = queue in groups.revisions
    if isinstance(command, Sweep):
        may_be_spread = is_spread or (queue is None and bool(groups.revisions))
        is_move = command.action is SweepAction.MOVE and command.to_queue is not None
        if is_move and may_be_spread and command.to_queue not in groups.revisions:
            return Rejected(
                Conflict.code,
                "the tasks of a spread queue can move only to another spread queue; to move other "
                "tasks, name their queue",
            )
        if command.until == command.after + 1:  # This is how a client retries a single task.
            return None
    elif isinstance(command, SetQueue):
        if groups.number:
            return _needs_home(groups.number, "a change of settings")
        changes = command.changes
        if is_spread and (changes.concurrency or changes.rate or changes.expires_unused_ms):
            return Rejected(
                Conflict.code,
                f"queue {queue} is spread, so it cannot have a concurrency, a rate or an expiry: "
                "each group would enforce it separately",
            )
    is_unaware = type(command) in (SetQueue, DeleteQueue, Sweep) or (
        isinstance(command, ChosenSweep) and not command.is_group_sweep
    )
    if is_spread and is_unaware and _has_live_groups(groups):
        return Rejected(
            Conflict.code,
            f"queue {queue} {NEEDS_ALL_GROUPS}, and this request would reach only one of them; "
            "use a current client or the command line",
        )
    return None


def _has_live_groups(groups: Groups) -> bool:
    return any([each.state is not GroupState.RETIRED for each in groups.extra.values()])
