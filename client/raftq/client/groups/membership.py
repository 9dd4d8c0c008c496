"""Adds, drains and retires groups. Every step is idempotent, so each procedure can be repeated."""

import asyncio
from collections.abc import Sequence
from typing import Final, cast

from msgspec import structs

from raftq.client.groups.directory import Directory, RaftGroup
from raftq.client.groups.settings import copy_settings
from raftq.protocol import limits
from raftq.protocol.calls import ClusterCall, QueuesCall
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.groups import (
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
_ADDRESSES_MAX: Final = 16


async def add(
    directory: Directory, addresses: Sequence[str], force: bool, timeout: float
) -> GroupEntry:
    """List a cluster as joining, give it its number, copy the settings, and open it.

    A change of settings either sees the listed group, or is complete before the copy is made.
    """
    cluster = directory.connect_to(HOME, addresses)
    try:
        view = cast(GroupTable, await cluster.call(GroupsCall(), timeout))
        status = await _founded(cluster, timeout)
        home_id = (await _founded(directory.home, timeout)).cluster_id
        if status.cluster_id == home_id:
            raise Conflict("these are the home group's addresses; start a new cluster for a group")
        await _check_can_join(cluster, view, timeout)
        table = await directory.refresh(timeout)
        old = _listed_entry(table, view, status.cluster_id, force)
        number = view.number or (old.number if old else _next_number(table))
        advertised = [each.native_address for each in status.nodes if each.native_address]
        was_live = old is not None and old.state in (GroupState.OPEN, GroupState.DRAINING)
        entry = GroupEntry(
            number,
            status.cluster_id,
            list(dict.fromkeys([*advertised, *addresses]))[:_ADDRESSES_MAX],
            old.state if old and was_live else GroupState.JOINING,
            [each.http_address for each in status.nodes if each.http_address][:_ADDRESSES_MAX],
        )
        installation = table.installation or view.installation or home_id
        await directory.home.call(PutGroup(installation, entry, old), timeout)
        await cluster.call(JoinGroup(installation, number), timeout)
    finally:
        await cluster.transport.close()
    table = await directory.refresh(timeout)
    group = await directory.require(number, timeout)
    for settings in table.queues:
        await copy_settings(directory, group, settings, timeout)
    return await _change(directory, table, entry, GroupState.OPEN, timeout)


async def drain(directory: Directory, number: int, timeout: float) -> GroupEntry:
    table, entry = await _find(directory, number, timeout)
    if entry.state is not GroupState.OPEN:
        return entry
    return await _change(directory, table, entry, GroupState.DRAINING, timeout)


async def retire(directory: Directory, number: int, force: bool, timeout: float) -> GroupEntry:
    table, entry = await _find(directory, number, timeout)
    if entry.state is GroupState.OPEN:
        raise Conflict(f"group {number} is open; run `raftq group drain {number}` first")
    if entry.state is GroupState.DRAINING and not force:
        await (await directory.require(number, timeout)).call(RetireGroup(), timeout)
        table, entry = await _find(directory, number, timeout)
    return await _change(directory, table, entry, GroupState.RETIRED, timeout)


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
        raise Conflict("this cluster has been used; a new group needs empty data directories")
    # A new cluster takes group commands once its leader has heard from every member.
    for left in range(int(timeout / _POLL_SECONDS), -1, -1):
        try:
            await cluster.call(PreferLeader(view.preferred_leader), timeout)
        except Conflict:
            if not left:
                raise
            await asyncio.sleep(_POLL_SECONDS)
        else:
            return


def _listed_entry(
    table: GroupTable, view: GroupTable, cluster_id: str, force: bool
) -> GroupEntry | None:
    """Return the entry that a cluster already has in the home group's table."""
    if table.number:
        raise Conflict(f"this client is connected to group {table.number}, not to the home group")
    if not view.number:
        return next((each for each in table.groups if each.cluster_id == cluster_id), None)
    if table.installation not in ("", view.installation):
        raise Conflict(f"this cluster is group {view.number} of another installation")
    old = table.entry(view.number)
    if not force and (not table.installation or (old and old.cluster_id != cluster_id)):
        raise Conflict(
            f"this cluster is a group {view.number} that the home group does not know; if one of "
            "them was restored from a backup, add it with --force"
        )
    return old


def _next_number(table: GroupTable) -> int:
    number = max([HOME, *(each.number for each in table.groups)]) + 1
    if number >= limits.GROUPS_MAX:
        raise Conflict(f"an installation has at most {limits.GROUPS_MAX} groups, retired or not")
    return number
