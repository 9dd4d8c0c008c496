"""Ends a dispute by replacing every node's state with that of the node that an operator chose.

The chosen node writes a snapshot of the next *generation*. That one rename is the decision. Any
node that meets a peer of a newer generation, now or after a restart, preserves its files and
fetches that peer's snapshot. Only the snapshot is replaced: the vote and all later log entries
stay, so Raft's guarantees hold throughout, and it does not matter which node leads.

See docs/decisions/divergence.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raftq.consensus.health.divergence import DivergenceDetector
from raftq.consensus.peers.messages import StatePart, StateRequest
from raftq.consensus.peers.tcp_links import TcpLinks
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.consensus.syncobj.engine import Engine
from raftq.protocol import limits
from raftq.protocol.errors import CommitTimeout, Conflict
from raftq.storage.divergence_marker import DivergenceMarker
from raftq.storage.files import ReadableFile
from raftq.storage.snapshots import SnapshotStore

_log: Final = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.02
_RETRY_SECONDS: Final = 0.5
_COPY_RETRY_SECONDS: Final = 5.0
_PART_SECONDS: Final = 10.0
_MEET_PEERS_SECONDS: Final = 10.0
"""How long a node with a divergence marker looks for a newer generation before it exits again."""


class StateTransfer:
    """Fetches a snapshot from any peer. Raft sends one only from the leader to a node that lags.

    This is both ends of the transfer. Each part is requested when the previous one has been stored.
    """

    def __init__(
        self,
        links: TcpLinks,
        engine: Engine,
        store: SnapshotStore,
        snapshotter: Snapshotter,
        *,
        request_snapshot: Callable[[], None],
    ) -> None:
        self._links = links
        self._engine = engine
        self._store = store
        self._snapshotter = snapshotter
        self._request_snapshot = request_snapshot

        self._sending: dict[str, ReadableFile] = {}
        """The file that each peer reads. It stays readable when a newer snapshot replaces it."""
        self._number = 0
        self._awaited: tuple[str, asyncio.Future[StatePart]] | None = None

    async def fetch(self, peer: str) -> bool:
        """Receive a snapshot that covers the applied index; return whether it may be adopted."""
        offset = 0
        while self._snapshotter.may_receive():
            part = await self._request(peer, offset)
            if part is None or part.data is None:
                break
            if not part.data:
                # In an older term, this node could be a deposed leader with a conflicting log.
                return self._engine.log.stored_term >= part.term
            self._snapshotter.receive(part.data, is_first=offset == 0, is_last=False)
            if not self._store.received.is_arriving:
                break
            offset += len(part.data)
        return False

    async def _request(self, peer: str, offset: int) -> StatePart | None:
        self._number += 1
        answer: asyncio.Future[StatePart] = asyncio.get_running_loop().create_future()
        self._awaited = peer, answer
        if self._links.send(peer, StateRequest(self._number, self._engine.applied_index, offset)):
            await asyncio.wait([answer], timeout=_PART_SECONDS)
        self._awaited = None
        return answer.result() if answer.done() else None

    def on_part(self, peer: str, part: StatePart) -> None:
        if self._awaited is not None and (peer, part.number) == (self._awaited[0], self._number):
            self._awaited[1].set_result(part)
            self._awaited = None

    def on_request(self, peer: str, request: StateRequest, *, may_send: bool) -> None:
        """Send a peer the part of the current snapshot that starts at the requested offset.

        Offset 0 starts a new transfer, if `may_send` allows it. The data in the reply is empty at
        the end of the file. It is None if no snapshot is ready, and the peer then asks again later.
        """
        if request.offset == 0:
            self._close(peer)
            snapshot_index, _term = self._snapshotter.identity()
            if may_send and snapshot_index >= request.min_index:
                self._sending[peer] = self._store.open_file()
            elif may_send and self._engine.applied_index >= request.min_index:
                self._request_snapshot()  # The current one is too old, so write a new one.
        file = self._sending.get(peer)
        data = None if file is None else file.read_at(request.offset, limits.SNAPSHOT_PART_BYTES)
        if not data:
            self._close(peer)
        self._links.send(peer, StatePart(request.number, self._engine.term, data))

    def on_connection_changed(self, peer: str) -> None:
        self._close(peer)
        self.on_part(peer, StatePart(self._number, 0, None))

    def _close(self, peer: str) -> None:
        if peer in self._sending:
            self._sending.pop(peer).close()


class Resolution:
    """One node's part in ending a dispute."""

    def __init__(
        self,
        node: str,
        *,
        clock: Callable[[], float],
        divergence: DivergenceDetector,
        engine: Engine,
        snapshotter: Snapshotter,
        transfer: StateTransfer,
        marker: DivergenceMarker,
        preserve: Callable[[int], Awaitable[None]] | None,
        reload: Callable[[], Awaitable[None]],
        stop_with: Callable[[BaseException], None],
    ) -> None:
        self._node = node
        self._clock = clock
        self.divergence = divergence
        self.engine = engine
        self.snapshotter = snapshotter
        self.transfer = transfer
        self.marker = marker
        self.preserve = preserve
        """Copies the data directory; see `Environment`."""
        self.reload = reload
        """Replaces the state machine with the current snapshot."""
        self.stop_with = stop_with

        self._task: asyncio.Task[None] | None = None  # Writes or fetches the new generation.
        self._could_not_write = False
        self._exit_at: float | None = None  # When a node marked as diverged stops awaiting peers.
        self.ignores_raft = marker.read() is not None
        """Whether the files must not change, because they have yet to be preserved."""
        self.problem = ""
        """Why this node cannot rebuild, for the status of all nodes."""
        divergence.set_marked(self.ignores_raft)

    def tick(self, reachable: Callable[[], Mapping[str, bool]]) -> None:
        """Rebuild an outdated state. Raise `StorageError` if a diverged one cannot be rebuilt."""
        if self._task is None and self.divergence.is_outdated:
            self._start(self._rebuild)
        elif self._task is None and self.divergence.is_marked:
            self._exit_at = self._exit_at or self._clock() + _MEET_PEERS_SECONDS
            if all(reachable().values()) or self._clock() >= self._exit_at:
                self.marker.check()
                self.ignores_raft = False  # The operator has removed the marker.
                self.divergence.set_marked(False)

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _start(self, replace_state: Callable[[], Awaitable[None]]) -> None:
        """Replace the state in a task. No entry is applied meanwhile, so none is applied twice."""
        engine = self.engine

        async def run() -> None:
            try:
                while engine.wants_snapshot or not (
                    engine.is_between_entries and self.snapshotter.is_idle
                ):
                    await asyncio.sleep(_POLL_SECONDS)
                await replace_state()
            except Exception as error:
                self.stop_with(error)
            finally:
                self._task, engine.is_replacing_state = None, False

        engine.is_replacing_state = True
        self._task = asyncio.create_task(run())

    # ------------------------------------------------------------ the chosen node

    async def choose_own_state(self, deadline: float, is_installing: Callable[[], bool]) -> None:
        """Make this node's state the next generation, and wait until the voters have adopted it.

        A retry resumes where an earlier call stopped. `Replica.resolve_dispute` lists the errors.
        """
        divergence, node = self.divergence, self._node
        await self.wait_until(
            lambda: divergence.is_suspended or not divergence.disputing_peers,
            deadline,
            Conflict(f"{node} is still comparing its state with the others; try again"),
        )
        if divergence.is_outdated or divergence.is_marked:  # Marked: it diverged before a restart.
            raise Conflict(f"{node} cannot be chosen, because another node's state has already won")
        if self._task is None and divergence.is_suspended:  # No earlier call is writing a snapshot.
            await self._catch_up(deadline, is_installing)
            if self._task is None and divergence.is_disputed:  # Either may have changed meanwhile.
                self._start(self._start_generation)
        if self._task is not None:  # This call or an earlier one has started the snapshot.
            unfinished = CommitTimeout(f"{node} is still writing a snapshot; run the command again")
            await self.wait_until(lambda: self._task is None, deadline, unfinished)
            if self._could_not_write:
                raise Conflict(f"{node} could not write a snapshot; check its disk and its log")
        elif self.snapshotter.chosen_node != node or divergence.disputing_peers:
            raise Conflict(f"{node} is not in a dispute, so nothing changed; see `raftq doctor`")
        # This node has been chosen, by this call or an earlier one. The voters must now follow.
        await self.wait_until(
            lambda: (
                not divergence.is_disputed
                and divergence.has_spread(self.engine.log.members.current.voters)
            ),
            deadline,
            CommitTimeout(f"{node} has won, but others have yet to rebuild; see `raftq doctor`"),
        )

    async def _catch_up(self, deadline: float, is_installing: Callable[[], bool]) -> None:
        """Wait to apply as much as the peers. A state behind compacted logs cannot continue."""

        def has_caught_up() -> bool:
            return self.engine.applied_index >= self.divergence.newest_index and not is_installing()

        error = Conflict(f"{self._node} lacks committed entries; try again, or choose another node")
        await self.wait_until(has_caught_up, deadline, error)

    async def wait_until(
        self, condition: Callable[[], bool], deadline: float, error: Exception
    ) -> None:
        """Poll a condition. Raise `error` with 10% of the time left, so the client receives it."""
        ends_at = deadline - (deadline - self._clock()) / 10
        while not condition():
            if self._clock() >= ends_at:
                raise error
            await asyncio.sleep(_POLL_SECONDS)

    async def _start_generation(self) -> None:
        """Write this node's state as the snapshot of the next generation, and then load it."""
        log, index = self.engine.log, self.engine.applied_index
        poll_write = self.snapshotter.begin_generation(
            self._node, log.entry_at(index), log.entry_at(index - 1)
        )
        while (is_written := poll_write()) is None:
            await asyncio.sleep(_POLL_SECONDS)
        self._could_not_write = not is_written
        if is_written:
            # The peers load this snapshot. Do the same, to match them even if it omits some state.
            await self.reload()
            _log.warning("state_chosen", extra={"index": index})

    # ------------------------------------------------------------ the other nodes

    async def _rebuild(self) -> None:
        self.ignores_raft = True
        try:
            if self.preserve is not None:
                await self.preserve(self.divergence.generation)
        except OSError as error:
            self.problem = f"it cannot preserve its old state before it rebuilds: {error.strerror}"
            _log.error("state_not_preserved", extra={"reason": str(error)})
            self.ignores_raft = self.divergence.is_marked
            await asyncio.sleep(_COPY_RETRY_SECONDS)
            return
        self.ignores_raft, self.problem = False, ""
        while self.divergence.is_outdated:
            source = self.divergence.newer_peer()
            if source is not None and await self.transfer.fetch(source):
                # In the other order, a crash would leave the marker on the rebuilt state.
                self.marker.remove()
                if self.snapshotter.receive(b"", is_first=False, is_last=True):
                    await self.reload()
                    self.divergence.set_marked(False)
                    _log.warning("state_rebuilt", extra={"peer": source})
                    break
            self.snapshotter.discard_received()
            has_space = self.snapshotter.may_receive()
            self.problem = "" if has_space else "its disk has no space for the chosen state"
            await asyncio.sleep(_RETRY_SECONDS)
        self.problem = ""
