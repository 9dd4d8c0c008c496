"""Ask every Raft group of an installation for its state, and work out where leaders should be."""

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from raftq.client import AsyncClient, Consistency, QueueStatus, RaftqError
from raftq.client.groups.membership import table_if_running
from raftq.common.addresses import parse_address
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.groups import GroupEntry, GroupState, GroupTable
from raftq.protocol.placement import HOME
from raftq.protocol.replies import ClusterStatus


@dataclass(slots=True)
class GroupReport:
    """What one group has answered. The parts that it did not answer are None."""

    number: int
    entry: GroupEntry | None
    """The home group has no entry."""
    status: ClusterStatus | None = None
    table: GroupTable | None = None
    preferred_leader: str | None = None
    queues: list[QueueStatus] | None = None
    error: RaftqError | None = None
    hosts: dict[str, str] = field(default_factory=dict[str, str])
    """The host in each voter's advertised native address."""

    @property
    def state(self) -> GroupState:
        return self.entry.state if self.entry else GroupState.OPEN

    @property
    def leader(self) -> str | None:
        return self.status.leader if self.status else None

    @property
    def addresses(self) -> list[str]:
        """The members' native addresses or, if the group is silent, those that are listed."""
        if self.status is None:
            return list(self.entry.addresses) if self.entry else []
        return [node.native_address for node in self.status.nodes if node.native_address]

    @property
    def leader_host(self) -> str | None:
        """The host that leads once the group's preference has taken effect."""
        return self.hosts.get(self.preferred_leader or "") or self.hosts.get(self.leader or "")

    @property
    def unfinished(self) -> int | None:
        """The number of tasks that prevent retirement, which includes dead ones."""
        if self.queues is None:
            return None
        return sum(map(unfinished_in, self.queues))


def unfinished_in(queue: QueueStatus) -> int:
    return sum(count for state, count in queue.counts.items() if state not in TERMINAL_STATES)


async def survey_groups(client: AsyncClient, timeout: float) -> list[GroupReport]:
    """Return a report for each listed group, beginning with the one that the client addresses."""
    # A single node can list the groups if the home group has no quorum.
    has_leader = (await client.cluster()).leader is not None
    consistency = Consistency.LINEARIZABLE if has_leader else Consistency.STALE
    table = await client._directory.refresh(timeout, consistency)
    reports = [GroupReport(table.number, None), *(GroupReport(x.number, x) for x in table.groups)]
    await asyncio.gather(*(_ask(client, report, timeout) for report in reports))
    return reports


async def _ask_retired(client: AsyncClient, report: GroupReport, timeout: float) -> None:
    """Look for the tasks of a group that was retired by force. It is no error if it is gone."""
    group = await client._directory.require(report.number, timeout)
    table = await table_if_running(client._directory, group, timeout)
    if table is not None and not table.is_retired:
        with suppress(RaftqError):
            report.queues = await client.group(report.number).queues()


async def _ask(client: AsyncClient, report: GroupReport, timeout: float) -> None:
    if report.state is GroupState.RETIRED:
        await _ask_retired(client, report, timeout)
        return
    number = report.number if report.entry else HOME
    directory, group = client._directory, client.group(number)
    try:
        report.status = await group.cluster()
        voters = [node for node in report.status.nodes if node.is_voter and node.native_address]
        report.hosts = {node.id: parse_address(node.native_address)[0] for node in voters}
        report.table = await directory.read(await directory.require(number, timeout), timeout)
        report.preferred_leader = report.table.preferred_leader
        report.queues = await group.queues()
    except RaftqError as error:
        report.error = error


def best_leader(group: GroupReport, reports: Iterable[GroupReport]) -> str | None:
    """Return the voter on the host with the fewest leaders of other groups.

    The current choice wins a tie. Returns None if the addresses show no host to choose between.
    """
    others = [report for report in reports if report is not group]
    shared = {host for report in others for host in report.hosts.values()} & {*group.hosts.values()}
    if not shared or len({*group.hosts.values()}) < 2:
        return None
    leaders = Counter(report.leader_host for report in others)
    current = group.preferred_leader or group.leader
    return min(group.hosts, key=lambda node: (leaders[group.hosts[node]], node != current))
