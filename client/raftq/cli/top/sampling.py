"""Sample the cluster for `raftq top`, and compute rates from consecutive samples."""

import asyncio
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Final, cast

from raftq.cli.checks.survey import is_foreign
from raftq.cli.output import times
from raftq.client import AsyncClient, Consistency, QueueStatus, RaftqError
from raftq.client.transport.connection import Connection, open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.client.transport.endpoints import Address, parse_addresses
from raftq.protocol.calls import ClusterCall
from raftq.protocol.commands import WAITING
from raftq.protocol.groups import GroupState
from raftq.protocol.placement import HOME
from raftq.protocol.replies import ClusterStatus, NodeStatus
from raftq.protocol.waiting import with_waiting

_RATES_OVER_SECONDS: Final = 5.0
_SAMPLES_MAX: Final = 100
_ASK_SECONDS: Final = 0.75


@dataclass(frozen=True, slots=True)
class NodeView:
    """A node's own status or, if it does not answer, its status as reported by another node.

    `raftq top --json` prints these fields.
    """

    id: str
    role: str
    is_voter: bool
    applied_index: int | None
    """None if the node did not answer."""
    behind: int | None
    """The number of committed entries that it has not applied."""


class NodeConnections:
    """One direct connection to each node, with a timeout of `seconds`. The caller closes it."""

    def __init__(self, credentials: ClientCredentials, seconds: float = _ASK_SECONDS) -> None:
        self._credentials = credentials
        self._seconds = seconds
        self._connections: dict[Address, Connection] = {}

    async def ask(
        self, members: Sequence[NodeStatus], cluster_id: str
    ) -> list[ClusterStatus | None]:
        """Return each member's own status, or None if nothing or another cluster answers."""
        answers = await asyncio.gather(*(self._ask(node.native_address) for node in members))
        return [None if x is None or is_foreign(x, cluster_id) else x for x in answers]

    async def _ask(self, native_address: str) -> ClusterStatus | None:
        try:
            async with asyncio.timeout(self._seconds):
                (address,) = parse_addresses(native_address)
                connection = self._connections.get(address) or await self._open(address)
                timeout_ms = int(self._seconds * 1_000)
                return cast(ClusterStatus, await connection.call(ClusterCall(), timeout_ms))
        except RaftqError, TimeoutError:
            return None

    async def _open(self, address: Address) -> Connection:
        connection, _ = await open_connection(
            address,
            "raftq-top",
            self._seconds,
            on_lost=lambda: self._connections.pop(address, None),
            credentials=self._credentials,
        )
        self._connections[address] = connection
        return connection

    async def close(self) -> None:
        for connection in list(self._connections.values()):
            connection.close()
        await asyncio.sleep(0)  # Let the transports run their close callbacks.


def views(
    members: Sequence[NodeStatus], answers: Sequence[ClusterStatus | None]
) -> tuple[list[NodeView], int]:
    """Return the view of each member, and the highest commit index that any of them reported."""
    responses = [answer for answer in answers if answer is not None]
    committed = max((response.commit_index for response in responses), default=0)
    pairs = zip(members, answers, strict=True)
    return [_view(member, answer, committed) for member, answer in pairs], committed


def _view(member: NodeStatus, answer: ClusterStatus | None, committed: int) -> NodeView:
    if answer is None:
        return NodeView(member.id, member.role, member.is_voter, None, None)
    own = next((node for node in answer.nodes if node.id == answer.node), member)
    behind = committed - answer.applied_index
    return NodeView(member.id, own.role, own.is_voter, answer.applied_index, behind)


@dataclass(frozen=True, slots=True)
class ClusterSample:
    at: float
    """Monotonic seconds."""
    at_ms: int
    cluster_id: str
    leader: str | None
    term: int
    commit_index: int
    nodes: list[NodeView]
    queues: list[QueueStatus]


@dataclass(frozen=True, slots=True)
class QueueView:
    """A queue's current counts and recent rates."""

    name: str
    counts: dict[str, int]
    is_paused: bool
    enqueued_per_second: float
    done_per_second: float
    oldest_ready_ms: int | None
    """How long the next task to be leased has been ready."""
    retrying: int = 0
    waiting: int = 0
    oldest_parked_ms: int = 0
    """How long the oldest task that waits for a limit has been due."""

    @property
    def depth(self) -> int:
        return sum(self.counts.get(state, 0) for state in (*WAITING, "leased"))

    def count(self, state: str) -> int:
        """Return a count for people, in which the waiting tasks are not scheduled."""
        if state == "retrying":
            return self.retrying
        return with_waiting(self.counts, self.waiting).get(state, 0)


@dataclass(frozen=True)
class TopView:
    sample: ClusterSample
    queues: list[QueueView]
    """The busiest queues come first."""
    groups: dict[int, TopView | str] = field(default_factory=dict[int, "TopView | str"])
    """With several groups, each one's own view, or why it has none and is missing from `queues`."""

    @cached_property
    def total(self) -> QueueView:
        return _total(self.queues)


class SampleHistory:
    """The recent samples, from which rates are computed."""

    def __init__(self) -> None:
        self._samples: deque[ClusterSample] = deque(maxlen=_SAMPLES_MAX)

    def add(self, sample: ClusterSample) -> TopView:
        self._samples.append(sample)
        while len(self._samples) > 2 and sample.at - self._samples[0].at > _RATES_OVER_SECONDS:
            self._samples.popleft()
        first = self._samples[0]
        before = {queue.queue: queue for queue in first.queues}
        seconds = sample.at - first.at
        shown = [
            _queue(queue, before.get(queue.queue), seconds, sample.at_ms) for queue in sample.queues
        ]
        shown.sort(key=urgency)
        return TopView(sample, shown)


def urgency(queue: QueueView) -> tuple[int, int, float, str]:
    """Order queues so that a short screen shows backlogs and dead tasks before tasks for later."""
    needs_attention = sum(map(queue.count, ("ready", "leased", "retrying", "dead")))
    return -needs_attention, -queue.depth, -queue.enqueued_per_second, queue.name


def _queue(queue: QueueStatus, before: QueueStatus | None, seconds: float, at_ms: int) -> QueueView:
    oldest = queue.oldest_ready_at_ms
    done = queue.counts.get("done", 0)
    # A new queue starts from zero.
    enqueued_before = 0 if before is None else before.enqueued
    done_before = 0 if before is None else before.counts.get("done", 0)
    return QueueView(
        queue.queue,
        queue.counts,
        queue.settings.paused,
        _rate(queue.enqueued - enqueued_before, seconds),
        _rate(done - done_before, seconds),
        None if oldest is None else max(at_ms - oldest, 0),
        queue.retrying,
        queue.waiting,
        max(at_ms - (queue.oldest_parked_at_ms or at_ms), 0),
    )


def _rate(difference: int, seconds: float) -> float:
    """Return a rate. A counter can drop when a node lags or tasks are moved, which counts as 0."""
    return max(difference, 0) / seconds if seconds else 0.0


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
        """Query every node once, without writing to the log. Raises RaftqError if none answers."""
        client = self._client.group(number)
        cluster, queues = await asyncio.gather(
            client.cluster(timeout=self._timeout),
            # A stale read works without a quorum, which is when `top` is needed most.
            client.queues(consistency=Consistency.STALE, timeout=self._timeout),
        )
        answers = await self._nodes.ask(cluster.nodes, cluster.cluster_id)
        shown, committed = views(cluster.nodes, answers)
        newest = max((cluster, *filter(None, answers)), key=lambda status: status.term)
        sample = ClusterSample(
            time.monotonic(),
            times.now_ms(),
            cluster.cluster_id,
            newest.leader,
            newest.term,
            max(committed, cluster.commit_index),
            shown,
            queues,
        )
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
    return QueueView(
        name=parts[0].name if parts else "",
        is_paused=parts[0].is_paused if parts else False,
        counts=dict(counts),
        enqueued_per_second=sum(part.enqueued_per_second for part in parts),
        done_per_second=sum(part.done_per_second for part in parts),
        oldest_ready_ms=max(ages, default=None),
        retrying=sum(part.retrying for part in parts),
        waiting=sum(part.waiting for part in parts),
        oldest_parked_ms=max((part.oldest_parked_ms for part in parts), default=0),
    )


def as_json(view: TopView) -> dict[str, object]:
    sample, total = view.sample, view.total
    fields: dict[str, object] = {
        "at_ms": sample.at_ms,
        "cluster_id": sample.cluster_id,
        "leader": sample.leader,
        "term": sample.term,
        "commit_index": sample.commit_index,
        "nodes": [asdict(node) for node in sample.nodes],
        "depth": total.depth,
        "enqueued_per_second": round(total.enqueued_per_second, 1),
        "done_per_second": round(total.done_per_second, 1),
        "queues": [
            {
                "queue": queue.name,
                "counts": queue.counts,
                "paused": queue.is_paused,
                "enqueued_per_second": round(queue.enqueued_per_second, 1),
                "done_per_second": round(queue.done_per_second, 1),
                "oldest_ready_ms": queue.oldest_ready_ms,
                "retrying": queue.retrying,
                "waiting": queue.waiting,
            }
            for queue in view.queues
        ],
    }
    if view.groups:
        fields["is_complete"] = not any(isinstance(part, str) for part in view.groups.values())
        fields["groups"] = [
            {"group": number, **({"error": part} if isinstance(part, str) else as_json(part))}
            for number, part in view.groups.items()
        ]
    return fields
