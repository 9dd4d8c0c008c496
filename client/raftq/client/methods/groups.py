"""Methods that manage the Raft groups of an installation, and that enqueue spread tasks."""

from collections.abc import Sequence
from functools import partial

from msgspec import structs

from raftq.client.arguments.task_options import new_tasks
from raftq.client.arguments.times import Duration
from raftq.client.groups import membership
from raftq.client.methods.enqueue import EnqueueMethods
from raftq.client.transport.task_ids import moved_to
from raftq.client.transport.urls import parse_url
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.groups import GroupEntry, GroupTable, PreferLeader, SpreadQueue, SpreadSettings
from raftq.protocol.options import NewTask
from raftq.protocol.placement import home_option
from raftq.protocol.replies import Done, EnqueuedTask


class GroupMethods(EnqueueMethods):
    async def groups(self, *, timeout: Duration | None = None) -> GroupTable:
        """Return the extra Raft groups and the spread queues."""
        return await self._directory.refresh(self._seconds(timeout))

    async def add_group(
        self,
        addresses: str | Sequence[str],
        *,
        force: bool = False,
        number: int | None = None,
        timeout: Duration | None = None,
    ) -> GroupEntry:
        """Add an unused cluster as an extra group, and return its entry.

        Repeating this finishes an interrupted call, reopens a draining group or one that was
        retired by force, and updates a group's addresses and settings. The cluster must accept
        this client's token and CA.

        Args:
            addresses: The native addresses of any of the cluster's nodes.
            force: Accept a group although it or the home group was restored from a backup. A
                restored group that was draining continues to drain.
            number: The number of a new group, which no group may ever have had. Defaults to the
                next one. A restored home group requires it, because it may not list every group.

        Raises:
            Conflict: The cluster has been used, or belongs to another installation, or its number
                may be in use.
        """
        hosts = list(parse_url(addresses).hosts)
        return await membership.add(self._directory, hosts, force, self._seconds(timeout), number)

    async def drain_group(self, number: int, *, timeout: Duration | None = None) -> GroupEntry:
        """Stop sending new tasks to an extra group. Workers still run the tasks that it has."""
        return await membership.drain(self._directory, number, self._seconds(timeout))

    async def retire_group(
        self, number: int, *, force: bool = False, timeout: Duration | None = None
    ) -> GroupEntry:
        """Close a drained group forever. Its nodes can be stopped afterwards.

        Args:
            force: Retire the group even if it has tasks or does not answer. Use this only if it is
                lost: its tasks are abandoned. The call then takes about four seconds, after which
                no client that can reach the home group sends the group any work.

        Raises:
            Conflict: The group is open, or has unfinished or dead tasks.
        """
        return await membership.retire(self._directory, number, force, self._seconds(timeout))

    async def prefer_leader(self, node: str | None, *, timeout: Duration | None = None) -> bool:
        """Name the member that should lead whenever it is healthy; return whether that changed."""
        return (await self._call(PreferLeader(node), Done, timeout)).is_changed

    async def spread_queue(self, name: str, *, timeout: Duration | None = None) -> bool:
        """Declare a queue as spread, and return whether it is new. Workers do this when they start.

        Raises:
            Conflict: The queue has a concurrency, a rate or an expiry.
        """
        return (await self._call(SpreadQueue(SpreadSettings(name, 0)), Done, timeout)).is_changed

    async def enqueue_spread(
        self, queue: str, tasks: Sequence[NewTask | bytes], *, timeout: Duration | None = None
    ) -> list[EnqueuedTask]:
        """Enqueue tasks atomically in any group that shares the queue, as `App(spread=…)` does.

        The tasks get new ids, which name the group. Only a `Worker` with `spread` finds them there.

        Raises:
            InvalidRequest: A task has parents, or an option that needs the home group.
        """
        from raftq.client.groups.spreading import SpreadEnqueue  # Commands start sooner without it.

        new = new_tasks(tasks, self._ids.many)
        for options in [task.options for task in new if task.options is not None]:
            if option := home_option(options) or (options.depends_on and "depends_on"):
                raise InvalidRequest(f"{option} needs the home group; use enqueue_many")

        async def send(placed: list[NewTask], limit: float | None) -> list[EnqueuedTask]:
            shortest = limit and min(limit, self._seconds(timeout))
            return await self.enqueue_many(queue, placed, timeout=shortest or timeout)

        directory, call = self._directory, SpreadEnqueue([queue], skips_outages=True)
        while True:
            group = directory.choose([queue], len(new))
            placed = [structs.replace(x, id=moved_to(self.new_id(), group.number)) for x in new]
            made = await call.send_to(
                directory, group, partial(send, placed), self._seconds(timeout)
            )
            if made is not None:
                return made
