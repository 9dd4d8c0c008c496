"""Decides which groups a call concerns, and executes it there."""

from collections.abc import Mapping
from typing import Final

from msgspec import structs

from raftq.client.groups import by_task, history, paging, settings, totals
from raftq.client.groups.directory import Directory
from raftq.client.transport.fail_fast import full_timeout, may_fail_fast
from raftq.protocol.calls import Call
from raftq.protocol.commands import GroupSweep, Sweep
from raftq.protocol.operations import Routing, calls_with
from raftq.protocol.replies import Done, Enqueued, Swept

_ACROSS_GROUPS: Final[Mapping[type, by_task.Handler]] = {
    **history.HANDLERS,
    **paging.HANDLERS,
    **settings.HANDLERS,
    **totals.HANDLERS,
}
if _unmatched := _ACROSS_GROUPS.keys() ^ calls_with(Routing.ALL):
    raise TypeError(f"a call has a handler exactly if it has Routing.ALL; check {_unmatched}")


def is_routed(call: Call) -> bool:
    """Return whether a call may concern any group besides the home group."""
    return type(call) in _ACROSS_GROUPS or by_task.names_extra_group(call)


async def route(
    directory: Directory, call: Call, timeout: float, home_reply: object | None = None
) -> object:
    """Execute a call for which `is_routed` holds.

    `home_reply` is what the home group answered while the client did not know of other groups.
    """
    if isinstance(home_reply, Enqueued | Done):
        return home_reply  # The home group rejects such a call unless it is the only one concerned.
    await directory.confirm(timeout)
    if not directory.has_groups:  # Another cluster has taken over the home group's addresses.
        return await directory.home.call(call, timeout) if home_reply is None else home_reply
    if isinstance(call, Sweep) and isinstance(home_reply, Swept):
        return await paging.continue_sweep(directory, call, home_reply, timeout, directory.home)
    if (handler := _ACROSS_GROUPS.get(type(call))) is None:
        directory.keep_fresh(all_groups=False)
        handler = by_task.HANDLERS[type(call)]
        if not may_fail_fast(call):
            with full_timeout():  # The call may have to read the table first.
                return await handler(directory, call, timeout)
    return await handler(directory, call, timeout)


class GroupTransport:
    """Sends every call to one group. The client that owns the directory owns the connections."""

    def __init__(self, directory: Directory, number: int) -> None:
        self._directory = directory
        self._number = number

    @property
    def is_closed(self) -> bool:
        return self._directory.home.transport.is_closed

    @property
    def is_connected(self) -> bool:
        group = self._directory.known(self._number)
        return group is not None and group.transport.is_connected

    async def call(self, call: Call, timeout: float) -> object:
        group = await self._directory.require(self._number, timeout)
        if type(call) is Sweep and self._directory.has_groups:
            call = GroupSweep(*structs.astuple(call))
        return await group.call(call, timeout)

    async def close(self) -> None:
        pass
