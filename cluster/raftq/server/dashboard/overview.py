"""The status that every open dashboard receives each second. It is computed once for all."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

import msgspec
from msgspec.structs import replace

from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.presentation.timeline_layout import paced
from raftq.protocol.auth.grants import Grant
from raftq.protocol.calls import MemberCall
from raftq.protocol.diagnosis import combined_findings
from raftq.protocol.errors import NotReady, RaftqError
from raftq.protocol.replies import ClusterStatus, NodeTokens, QueueStatus
from raftq.protocol.wire.json_form import to_json
from raftq.server.dashboard.charts import Charts
from raftq.server.dashboard.relay import Relay
from raftq.server.service import Service

_CACHE_SECONDS: Final = 0.9
_MEMBER_TIMEOUT_SECONDS: Final = 0.5
_TOKENS_TIMEOUT_SECONDS: Final = 2.0
_QUEUES_PER_STEP: Final = 200


class Dashboard:
    def __init__(
        self, replica: Replica, service: Service, status: Callable[[], ClusterStatus]
    ) -> None:
        self.charts: Final = Charts(replica, service.history)
        self.searches: Final[LongReads[Any]] = LongReads(replica)
        self.status: Final = status
        self.relay: Final = Relay()
        self._replica = replica
        self._service = service
        self._reads: LongReads[list[QueueStatus]] = LongReads(replica)
        self._gathering = asyncio.Lock()
        self._fresh_until = 0.0
        self._cache: dict[tuple[str, ...], bytes] = {}
        """The encoded overview for each distinct set of queues that tokens may see."""

    async def overview(self, grant: Grant) -> bytes:
        """Return the nodes and queues as JSON. It uses local state, so it needs no leader."""
        async with self._gathering:
            now = asyncio.get_running_loop().time()
            if now >= self._fresh_until:
                self._fresh_until, self._cache = now + _CACHE_SECONDS, {}
            if grant.queues not in self._cache:
                self._cache[grant.queues] = await self._gather(grant, now + _MEMBER_TIMEOUT_SECONDS)
            return self._cache[grant.queues]

    async def tokens(self) -> dict[str, NodeTokens]:
        """Return the API tokens of the members that report them in time."""
        deadline = asyncio.get_running_loop().time() + _TOKENS_TIMEOUT_SECONDS
        answers = await self._ask_members(self.status(), deadline)
        return {node: answer.tokens for node, answer in sorted(answers.items()) if answer.tokens}

    async def _ask_members(
        self, status: ClusterStatus, deadline: float
    ) -> dict[str, ClusterStatus]:
        answers: dict[str, ClusterStatus] = {}

        async def ask(member: str) -> None:
            with suppress(RaftqError):  # The dashboard shows the member as missing.
                answer = await self._service.execute(MemberCall(member), deadline)
                answers[member] = cast(ClusterStatus, answer)

        await asyncio.gather(*(ask(node.id) for node in status.nodes))
        return answers

    async def _gather(self, grant: Grant, deadline: float) -> bytes:
        status = self.status()
        answers = await self._ask_members(status, deadline)
        # The page shows the findings of every status, so only one carries the combined list.
        findings = combined_findings([*({status.node: status} | answers).values()])
        status = replace(status, findings=findings)
        members = {node: to_json(replace(answer, findings=[])) for node, answer in answers.items()}
        queues: list[QueueStatus] | None = None
        with suppress(NotReady):  # The state hashes differ; the dashboard shows that finding.
            queues = await self._reads.run(lambda machine: _queues(machine, grant))
        body: dict[str, object] = {"cluster": to_json(status), "members": members}
        body["queues"] = [*map(to_json, queues or [])]
        groups = self._service.machine.groups
        if groups.installation:
            body["group"] = {
                "number": groups.number,
                "extra": [to_json(entry) for _, entry in sorted(groups.extra.items())],
                "spread": [*filter(grant.covers, groups.revisions)],
                "has_counts": queues is not None,
            }
        return msgspec.json.encode({"now": self._replica.wall_ms, **body})


def _queues(machine: Machine, grant: Grant) -> list[QueueStatus]:
    names = sorted(filter(grant.covers, machine.queues()))
    return [machine.queue(name) for name in paced(names, pause, _QUEUES_PER_STEP)]
