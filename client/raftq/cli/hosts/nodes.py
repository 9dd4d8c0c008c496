"""What the `raftq host` commands ask the nodes before and after they change a host's files."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from raftq.cli.checks.survey import survey, survey_groups
from raftq.cli.hosts.directory import address_of
from raftq.client import AsyncClient
from raftq.common.addresses import parse_address
from raftq.protocol.groups import GroupState
from raftq.protocol.replies import ClusterStatus, PeerCertificates

_POLL_SECONDS: Final = 0.5


def hosts_of(cluster: ClusterStatus) -> dict[str, str]:
    """Return the host of each member by node id."""
    return {node.id: parse_address(node.peer_address)[0] for node in cluster.nodes}


def hosts_at_default_ports(cluster: ClusterStatus) -> dict[str, str]:
    """Like `hosts_of`, but raise ValueError for a member that a host's files cannot list."""
    members = hosts_of(cluster)
    for node in cluster.nodes:
        if node.peer_address != address_of(members[node.id], "peer"):
            raise ValueError(f"{node.id} is at {node.peer_address}, which is not the default port")
    return members


async def is_any_node_running(url_files: Iterable[str]) -> bool:
    """Return whether a node of the same CA answers, even if it rejects the token."""
    return any(
        answers or any(finding.code == "forbidden" for finding in findings)
        for answers, findings in await asyncio.gather(*map(survey, url_files))
    )


class HostNodes:
    """The nodes that a host reaches with its `url_file`, which is read again for each question."""

    def __init__(self, url_file: str, own_node: str, timeout: float) -> None:
        self._url_file = url_file
        self._own_node = own_node
        self._timeout = timeout

    async def answers(self) -> list[ClusterStatus]:
        """Return the status of each member that answers, beginning with the most recent one."""
        answers = (await survey(self._url_file)).answers
        return sorted(answers, key=lambda answer: (answer.term, answer.commit_index), reverse=True)

    async def own(self) -> ClusterStatus | None:
        return next((x for x in await self.answers() if x.node == self._own_node), None)

    async def of_all_groups(self, client: AsyncClient) -> dict[str, ClusterStatus | None]:
        """Return each member's status by a name for messages, or None if it does not answer."""
        answers = await self.answers()
        statuses = {self._own_node: None} | _by_member(answers, "")
        if not answers:
            return statuses
        for group in (await survey_groups(client, self._timeout))[1:]:
            if group.state is not GroupState.RETIRED:
                answers = (await survey(self._url_file, group.addresses)).answers
                name = f"group {group.number}"
                statuses |= _by_member(answers, f" of {name}") or {name: None}
        return statuses

    async def wait_for_own(self, condition: Callable[[ClusterStatus], bool]) -> bool:
        """Return whether the host's own node meets a condition within the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._timeout):
                while not ((own := await self.own()) and condition(own)):
                    await asyncio.sleep(_POLL_SECONDS)
                return True
        return False

    async def wait_for_certificates(
        self, condition: Callable[[PeerCertificates], bool], *, needs_leader: bool = False
    ) -> bool:
        """Like `wait_for_own`. With `needs_leader`, a node that restarted must have rejoined."""

        def is_met(status: ClusterStatus) -> bool:
            has_rejoined = status.leader is not None or not needs_leader
            return has_rejoined and bool(status.certificates and condition(status.certificates))

        return await self.wait_for_own(is_met)


def _by_member(answers: list[ClusterStatus], suffix: str) -> dict[str, ClusterStatus | None]:
    statuses = {answer.node: answer for answer in answers}
    members = (node.id for answer in answers for node in answer.nodes)
    return {node + suffix: statuses.get(node) for node in members}
