"""Ask every node and every Raft group for its state, and collect the findings.

A node that does not answer is a finding too, and so is a problem with how the groups fit together.
"""

import asyncio
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

from msgspec import structs

from raftq.cli import output
from raftq.cli.inputs.config_file import client_settings
from raftq.client import AsyncClient, Consistency, QueueStatus, RaftqError, RequestError
from raftq.client.groups.membership import table_if_running
from raftq.client.transport.connection import open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.endpoints import parse_addresses
from raftq.client.transport.identity import ADDRESS_MAP_ADVICE, other_cluster
from raftq.common.addresses import Address, address_text, parse_address
from raftq.protocol.auth.credentials import RENEWAL_ADVICE
from raftq.protocol.calls import ClusterCall
from raftq.protocol.diagnosis import RESTORE_EFFECT, SILENT, combined_findings, subject_of
from raftq.protocol.errors import Forbidden
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.groups import GroupEntry, GroupState, GroupTable
from raftq.protocol.placement import HOME
from raftq.protocol.replies import ClusterStatus, Finding

_STEP_SECONDS: Final = 2.0
_REPLICATION_SECONDS: Final = 0.5
"""How long a follower that keeps up may take to apply what the leader has committed."""
_ADVICE: Final = {
    "has expired": RENEWAL_ADVICE,
    "certificate is not valid for": "use an address in the node's certificate; on a host from "
    "`raftq host init`, `raftq host renew --name` adds one, and `raftq host move` changes it",
    "certificate": "`raftq config show` shows which CA is trusted",
    "refused": "start that node; if it exits again, the last line of its log has the reason",
    "": "`raftq config show` shows the addresses and the token in use",
}
"""Advice by a substring of the error message. The first match is used."""
_NO_ANSWER: Final = "no_answer"
UNAVAILABLE: Final = "group_unavailable"


class Survey(NamedTuple):
    answers: list[ClusterStatus]
    findings: list[Finding]


async def survey(addresses: str, nodes: Sequence[str] = (), cluster_id: str = "") -> Survey:
    """Query `nodes` or else the configured ones, and then any other members that they report.

    `cluster_id` is that of the cluster which advertised `nodes`.
    """
    settings = client_settings(addresses, os.environ)
    secrets = settings.dial_settings(os.environ)
    given = parse_addresses(nodes or settings.addresses.value or "")
    responses = await asyncio.gather(
        *(_query_node(address, secrets, cluster_id) for address in given)
    )
    answers = [response for response in responses if isinstance(response, ClusterStatus)]
    queried = list(zip(given, responses, strict=True))
    remaining = {node.id: node.native_address for answer in answers for node in answer.nodes}
    for answer in answers:
        remaining.pop(answer.node, None)
    if answers and not remaining and not nodes and settings.addresses.origin == "default":
        # The default assumes three nodes, but this cluster has fewer.
        queried = [(address, response) for address, response in queried if response in answers]
    further = {parse_addresses(native)[0] for native in remaining.values() if native} - set(given)
    if len(cluster_ids := {answer.cluster_id for answer in answers} - {""}) == 1:
        (cluster_id,) = cluster_ids
    responses = await asyncio.gather(
        *(_query_node(node, secrets, cluster_id) for node in sorted(further))
    )
    queried = [*queried, *zip(sorted(further), responses, strict=True)]
    responses = await _requery_silent(queried, secrets, cluster_id)
    answers = [response for response in responses if isinstance(response, ClusterStatus)]
    findings = [*_split_findings(answers), *combined_findings(answers), *_ca_notes(answers)]
    by_address = {address: last for (address, _), last in zip(queried, responses, strict=True)}
    findings += _address_findings(by_address)
    return Survey(answers, list(dict.fromkeys(findings)))


def _address_findings(responses: Mapping[Address, ClusterStatus | Finding]) -> Iterator[Finding]:
    """Report the addresses that did not answer, but never advise starting a node that has left.

    An address that no member advertises is harmless, unless the client reaches the members by
    other addresses than the advertised ones. Then it may be that of a broken proxy or tunnel.
    """
    answers = {address: x for address, x in responses.items() if isinstance(x, ClusterStatus)}
    leaders = [answer for answer in answers.values() if answer.leader == answer.node]
    members = leaders[0].nodes if len(leaders) == 1 else []
    advertised = {parse_address(node.native_address) for node in members if node.native_address}
    unknown_hosts = {parse_address(x.peer_address)[0] for x in members if not x.native_address}
    is_direct = advertised >= answers.keys()
    have_all_answered = {x.id for x in members} <= {answer.node for answer in answers.values()}
    can_tell = bool(members) and (is_direct or have_all_answered)
    for address, response in responses.items():
        if isinstance(response, ClusterStatus):
            continue
        is_listed = address in advertised or address[0] in unknown_hosts
        if can_tell and response.code == _NO_ANSWER and not is_listed:
            yield Finding(
                "outdated_address",
                f"{response.text}; no member advertises that address",
                "if its node was removed or has moved, delete it from the addresses; on a host "
                "from `raftq host init`, `raftq host add` does that",
                is_note=is_direct,
            )
        else:
            yield response


async def _requery_silent(
    queried: Sequence[tuple[Address, ClusterStatus | Finding]],
    secrets: ClientCredentials,
    cluster_id: str,
) -> list[ClusterStatus | Finding]:
    """Return the responses, with a later one from each node that answers us but not the leader.

    Under load every follower is slightly behind. One that soon reaches the leader's earlier commit
    index is not catching up: its responses are being lost.
    """
    silent = {
        subject_of(finding)
        for _, response in queried
        if isinstance(response, ClusterStatus)
        for finding in response.findings
        if finding.code == SILENT
    }

    async def latest(address: Address, first: ClusterStatus | Finding) -> ClusterStatus | Finding:
        if isinstance(first, Finding) or first.node not in silent:
            return first
        await asyncio.sleep(_REPLICATION_SECONDS)
        return await _query_node(address, secrets, cluster_id)

    return await asyncio.gather(*(latest(address, response) for address, response in queried))


def is_foreign(status: ClusterStatus, cluster_id: str) -> bool:
    """Unlike other calls, a diagnosis must include the nodes that have no cluster id yet."""
    return bool(cluster_id) and status.cluster_id not in ("", cluster_id)


async def _query_node(
    address: Address, secrets: ClientCredentials, cluster_id: str
) -> ClusterStatus | Finding:
    try:
        connection, _ = await open_connection(
            address, "raftq-cli", _STEP_SECONDS, credentials=secrets
        )
        with closing(connection):
            asked = connection.call(ClusterCall(), int(_STEP_SECONDS * 1_000))
            status = cast(ClusterStatus, await asyncio.wait_for(asked, _STEP_SECONDS))
    except (RaftqError, TimeoutError) as error:
        text, where = str(error) or "no answer", address_text(address)
        advice = next(hint for fragment, hint in _ADVICE.items() if fragment in text)
        code = "forbidden" if isinstance(error, Forbidden) else _NO_ANSWER
        return Finding(code, text if where in text else f"{where}: {text}", advice)
    if is_foreign(status, cluster_id):
        reason = other_cluster(status.cluster_id, cluster_id)
        advice = f"{ADDRESS_MAP_ADVICE}; otherwise, run `raftq doctor` with every member's address"
        return Finding("split", f"{address_text(address)} is advertised, but {reason}", advice)
    return status


def _split_findings(answers: Iterable[ClusterStatus]) -> Iterator[Finding]:
    clusters = {(answer.node, answer.cluster_id[:8]) for answer in answers if answer.cluster_id}
    if len({cluster for _, cluster in clusters}) > 1:
        which = ", ".join(f"{node} to {cluster}" for node, cluster in sorted(clusters))
        advice = (
            "`raftq backup take` each, stop all, and `raftq restore` the right one for all members"
            ", which loses the tasks of the others"
        )
        yield Finding("split", f"the nodes belong to different clusters: {which}", advice)


def _ca_notes(answers: Iterable[ClusterStatus]) -> Iterator[Finding]:
    """Note a replacement of the CA that some nodes have not finished."""
    trusted = {x.node: set(x.certificates.trusted) for x in answers if x.certificates}
    shared = {
        ca for cas in trusted.values() for ca in cas if all(ca in x for x in trusted.values())
    }
    if nodes := sorted(node for node, cas in trusted.items() if cas != shared):
        yield Finding(
            "cas_differ",
            f"a CA that other nodes do not trust is trusted by {', '.join(nodes)}",
            "if you are replacing the CA, finish the current phase on every host; "
            "see docs/operating/credentials.md",
            is_note=True,
        )


def finding_text(finding: Finding) -> str:
    """Format a finding with its advice on a second line."""
    text = f"note: {finding.text}" if finding.is_note else finding.text
    return f"{text}\n  {finding.advice}" if finding.advice else text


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
        listed = list(self.entry.addresses) if self.entry else []
        if self.status is None:
            return listed
        known = [node.native_address for node in self.status.nodes if node.native_address]
        if self.leader is None and len(known) < len(self.status.nodes):
            return list(dict.fromkeys(known + listed))  # The node may be cut off since its start.
        return known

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
    """Add a force-retired group's queues to its report, if the group is still running."""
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


def in_group(finding: Finding, number: int) -> Finding:
    """Name the group in a finding, and in the `cluster` and `quota` commands of its advice."""
    advice = re.sub(r"(`raftq (?:cluster|quota) [^`]*)`", rf"\1 --group {number}`", finding.advice)
    prefix = f"group {number}: "
    return structs.replace(finding, text=prefix + finding.text.removeprefix(prefix), advice=advice)


def installation_findings(reports: Sequence[GroupReport]) -> Iterator[Finding]:
    for group in reports:
        for finding in (*_entry_findings(group, reports[0]), *_leader_findings(group, reports)):
            yield in_group(finding, group.number)


def _entry_findings(group: GroupReport, home: GroupReport) -> Iterator[Finding]:
    if (entry := group.entry) is None:
        return
    add = f"raftq group add {','.join(entry.addresses)}"
    retire = f"`raftq group retire {group.number}`"
    if entry.state is GroupState.RETIRED:
        yield from _abandoned_findings(group, add, retire)
        return
    if entry.state is GroupState.JOINING:
        yield Finding("group_joining", "it has not finished joining", f"`{add}`, or {retire}")
        return
    if group.error is not None:
        code = group.error.code if isinstance(group.error, RequestError) else UNAVAILABLE
        advice = "its tasks were not checked; start a majority of its nodes"
        text = output.error_sentence(group.error)
        yield Finding(code, text, advice if code == UNAVAILABLE else "")
    if group.status is None or group.table is None or home.table is None:
        return
    is_draining = entry.state is GroupState.DRAINING
    if group.table.is_retired:
        drain = "" if is_draining else f"`raftq group drain {group.number}`, and then "
        text = f"it is retired, but the home group lists it as {entry.state}"
        yield Finding("group_retired", text, drain + retire)
        return
    if is_draining and group.unfinished is not None:
        text = f"it is draining, and has {output.counted(group.unfinished, 'task')} left"
        yield Finding("group_draining", text, f"when none is left: {retire}", is_note=True)
    if group.status.cluster_id != entry.cluster_id:
        advice = f"`{add} --force`; {RESTORE_EFFECT}"
        yield Finding("group_restored", "it was restored from a backup", advice)
        return  # That command also copies the settings.
    unlisted = ", ".join(sorted(set(group.addresses) - set(entry.addresses)))
    if unlisted and not is_draining:  # `group add` would open it again.
        yield Finding("group_moved", f"the home group does not list {unlisted}", f"`{add}`")
    copy = f"`{add}` copies them" + ("; then drain the group again" if is_draining else "")
    yield from _queue_findings(group, group.table, home.table, copy)


def _abandoned_findings(group: GroupReport, add: str, retire: str) -> Iterator[Finding]:
    """Report a force-retired group that still answers. `add` and `retire` are shell commands."""
    if group.unfinished is not None:  # None means that its queues could not be read.
        tasks = output.counted(group.unfinished, "task")
        text = f"it was retired by force, but is running; it has {tasks} that no worker will run"
        if group.unfinished:
            fix = f"to run them: `{add}`, and then drain and retire it; otherwise stop its nodes"
        else:
            fix = f"{retire} closes it"
        yield Finding("group_abandoned", text, fix)


def _queue_findings(
    group: GroupReport, own: GroupTable, home: GroupTable, copy: str
) -> Iterator[Finding]:
    for wanted in home.queues:
        # A missing copy is harmless: the group takes no tasks until a worker has copied it.
        if (held := own.spread(wanted.queue)) and not held.has_values_of(wanted):
            text = f"the settings of queue {wanted.queue} differ from those of the home group"
            if held.settings.paused != wanted.settings.paused:
                text += f": it is {'' if held.settings.paused else 'not '}paused here"
            yield Finding("group_settings", text, copy)
    for queue in group.queues or ():
        if home.spread(queue.queue) is None and (left := unfinished_in(queue)):
            tasks = output.counted(left, "task")
            text = f"queue {queue.queue} has {tasks} here, but the home group does not spread it"
            purge = f"raftq queue purge {queue.queue} --address {','.join(group.addresses)}"
            advice = f"start a worker that declares it in `spread`, or cancel them with `{purge}`"
            yield Finding("group_queue", text, advice)


def _leader_findings(group: GroupReport, reports: Sequence[GroupReport]) -> Iterator[Finding]:
    preferred, prefer = group.preferred_leader, f"raftq group prefer {group.number}"
    if group.status and preferred and preferred not in [node.id for node in group.status.nodes]:
        text = f"its preferred leader {preferred} is not a member"
        yield Finding("preferred_leader", text, f"`{prefer} --none`", is_note=True)
    # Only the later of two groups is asked to move.
    host, better = group.leader_host, best_leader(group, reports)
    earlier = [x.number for x in reports if x.leader_host == host and x.number < group.number]
    if host and earlier and better and group.hosts[better] != host:
        text = f"its leader shares the host {host} with the leader of group {earlier[0]}"
        yield Finding("leaders_share_host", text, f"`{prefer} {better}`", is_note=True)
