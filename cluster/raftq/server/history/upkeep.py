"""Fills the gaps of a history from peers, and copies back what it has removed early."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from operator import lt
from typing import Final

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.history.gaps import common_gaps, gaps_through, gaps_without
from raftq.history.messages import (
    CloseGaps,
    GetPage,
    GetStatus,
    HistoryStatus,
    IndexGap,
    Refilled,
    RowPage,
)
from raftq.protocol.errors import RaftqError
from raftq.server.history.link import HistoryUnavailable
from raftq.server.history.local import SYNC_SECONDS, History, NoHistory

_log = logging.getLogger(__name__)

_INTERVAL_SECONDS: Final = 1.0
_PAGE_SECONDS: Final = 600.0
"""Only the transfer can take this long. The peer limits its read, and a dead link ends the call."""
_FILL_SECONDS_MAX: Final = 30.0
"""The longest pause between attempts to fill a gap that the peers have too."""
_REFILL_SECONDS_MIN: Final = 2.0
_REFILL_SECONDS_MAX: Final = 3_600.0
"""The pause after a refill doubles between these, in case the disk is short again and again."""
_REFILL_GROWTH: Final = 1.25
"""How much the capacity must have grown since the history last removed something early."""
_LOST_TOPIC: Final = "lost"


class Upkeep:
    """`until_applied` waits until this node has applied a log index, or until a deadline."""

    def __init__(
        self,
        replica: Replica,
        history: History,
        *,
        until_applied: Callable[[int, float], Awaitable[None]],
    ) -> None:
        self.replica = replica
        self.history = history
        self.until_applied = until_applied
        self._loop = asyncio.get_running_loop()

    async def fill_gaps(self) -> None:
        """Run until cancelled."""
        tried: list[IndexGap] = []
        pause_seconds, try_at = 0.0, 0.0
        while True:
            await asyncio.sleep(_INTERVAL_SECONDS)
            gaps = self.history.status.gaps
            if not gaps:
                self.history.lost = []
            if not gaps or (gaps == tried and self._loop.time() < try_at):
                continue
            pause_seconds = min(pause_seconds + 1, _FILL_SECONDS_MAX) if gaps == tried else 0
            for peer in [] if self.history.status.is_disk_short else self.history.peers():
                with suppress(HistoryUnavailable, RaftqError):
                    await self._copy_from(peer)
            await self._note_lost_gaps()
            tried, try_at = gaps, self._loop.time() + pause_seconds

    async def _note_lost_gaps(self) -> None:
        """Save the log ranges that every member's history lacks, so no lookup waits for them."""
        history, view = self.history, self.replica.view()
        if not history.lost:  # Load what was saved before a restart.
            for noted in await history.notes(_LOST_TOPIC, list[IndexGap]):  # There is at most one.
                history.lost = noted
        lost = history.status.gaps
        for peer in view.reachable:  # Its keys are all members, even the disconnected ones.
            if peer == view.node or not lost:
                continue
            try:
                _, status = await history.ask_peer(peer, GetStatus(), None)
            except NoHistory:
                continue  # This peer keeps no history, so it cannot fill a gap.
            except HistoryUnavailable:
                return  # This peer may still have the missing entries.
            lost = common_gaps(lost, status.gaps)
        if lost != history.lost:
            history.lost = lost
            history.add_note(_LOST_TOPIC, lost, count_max=1)

    async def _copy_from(self, peer: str) -> None:
        history = self.history
        for gap in reversed(history.status.gaps):
            _, source = await history.ask_peer(peer, GetStatus(), None)
            through = min(gap.through, source.through)
            if not gaps_without([gap], gaps_through(source, gap.through)):
                continue  # The peer lacks all of it too.
            source = await self._copy_rows(peer, source, gap.after, through)
            await history.ask(CloseGaps(gap.after, through, source), None, SYNC_SECONDS)

    async def _copy_rows(
        self, peer: str, source: HistoryStatus, after: int, through: int
    ) -> HistoryStatus:
        """Copy a range of the log. Return `source` with what the peer has removed meanwhile."""
        cursor: tuple[int, int] | None = (0, 0)
        status = source
        while cursor is not None:
            request = GetPage(after, through, cursor, with_timelines=True)
            page, status = await self.history.ask_peer(
                peer, request, RowPage, seconds=_PAGE_SECONDS
            )
            if status.history_id != source.history_id:
                raise HistoryUnavailable("the peer has replaced its history")
            if page.rows:
                await self.until_applied(page.through, self._loop.time() + SYNC_SECONDS)
                await self.history.ask(page, None, SYNC_SECONDS)
            cursor = page.next_cursor
        _log.info("history_copied", extra={"peer": peer, "after": after, "through": through})
        return structs.replace(
            source,
            trimmed_until_ms=max(source.trimmed_until_ms, status.trimmed_until_ms),
            results_cut_at_ms=max(source.results_cut_at_ms, status.results_cut_at_ms),
            stored_cut=source.cut.widened(status.cut),
        )

    async def refill(self) -> None:
        """Copy what the history has removed early back from a peer. Run until cancelled."""
        history, pause_seconds, refill_at = self.history, _REFILL_SECONDS_MIN, 0.0
        while True:
            await asyncio.sleep(_REFILL_SECONDS_MIN)
            own = history.status
            if not any(self._loss(own)):
                history.is_cut_everywhere = False
                continue
            sources: dict[str, HistoryStatus] = {}
            for peer in history.peers():
                with suppress(HistoryUnavailable):
                    _, sources[peer] = await history.ask_peer(peer, GetStatus(), None, own.through)
            now_ms = self.replica.wall_ms
            history.is_cut_everywhere = all(x.cut.until_ms > now_ms for x in sources.values())
            useful = [peer for peer, source in sources.items() if self._can_refill(own, source)]
            if useful and self._loop.time() >= refill_at:
                peer = min(useful, key=lambda x: self._loss(sources[x]))
                with suppress(HistoryUnavailable, RaftqError):
                    source = await self._copy_rows(peer, sources[peer], 0, own.through)
                    await history.ask(Refilled(own, source), None, SYNC_SECONDS)
                refill_at = self._loop.time() + pause_seconds
                pause_seconds = min(2 * pause_seconds, _REFILL_SECONDS_MAX)

    def _loss(self, status: HistoryStatus) -> tuple[int, int]:
        """Return for how much longer a history lacks results and records that it removed early."""
        now_ms = self.replica.wall_ms
        records_until_ms = status.trimmed_until_ms + self.history.kept_ms()
        return max(status.cut.until_ms - now_ms, 0), max(records_until_ms - now_ms, 0)

    def _can_refill(self, own: HistoryStatus, source: HistoryStatus) -> bool:
        """Return whether a peer has removed less, and this history now has space for its rows."""
        link = self.history.link
        assert link is not None
        needed_bytes = min(source.size_bytes, link.config.bytes_max)
        has_space = own.capacity_bytes >= max(needed_bytes, own.trimmed_to_bytes * _REFILL_GROWTH)
        is_whole = not gaps_without(gaps_through(source, own.through), own.gaps)
        has_more = any(map(lt, self._loss(source), self._loss(own), strict=False))
        return has_space and not own.is_disk_short and is_whole and has_more
