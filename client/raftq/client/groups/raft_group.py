"""One Raft group as a client sees it: its connections, its state and its recent behavior."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from raftq.client.groups import abandoned
from raftq.client.transport.endpoints import Endpoints
from raftq.client.transport.fail_fast import is_outage
from raftq.client.transport.retries import CallTransport
from raftq.protocol.calls import Call
from raftq.protocol.errors import RaftqError
from raftq.protocol.groups import GroupState, GroupTable
from raftq.protocol.placement import HOME

_FULL_SECONDS: Final = 1.0
"""How long a producer avoids a full group. Trying it again costs one round trip."""
_FULL_FOR_FINAL_IDS_SECONDS: Final = 60.0
"""The same for a task that cannot move, which would wait there for its whole timeout."""


class Latency:
    """A moving average of the durations of calls. It is 0 before the first one."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def record(self, seconds: float) -> None:
        self.seconds += (seconds - self.seconds) / 4 if self.seconds else seconds


class RaftGroup:
    """Several threads may share it."""

    def __init__(self, number: int, endpoints: Endpoints, transport: CallTransport) -> None:
        self.number: Final = number
        self.endpoints: Final = endpoints
        self.transport: Final = transport
        self.state = GroupState.OPEN
        self.view: GroupTable | None = None
        """The group's own latest answer to `GroupsCall`."""
        self.queues: Collection[str] = ()
        """The spread queues for which it takes tasks."""
        self.seen_at = self.probe_at = -math.inf
        self.probe: asyncio.Task[None] | None = None
        self.is_failing = False
        self.health_at = -math.inf
        """When this client or another one last set `is_failing`."""
        self.calls: Final[dict[object, float]] = {}
        """When each enqueue in progress began."""
        self.latency: Final = Latency()
        """That of its successful enqueues."""
        self.full_at = -math.inf
        """When it last rejected an enqueue for lack of capacity. A success resets this."""
        self.listed_id: str | None = None
        """The cluster id in its entry."""
        self.is_abandoned: Callable[[float], Awaitable[bool]] | None = None
        """Set for a listed extra group; see `Directory._is_abandoned`."""

    @property
    def holds_tasks(self) -> bool:
        return self.state is GroupState.OPEN or self.state is GroupState.DRAINING

    def is_full(self, now: float, is_final: bool = False) -> bool:
        """Return whether new tasks should avoid this group. Those with a final id cannot move."""
        return now - self.full_at < (_FULL_FOR_FINAL_IDS_SECONDS if is_final else _FULL_SECONDS)

    def delay_seconds(self, now: float) -> float:
        """Return how long its enqueues take, which includes those that it has not answered."""
        return max(self.latency.seconds, now - min(self.calls.copy().values(), default=now))

    async def call(self, call: Call, timeout: float) -> object:
        """Execute a call in this group. An error names the group."""
        try:
            if self.is_abandoned is not None and abandoned.adds_work(call):
                return await abandoned.call_unless_abandoned(
                    self.transport.call, self.is_abandoned, call, timeout
                )
            return await self.transport.call(call, timeout)
        except RaftqError as error:
            raise self.named(error) from error.__cause__

    def named(self, error: RaftqError) -> RaftqError:
        """Return an error that names this group, if that helps the caller.

        The home group is named only if there are others, and only for an outage.
        """
        if self.number == HOME and not (self.endpoints.is_one_of_several and is_outage(error)):
            return error
        name = "home group" if self.number == HOME else f"group {self.number}"
        return type(error)(f"{name}: {error.message}", **{**error.facts, "group": self.number})
