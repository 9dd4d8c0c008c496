"""Ask every node of every Raft group for its API tokens. This needs no leader.

A member that the caller cannot reach, or that rejects the caller's token, is asked through its
peers.
"""

import asyncio
import os
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

from raftq.cli.inputs.config_file import client_settings
from raftq.client import Consistency, RaftqError
from raftq.client.transport.connection import Connection, open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.endpoints import parse_addresses
from raftq.client.transport.identity import other_cluster
from raftq.common.addresses import Address, address_text
from raftq.protocol.auth.token_notes import node_label
from raftq.protocol.calls import Call, MemberCall
from raftq.protocol.errors import Conflict, Forbidden, NoLeader
from raftq.protocol.groups import GroupEntry, GroupsCall, GroupState, GroupTable
from raftq.protocol.replies import ClusterStatus, HelloReply, NodeTokens

_NOT_ALLOWED: Final = "listing tokens takes the role view, operate or admin, for all queues"


@dataclass(slots=True)
class TokenSurvey:
    nodes: dict[str, NodeTokens] = field(default_factory=dict[str, NodeTokens])
    unknown: dict[str, str] = field(default_factory=dict[str, str])
    """Why the tokens of a node, or of a whole group, are not known."""


async def survey_tokens(addresses: str, step_seconds: float) -> TokenSurvey:
    """Return the tokens of all nodes, by group and id.

    Raises:
        Forbidden: The caller's token may not list tokens.
        RaftqError: None of the addresses answers.
    """
    settings = client_settings(addresses, os.environ)
    secrets = settings.dial_settings(os.environ)
    with ExitStack() as connections:
        home = _GroupSurvey(secrets, step_seconds, connections)
        await home.run(parse_addresses(settings.addresses.value or ""))
        result = home.result

        async def survey_extra(entry: GroupEntry) -> TokenSurvey:
            group = _GroupSurvey(secrets, step_seconds, connections, entry)
            try:
                await group.run(parse_addresses(entry.addresses))
            except RaftqError as error:
                return TokenSurvey(unknown={f"group{entry.number}": str(error)})
            return group.result

        for extra in await asyncio.gather(*map(survey_extra, await home.extra_groups())):
            result.nodes |= extra.nodes
            result.unknown |= extra.unknown
    return result


class _Contact(NamedTuple):
    connection: Connection
    hello: HelloReply


class _GroupSurvey:
    """Surveys the extra group `entry`, or else the group at the addresses that the user gave."""

    def __init__(
        self,
        secrets: ClientCredentials,
        step_seconds: float,
        connections: ExitStack,
        entry: GroupEntry | None = None,
    ) -> None:
        self.result: Final = TokenSurvey()
        self._secrets = secrets
        self._step_seconds = step_seconds
        self._connections = connections
        self._number = entry.number if entry else 0
        self._cluster_id = entry.cluster_id if entry else ""
        self._contacts: dict[str, _Contact] = {}
        self._errors: dict[Address, RaftqError] = {}

    async def run(self, addresses: Sequence[Address]) -> None:
        tried: set[Address] = set()
        members: dict[str, Address | None] = {}
        while untried := [address for address in addresses if address not in tried]:
            tried.update(untried)
            await asyncio.gather(*map(self._connect, untried))
            # Without a leader, no single node's list of members is known to be complete.
            for _, hello in self._contacts.values():
                members.setdefault(hello.node, None)
                for member in hello.nodes:
                    members.setdefault(member.id, None)
                    if member.native_address:
                        members[member.id] = parse_addresses(member.native_address)[0]
            addresses = [x for node, x in members.items() if x and node not in self._contacts]
        if not self._contacts:
            errors = list(self._errors.values())
            raise next((error for error in errors if isinstance(error, Forbidden)), errors[0])
        names = sorted(members)
        answers = await asyncio.gather(*(self._tokens_of(node, members[node]) for node in names))
        if all(isinstance(answer, Forbidden) for answer in answers):
            raise Forbidden(_NOT_ALLOWED)
        for node, answer in zip(names, answers, strict=True):
            if isinstance(answer, NodeTokens):
                self.result.nodes[node_label(self._number, node)] = answer
            else:
                self.result.unknown[node_label(self._number, node)] = str(answer)

    async def extra_groups(self) -> list[GroupEntry]:
        """Return the groups that any node lists as not retired."""
        contacts = self._contacts.values()
        if number := max(hello.group for _, hello in contacts):
            self.result.unknown["home group"] = f"these are the addresses of group {number}"
        listing = [connection for connection, hello in contacts if hello.has_groups]
        tables: list[GroupTable] = []

        async def read(connection: Connection) -> None:
            with suppress(RaftqError):
                table = await self._call(connection, GroupsCall(Consistency.STALE))
                tables.append(cast(GroupTable, table))

        await asyncio.gather(*map(read, listing))
        if listing and not tables:
            self.result.unknown["extra groups"] = "no node has listed them"
        entries = [x for table in tables for x in table.groups if x.state is not GroupState.RETIRED]
        return [entry for _, entry in sorted({x.number: x for x in entries}.items())]

    async def _connect(self, address: Address) -> None:
        try:
            connection, hello = await open_connection(
                address, "raftq-cli", self._step_seconds, credentials=self._secrets
            )
        except RaftqError as error:
            self._errors[address] = error
            return
        self._connections.enter_context(closing(connection))
        self._cluster_id = self._cluster_id or hello.cluster_id
        if hello.cluster_id in ("", self._cluster_id):
            self._contacts[hello.node] = _Contact(connection, hello)
        else:
            reason = other_cluster(hello.cluster_id, self._cluster_id)
            self._errors[address] = Conflict(f"{address_text(address)}: {reason}")
            self.result.unknown[address_text(address)] = reason

    async def _tokens_of(self, node: str, address: Address | None) -> NodeTokens | RaftqError:
        """Ask a member itself if it is connected, and otherwise all of its peers."""
        contacts = [self._contacts[node]] if node in self._contacts else self._contacts.values()
        answers = await asyncio.gather(*(self._ask(contact, node) for contact in contacts))
        if tokens := [answer for answer in answers if isinstance(answer, NodeTokens)]:
            return tokens[0]
        if isinstance(answers[0], Forbidden) or address is None:
            return answers[0]
        return self._errors.get(address, answers[0])

    async def _ask(self, contact: _Contact, node: str) -> NodeTokens | RaftqError:
        try:
            tokens = cast(
                ClusterStatus, await self._call(contact.connection, MemberCall(node))
            ).tokens
        except RaftqError as error:
            return error
        if tokens is None:  # An older peer also drops them from a reply that it relays.
            return Conflict(f"{contact.hello.node} is older than 0.4.0")
        return Forbidden(_NOT_ALLOWED) if tokens.is_hidden else tokens

    async def _call(self, connection: Connection, call: Call) -> object:
        try:
            async with asyncio.timeout(self._step_seconds):
                return await connection.call(call, max(int(self._step_seconds * 1_000), 1))
        except TimeoutError:
            raise NoLeader("it did not respond in time") from None
