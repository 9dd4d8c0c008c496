"""Adds, drains and retires groups. Every step is idempotent, so each procedure can be repeated."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, cast

from msgspec import structs

from raftq.client.groups import abandoned
from raftq.client.groups.by_task import from_all
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.groups.settings import copy_settings, delete_leftover_queues
from raftq.common.addresses import address_text
from raftq.protocol import limits
from raftq.protocol.calls import ClusterCall, QueuesCall
from raftq.protocol.diagnosis import RESTORE_EFFECT
from raftq.protocol.errors import Conflict, InvalidRequest, RaftqError
from raftq.protocol.groups import (
    ADDRESSES_MAX,
    GroupEntry,
    GroupsCall,
    GroupState,
    GroupTable,
    JoinGroup,
    PreferLeader,
    PutGroup,
    RetireGroup,
)
from raftq.protocol.placement import HOME
from raftq.protocol.replies import ClusterStatus, QueueList

_POLL_SECONDS: Final = 0.1
_CLOCK_MARGIN: Final = 1.1
"""Allows for a client whose clock runs more slowly than the operator's."""
_SHORT_SECONDS: Final = 1.0
"""The time limit for asking a group that is probably gone."""


async def add(
    directory: Directory, addresses: Sequence[str], force: bool, timeout: float, number: int | None
) -> GroupEntry:
    """List a cluster as joining, give it its number, copy the settings, and open it.

    A change of settings either sees the listed group, or is complete before the copy is made.
    """
    if number is not None and not HOME < number < limits.GROUPS_MAX:
        raise InvalidRequest(f"number is {number}; expected 1 to {limits.GROUPS_MAX - 1}")
    cluster = directory.connect_to(HOME, addresses)
    try:
        view = cast(GroupTable, await cluster.call(GroupsCall(), timeout))
        status = await _founded(cluster, timeout)
        home = await _founded(directory.home, timeout)
        if status.cluster_id == home.cluster_id:
            raise Conflict("these are the home group's addresses; start a new cluster for a group")
        await _check_can_join(cluster, view, timeout)
        table = await directory.refresh(timeout)
        old = _listed_entry(table, view, status.cluster_id, force)
        number = _number_for(table, home, view.number or (old.number if old else HOME), number)
        is_replacement = old is not None and old.cluster_id != status.cluster_id
        if old is not None and is_replacement:
            await _check_is_stopped(directory, old, timeout)
        advertised = [node.native_address for node in status.nodes if node.native_address]
        was_live = old is not None and old.state in (GroupState.OPEN, GroupState.DRAINING)
        entry = GroupEntry(
            number,
            status.cluster_id,
            list(dict.fromkeys([*advertised, *addresses]))[:ADDRESSES_MAX],
            old.state if old and was_live else GroupState.JOINING,
            [node.http_address for node in status.nodes if node.http_address][:ADDRESSES_MAX],
        )
        installation = table.installation or view.installation or home.cluster_id
        await directory.home.call(PutGroup(installation, entry, old), timeout)
        await cluster.call(JoinGroup(installation, number), timeout)
    finally:
        await cluster.transport.close()
    table = await directory.refresh(timeout)
    group = await directory.require(number, timeout)
    # The group may run tasks as soon as it has one copy, and their follow-ups need the others.
    await from_all([copy_settings(directory, group, spread, timeout) for spread in table.queues])
    if view.number:
        missed_deletions = old is not None and not was_live
        await delete_leftover_queues(directory, group, missed_deletions, timeout)
    if is_replacement and entry.state is GroupState.DRAINING:
        return entry
    return await _change(directory, table, entry, GroupState.OPEN, timeout)


async def drain(directory: Directory, number: int, timeout: float) -> GroupEntry:
    table, entry = await _find(directory, number, timeout)
    if entry.state is not GroupState.OPEN:
        return entry
    return await _change(directory, table, entry, GroupState.DRAINING, timeout)


async def retire(directory: Directory, number: int, force: bool, timeout: float) -> GroupEntry:
    """Close a group and list it as retired. With `force`, list it so even if it cannot be closed.

    Repeating this closes a group that was retired by force and has come back without tasks.
    """
    table, entry = await _find(directory, number, timeout)
    if entry.state is GroupState.OPEN:
        raise Conflict(f"group {number} is open; run `raftq group drain {number}` first")
    if entry.state is GroupState.JOINING:  # Clients send it no tasks.
        return await _change(directory, table, entry, GroupState.RETIRED, timeout)
    group, is_closed = await directory.require(number, timeout), False
    if force:
        with suppress(RaftqError):
            is_closed = await _close_if_running(directory, group, min(timeout, _SHORT_SECONDS))
    elif entry.state is GroupState.RETIRED:
        await _close_if_running(directory, group, timeout)
    else:
        await group.call(RetireGroup(), timeout)
    table, entry = await _find(directory, number, timeout)
    entry = await _change(directory, table, entry, GroupState.RETIRED, timeout)
    if force and not is_closed:
        await asyncio.sleep(abandoned.TRUST_SECONDS * _CLOCK_MARGIN)
    return entry


async def table_if_running(
    directory: Directory, group: RaftGroup, timeout: float
) -> GroupTable | None:
    """Return a group's own table of groups, or None if it does not answer promptly."""
    try:
        view = await directory.read(group, min(timeout, _SHORT_SECONDS))
    except RaftqError:
        return None
    # Another installation may be using its addresses by now.
    home_view = directory.home.view
    if home_view is None or view.installation != home_view.installation:
        return None
    return view


async def _close_if_running(directory: Directory, group: RaftGroup, timeout: float) -> bool:
    """Return whether a group answered and is now closed. Raises Conflict if it has tasks."""
    if await table_if_running(directory, group, timeout) is None:
        return False
    try:
        await group.call(RetireGroup(), timeout)
    except Conflict:
        addresses = ",".join(map(address_text, group.endpoints.seeds))
        raise Conflict(
            f"group {group.number} was retired by force, but is running and has tasks; run them "
            f"with `raftq group add {addresses}`, or stop its nodes"
        ) from None
    return True


async def _find(directory: Directory, number: int, timeout: float) -> tuple[GroupTable, GroupEntry]:
    if number == HOME:
        raise InvalidRequest("the home group cannot be drained or retired")
    table = await directory.refresh(timeout)
    if (entry := table.entry(number)) is None:
        raise InvalidRequest(f"there is no group {number}; `raftq group list` shows them")
    return table, entry


async def _change(
    directory: Directory, table: GroupTable, old: GroupEntry, state: GroupState, timeout: float
) -> GroupEntry:
    new = structs.replace(old, state=state)
    await directory.home.call(PutGroup(table.installation, new, old), timeout)
    await directory.refresh(timeout)
    return new


async def _founded(group: RaftGroup, timeout: float) -> ClusterStatus:
    """Return a cluster's status, once the responding node has applied the entry with its id."""
    for _ in range(int(timeout / _POLL_SECONDS) + 1):
        status = cast(ClusterStatus, await group.call(ClusterCall(), timeout))
        if status.cluster_id:
            return status
        await asyncio.sleep(_POLL_SECONDS)
    raise Conflict("the cluster has not elected its first leader; start all of its nodes")


async def _check_can_join(cluster: RaftGroup, view: GroupTable, timeout: float) -> None:
    """Reject an unsuitable cluster before it takes up a number."""
    if view.is_retired:
        raise Conflict(f"this is the retired group {view.number}; start it again with no data")
    if view.number:
        return
    if view.installation or cast(QueueList, await cluster.call(QueuesCall(), timeout)).queues:
        raise Conflict(
            "this cluster has been used; a new group needs empty data directories, so start other "
            "nodes, because emptying this cluster deletes its tasks"
        )
    # A new cluster takes group commands once every member has responded to its leader.
    no_change = PreferLeader(view.preferred_leader)
    for _ in range(int(timeout / _POLL_SECONDS)):
        with suppress(Conflict):
            await cluster.call(no_change, timeout)
            return
        await asyncio.sleep(_POLL_SECONDS)
    await cluster.call(no_change, timeout)


def _listed_entry(
    table: GroupTable, view: GroupTable, cluster_id: str, force: bool
) -> GroupEntry | None:
    """Return the entry that a cluster already has in the home group's table."""
    if table.number:
        raise Conflict(f"this client is connected to group {table.number}, not to the home group")
    if not view.number:
        return next((entry for entry in table.groups if entry.cluster_id == cluster_id), None)
    if table.installation not in ("", view.installation):
        raise Conflict(f"this cluster is group {view.number} of another installation")
    old = table.entry(view.number)
    if not force and (not table.installation or (old and old.cluster_id != cluster_id)):
        raise Conflict(
            f"this cluster is a group {view.number} that the home group does not know; if one of "
            f"them was restored from a backup, add it with --force; {RESTORE_EFFECT}"
        )
    return old


async def _check_is_stopped(directory: Directory, old: GroupEntry, timeout: float) -> None:
    """Reject a second cluster with the number of one that is still running."""
    listed = directory.connect_to(old.number, old.addresses)
    try:
        status = cast(ClusterStatus, await listed.call(ClusterCall(), min(timeout, _SHORT_SECONDS)))
    except RaftqError:
        return
    finally:
        await listed.transport.close()
    if status.cluster_id == old.cluster_id:
        raise Conflict(
            f"another cluster is running as group {old.number} at {','.join(old.addresses)}; stop "
            "all of its nodes first, because two groups with one number grant the same tokens"
        )


def _number_for(table: GroupTable, home: ClusterStatus, current: int, wanted: int | None) -> int:
    """Return the number that a joining group already has, else `wanted`, else the next free one."""
    if current:  # 0 means that the cluster has no group number yet.
        if wanted not in (None, current):
            raise Conflict(f"this cluster is already group {current}; add it without --number")
        return current
    if wanted is not None:
        if table.entry(wanted) is not None:
            raise Conflict(f"there is a group {wanted} already; a number is never used twice")
        return wanted
    if _may_lack_groups(table, home):
        listed = ", ".join(str(entry.number) for entry in table.groups) or "none"
        raise Conflict(
            "the home group was restored from a backup, so it may not list every group (it lists "
            f"{listed}); first add the groups that are missing with --force, and then add this "
            "one with --number N, where N is a number that no group has ever had"
        )
    number = max([HOME, *(entry.number for entry in table.groups)]) + 1
    if number >= limits.GROUPS_MAX:
        raise Conflict(f"an installation has at most {limits.GROUPS_MAX} groups, retired or not")
    return number


def _may_lack_groups(table: GroupTable, home: ClusterStatus) -> bool:
    """Return whether groups may have been added to an earlier cluster of this home group."""
    is_successor = table.installation not in ("", home.cluster_id)
    return is_successor or home.applied_index >= limits.RESTORED_INDEX_MIN
