"""Sample every Raft group for `raftq top`, and add up their queues."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import replace

from raftq.cli.top.sampling import (
    NodeConnections,
    QueueView,
    SampleHistory,
    TopView,
    take_sample,
    urgency,
)
from raftq.client import AsyncClient, Consistency, RaftqError
from raftq.protocol.groups import GroupState
from raftq.protocol.placement import HOME


class Sampler:
    """Computes rates for each group separately, so that a group's absence distorts no other's."""

    def __init__(self, client: AsyncClient, nodes: NodeConnections, timeout: float) -> None:
        self._client = client
        self._nodes = nodes
        self._timeout = timeout
        self._histories = defaultdict[int, SampleHistory](SampleHistory)

    async def view(self) -> TopView:
        """Sample all groups. Raises RaftqError if no node of the home group answers."""
        home, directory = await self._view_of(HOME), self._client._directory
        if not directory.has_groups:
            return home
        table = await directory.refresh(self._timeout, Consistency.STALE)
        live = [x.number for x in table.groups if x.state in (GroupState.OPEN, GroupState.DRAINING)]
        extra = await asyncio.gather(*map(self._view_or_error, live))
        by_name = defaultdict[str, list[QueueView]](list)
        for view in (home, *(result for result in extra if isinstance(result, TopView))):
            for queue in view.queues:
                by_name[queue.name].append(queue)
        queues = sorted(map(_total, by_name.values()), key=urgency)
        return TopView(home.sample, queues, dict(zip((HOME, *live), (home, *extra), strict=True)))

    async def _view_of(self, number: int) -> TopView:
        sample = await take_sample(self._client.group(number), self._nodes, self._timeout)
        return self._histories[number].add(sample)

    async def _view_or_error(self, number: int) -> TopView | str:
        try:
            return await self._view_of(number)
        except RaftqError as error:
            return error.message


def _total(parts: Sequence[QueueView]) -> QueueView:
    counts = Counter[str]()
    for part in parts:
        counts.update(part.counts)
    ages = [part.oldest_ready_ms for part in parts if part.oldest_ready_ms is not None]
    return replace(
        parts[0],
        counts=dict(counts),
        enqueued_per_second=sum(part.enqueued_per_second for part in parts),
        done_per_second=sum(part.done_per_second for part in parts),
        oldest_ready_ms=max(ages, default=None),
        retrying=sum(part.retrying for part in parts),
        waiting=sum(part.waiting for part in parts),
    )
