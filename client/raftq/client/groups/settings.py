"""Keeps the settings of spread queues equal in all groups.

A change is written to the home group, which gives it a revision, and is then copied. A group keeps
the highest revision, so concurrent changes converge. A call succeeds only if every group has its
change or a later one, and repeating a call that failed halfway completes it.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final, cast

from raftq.client.groups.by_task import Handler, from_all
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.protocol.calls import QueueCall, QueuesCall
from raftq.protocol.commands import DeleteQueue, GroupDeleteQueue, GroupSetQueue, SetQueue
from raftq.protocol.errors import CommitTimeout, Conflict, ErrorReason, RaftqError, UnavailableError
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.groups import CopySettings, GroupState, SpreadSettings
from raftq.protocol.options import QueueChanges
from raftq.protocol.replies import Done, QueueList, QueueStatus


async def copy_settings(
    directory: Directory, group: RaftGroup, wanted: SpreadSettings, timeout: float
) -> None:
    """Make sure that a group has these settings of the home group, or later ones."""
    queue = wanted.queue
    while not cast(Done, await group.call(CopySettings(wanted), timeout)).is_changed:
        held = (await directory.read(group, timeout)).spread(queue)
        if held is None or held.has_values_of(wanted):
            return
        latest = (await directory.refresh(timeout)).spread(queue)
        if latest is None or wanted.revision < held.revision <= latest.revision:
            return
        # The group has a revision that the home group lost when it was restored.
        await directory.home.call(GroupSetQueue(queue, QueueChanges(), held.revision + 1), timeout)
        if (latest := (await directory.refresh(timeout)).spread(queue)) is None:
            return
        wanted = latest


async def delete_leftover_queues(
    directory: Directory, group: RaftGroup, missed_deletions: bool, timeout: float
) -> None:
    """Delete the empty queues of a restored or re-added group that the home group has deleted.

    A queue that only the group's table lists is normally kept, because the home group may have lost
    it in a restore instead of deleting it. With `missed_deletions`, it is deleted too: the group
    received no deletions while it was retired, so its table proves nothing.
    """
    queues = cast(QueueList, await group.call(QueuesCall(), timeout)).queues
    group_table = await directory.read(group, timeout)
    home_table = await directory.refresh(timeout)
    for name in [status.queue for status in queues if home_table.spread(status.queue) is None]:
        if missed_deletions or group_table.spread(name) is None:
            with suppress(Conflict):  # It has tasks, which `raftq doctor` reports.
                await group.call(GroupDeleteQueue(name), timeout)


def _unretired(directory: Directory) -> list[RaftGroup]:
    return [group for group in directory.all[1:] if group.state is not GroupState.RETIRED]


async def _if_only_home(
    directory: Directory, call: SetQueue | DeleteQueue, timeout: float
) -> object | None:
    """Execute a call at home, or return None if it needs all groups."""
    try:
        return await directory.home.call(call, timeout)
    except Conflict as error:
        if not error.has_reason(ErrorReason.NEEDS_ALL_GROUPS):
            raise
        return None


async def _set_queue(directory: Directory, call: SetQueue, timeout: float) -> object:
    if (reply := await _if_only_home(directory, call, timeout)) is not None:
        return reply
    reply = await directory.home.call(GroupSetQueue(call.queue, call.changes), timeout)

    async def copy(group: RaftGroup, wanted: SpreadSettings) -> None:
        is_joining = group.state is GroupState.JOINING
        try:
            await copy_settings(directory, group, wanted, timeout)
        except Conflict:
            if not is_joining:  # One that has not joined yet receives the settings afterwards.
                raise

    try:
        if (wanted := (await directory.refresh(timeout)).spread(call.queue)) is not None:
            await from_all([copy(group, wanted) for group in _unretired(directory)])
    except UnavailableError as error:
        raise _partly_changed(error) from None
    return reply


def _partly_changed(error: UnavailableError) -> CommitTimeout:
    return CommitTimeout(f"not all groups have the change yet; repeat it ({error})", **error.facts)


async def _delete_queue(directory: Directory, call: DeleteQueue, timeout: float) -> object:
    if (reply := await _if_only_home(directory, call, timeout)) is not None:
        return reply
    await directory.refresh(timeout)
    await from_all([_check_is_empty(group, call.queue, timeout) for group in directory.live])
    deletion = GroupDeleteQueue(call.queue)
    try:
        await from_all([group.call(deletion, timeout) for group in _unretired(directory)])
        return await directory.home.call(deletion, timeout)
    except UnavailableError as error:
        raise _partly_changed(error) from None
    except Conflict:
        # A new task or a schedule keeps the queue in use, and a group without it rejects its tasks.
        with suppress(RaftqError):  # The queue's workers then copy the settings.
            if (kept := (await directory.refresh(timeout)).spread(call.queue)) is not None:
                await from_all(
                    [copy_settings(directory, group, kept, timeout) for group in directory.live[1:]]
                )
        raise


async def _check_is_empty(group: RaftGroup, queue: str, timeout: float) -> None:
    """Raise the Conflict with which a group would reject a deletion, before others execute it."""
    counts = cast(QueueStatus, await group.call(QueueCall(queue), timeout)).counts
    if left := sum(count for state, count in counts.items() if state not in TERMINAL_STATES):
        text = f"queue {queue} has unfinished or dead tasks ({left}); cancel or move them first"
        raise group.named(Conflict(text))


HANDLERS: Final[Mapping[type, Handler]] = {SetQueue: _set_queue, DeleteQueue: _delete_queue}
