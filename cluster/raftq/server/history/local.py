"""This node's history as the other modules use it, and the histories of its peers."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from math import inf
from typing import Any, Final

import msgspec
from msgspec import Raw, structs

from raftq.consensus.contract import Replica
from raftq.history.messages import (
    AddNote,
    Answer,
    GetNotes,
    GetStatus,
    HistoryStatus,
    IndexGap,
    PeerCall,
    PeerRequest,
    Request,
    encode,
)
from raftq.protocol import limits
from raftq.protocol.commands import EvictOutcomes, EvictRecorded
from raftq.protocol.errors import Conflict, ErrorReason, InvalidRequest, RaftqError
from raftq.protocol.history import Coverage, Gap, HistoryCall, HistoryContent, RecordCall
from raftq.protocol.versions import Since
from raftq.protocol.wire.codec import MALFORMED
from raftq.server.history.link import HistoryConfig, HistoryLink, HistoryUnavailable
from raftq.server.history.recorder import Recorder

READ_SECONDS: Final = 5.0
SYNC_SECONDS: Final = 30.0
SWITCHED_OFF: Final = "it is switched off"


class NoHistory(HistoryUnavailable):
    """The node keeps no history, so waiting for it would not help."""


class History:
    """A node's history. Without a `config` it is switched off, and every read of it fails."""

    def __init__(self, replica: Replica, config: HistoryConfig | None) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self.link: Final = None if config is None else HistoryLink(config)
        self.recorder: Final = None if self.link is None else Recorder(replica, self.link)
        self._syncs: set[asyncio.Task[None]] = set()
        self._is_stopping = False
        self.lost: list[IndexGap] = []
        """The gaps that all members were seen to have at once, which no peer can fill."""
        self.is_cut_everywhere = False
        """Whether every history that answers has removed results early, as this one has."""
        self.silent_peers: set[str] = set()
        """The peers whose last request timed out. `Upkeep.refill` keeps asking them."""
        self.peers_with_history: set[str] = set()
        """The peers that have answered from a history since this node started."""

    def start(self) -> None:
        if self.link is not None and self.recorder is not None:
            self.link.start()
            self.recorder.start()

    async def stop(self, seconds: float) -> None:
        """Write what is left within a time limit, and end the history process."""
        self._is_stopping = True
        if self.link is not None and self.recorder is not None:
            self.recorder.stop()
            with suppress(HistoryUnavailable):
                await self.ask(GetStatus(), None, seconds)
            await self.link.stop()
            await asyncio.gather(*self._syncs)

    @property
    def status(self) -> HistoryStatus:
        return HistoryStatus() if self.link is None else self.link.status

    def is_catching_up(self) -> bool:
        return self.link is not None and self.link.is_catching_up

    def early_eviction(self, *, at_once: bool = False) -> EvictRecorded | EvictOutcomes | None:
        """Return a command that evicts only outcomes which this history holds, if there is one.

        With `at_once`, even the newest ones leave as soon as they have been written.
        """
        # Until its first answer after a start, the gaps of the history are unknown.
        if self.link is None or self.link.problem or not self.status.through:
            return None
        machine = self._replica.machine
        after_ms = max([self.status.cut.finished_ms, *(gap.until_ms for gap in self.status.gaps)])
        if machine.entry_version >= Since.RECORDED_OUTCOMES:
            return EvictRecorded(after_ms, self.status.through_ms if at_once else 0)
        # The older command cannot skip an outcome, so the history must have them all.
        is_whole = after_ms < self._replica.wall_ms - limits.RESULT_RETENTION_MS and all(
            map(machine.is_recorded, [*machine.history_ms, *machine.expiring_queues])
        )
        is_known = machine.entry_version >= Since.MEMORY_COMMANDS
        return EvictOutcomes() if is_whole and is_known else None

    async def ask(self, request: Request, kind: Any, seconds: float = READ_SECONDS) -> Any:
        """Return an answer of type `kind`. Unless `status` lacks them, it has all applied entries.

        Raises:
            HistoryUnavailable: The history is switched off, has failed or is too slow.
        """
        if self.link is None or self.recorder is None:
            raise NoHistory(SWITCHED_OFF)
        self.recorder.flush()
        return await self.link.ask(request, kind, seconds)

    async def read(
        self, request: Request, kind: Any, seconds: float = READ_SECONDS
    ) -> tuple[Any, HistoryStatus]:
        """Return what `ask` returns, with a status that has every gap which the answer can have."""
        before = self.status.gaps
        answer = await self.ask(request, kind, seconds)
        # A record is read on a thread, from a snapshot that may be older than the filling of a gap.
        if isinstance(request, RecordCall) and before and before != self.status.gaps:
            gaps = sorted({*before, *self.status.gaps}, key=lambda gap: gap.after)
            return answer, structs.replace(self.status, gaps=gaps)
        return answer, self.status

    def sync(self, then: Callable[[], None]) -> None:
        """Make all applied entries durable in the history, and call `then` even if that fails.

        A stopping node does not call it, so that the log keeps what the history may lack.
        """

        async def run() -> None:
            with suppress(HistoryUnavailable):
                await self.ask(GetStatus(sync=True), None, SYNC_SECONDS)

        task = self._loop.create_task(run())
        self._syncs.add(task)
        task.add_done_callback(self._syncs.discard)
        task.add_done_callback(lambda _: None if self._is_stopping else then())

    def add_note(
        self, topic: str, note: object, count_max: int, replaces: Iterable[object] = ()
    ) -> None:
        if self.link is not None:
            self.link.notify(AddNote(topic, encode(note), count_max, [*map(encode, replaces)]))

    async def notes(self, topic: str, kind: Any) -> list[Any]:
        """Return the stored notes of a topic, oldest first, or none if they cannot be read."""
        try:
            stored = await self.ask(GetNotes(topic), list[bytes], SYNC_SECONDS)
            return [*map(msgspec.msgpack.Decoder(kind).decode, stored)]
        except HistoryUnavailable, msgspec.DecodeError:
            return []

    # ------------------------------------------------------------ peers

    def peers(self) -> list[str]:
        view = self._replica.view()
        return [node for node, is_up in view.reachable.items() if is_up and node != view.node]

    async def ask_peer(
        self,
        peer: str,
        request: PeerRequest,
        kind: Any,
        min_index: int = 0,
        seconds: float = READ_SECONDS,
    ) -> tuple[Any, HistoryStatus]:
        """Return a peer's answer and the status of its history, or raise `HistoryUnavailable`."""
        call = HistoryCall(encode(PeerCall(request, min_index)))
        began_at = self._loop.time()
        try:
            reply = await self._replica.ask(peer, call, began_at + seconds)
            self.silent_peers.discard(peer)
            assert isinstance(reply, HistoryContent)
            answer = msgspec.msgpack.decode(reply.content, type=Answer)
            self.peers_with_history.add(peer)
            return msgspec.msgpack.decode(answer.body, type=kind), answer.status
        except (RaftqError, msgspec.DecodeError) as error:
            if self._loop.time() - began_at > 0.9 * READ_SECONDS:
                self.silent_peers.add(peer)
            # Every version that keeps a history knows all requests except that for a record.
            is_too_old = isinstance(error, InvalidRequest) and not isinstance(request, RecordCall)
            is_off = isinstance(error, RaftqError) and error.has_reason(ErrorReason.NO_HISTORY)
            if is_too_old or is_off:
                self.peers_with_history.discard(peer)
                raise NoHistory(str(error)) from None
            raise HistoryUnavailable(str(error)) from None

    async def serve(self, request: PeerRequest) -> HistoryContent:
        try:
            body, status = await self.read(request, Raw)
        except HistoryUnavailable as error:
            details = {"reason": ErrorReason.NO_HISTORY} if isinstance(error, NoHistory) else {}
            raise Conflict(f"the history of this node is unavailable: {error}", **details) from None
        return HistoryContent(encode(Answer(0, status, body)))

    # ------------------------------------------------------------ what answers lack

    def kept_ms(self) -> int:
        """Return the longest retention of any queue."""
        default_ms = 0 if self.link is None else self.link.config.kept_ms
        return max([default_ms, *self._replica.machine.history_ms.values()])

    def gaps(self, since_ms: int = 0, until_ms: int = 0) -> list[Gap]:
        """Return the gaps that overlap a period and have not passed the retention."""
        if self.link is None:
            return []
        status, now_ms = self.link.status, self._replica.wall_ms
        gaps = [Gap(gap.from_ms, gap.until_ms) for gap in status.gaps]
        if status.problem:
            gaps.append(Gap(status.through_ms, now_ms))
        since_ms = max(since_ms, now_ms - self.kept_ms())
        last_ms = until_ms or inf
        return [gap for gap in gaps if gap.until_ms >= since_ms and gap.from_ms <= last_ms]

    def coverage(
        self, *, is_current: bool = True, failure: str = "", since_ms: int = 0, until_ms: int = 0
    ) -> Coverage:
        """Describe what an answer about a period lacks. `failure` is why nothing could be read."""
        node = self._replica.view().node
        gaps = [] if failure else self.gaps(since_ms, until_ms)
        trimmed_ms = self.status.trimmed_until_ms
        is_trimmed = not failure and trimmed_ms > since_ms
        sentences = [f"{node} has no records {describe_gap(gap)}." for gap in gaps[-3:]]
        if failure:
            sentences.append(
                f"The history of {node} is unavailable ({failure}), so this shows only what the "
                "node has in memory."
            )
        if is_trimmed:
            sentences.append(
                f"The size limit has removed records of frequent tasks up to {_utc(trimmed_ms)}."
            )
        if not is_current:
            sentences.append(f"{node} cannot reach a leader, so the newest changes may be missing.")
        notice = " ".join(sentences)
        return Coverage(
            node, notice, not failure, is_current, gaps, trimmed_ms if is_trimmed else None
        )


def peer_call_of(call: HistoryCall) -> PeerCall:
    try:
        return msgspec.msgpack.decode(call.request, type=PeerCall)
    except MALFORMED as error:
        raise InvalidRequest(f"malformed history request: {error}") from None


def describe_gap(gap: Gap) -> str:
    if not gap.from_ms:
        return f"before {_utc(gap.until_ms)}"
    return f"from {_utc(gap.from_ms)} to {_utc(gap.until_ms)}"


def _utc(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms // 1_000, UTC):%Y-%m-%d %H:%M:%S} UTC"
