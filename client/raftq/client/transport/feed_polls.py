"""Lets the readers of many feeds share long polls.

One request per reader and batch would cost a node more than writing the batches does. A *round*
is one `FeedsCall` for all readers that are waiting. Its reply serves some of them, and the others
join the next round, together with the readers that have arrived since.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from raftq.protocol import limits
from raftq.protocol.feeds import FeedCursor, FeedPart, FeedParts, FeedsCall

_ROUND_WAIT_MS: Final = 30_000
_PAUSE_SECONDS_PER_READER: Final = 0.000_05
_PAUSE_SECONDS_MAX: Final = 0.025
"""Rounds start this far apart, because the cost of each grows with the number of readers."""
_IDLE_SECONDS: Final = 5.0
_IDLE_ROUNDS_MAX: Final = 4
"""This many old rounds that are not full are replaced, so that idle readers end up in one. A young
round is never replaced, because its reply may be on its way."""

_Reader = tuple[FeedCursor, "asyncio.Future[FeedPart | None]"]


class _Round(NamedTuple):
    started_at: float
    readers: list[_Reader]


class FeedPolls:
    """The shared polls of one event loop for one Raft group.

    Args:
        send: Executes a call in that group.
        on_idle: Called when no reader is left. This object then has no task or timer.
    """

    def __init__(
        self, send: Callable[[FeedsCall], Awaitable[FeedParts]], on_idle: Callable[[], None]
    ) -> None:
        self._send = send
        self._on_idle = on_idle
        self._loop = asyncio.get_running_loop()
        self._readers = 0
        self._queued: list[_Reader] = []
        self._rounds: dict[asyncio.Task[None], _Round] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._started_at = 0.0

    async def next_part(self, cursor: FeedCursor, wait_seconds: float) -> FeedPart | None:
        """Wait for the entries after a cursor.

        None means that the caller must read the feed by itself: the wait has timed out, the node
        has asked for that, or the round has failed.
        """
        answer: asyncio.Future[FeedPart | None] = self._loop.create_future()
        timeout = self._loop.call_later(wait_seconds, _resolve, answer, None)
        self._readers += 1
        self._enqueue([(cursor, answer)])
        try:
            return await answer
        finally:
            timeout.cancel()
            self._readers -= 1
            if not self._readers:
                self._stop()

    def _enqueue(self, readers: list[_Reader]) -> None:
        self._queued += readers
        if self._timer is None and self._queued:
            pause = min(_PAUSE_SECONDS_PER_READER * self._readers, _PAUSE_SECONDS_MAX)
            start_at = max(self._started_at + pause, self._loop.time() + pause / 8)
            self._timer = self._loop.call_at(start_at, self._start_rounds)

    def _start_rounds(self) -> None:
        """Start shared long polls (rounds) for the queued readers, merging old, underfull ones."""
        self._timer, self._started_at = None, self._loop.time()
        capacity = limits.FEED_CURSORS_PER_CALL_MAX
        idle_rounds = [
            task
            for task, (started_at, readers) in self._rounds.items()
            if started_at + _IDLE_SECONDS <= self._started_at and len(_waiting(readers)) < capacity
        ]
        if len(idle_rounds) >= _IDLE_ROUNDS_MAX:  # Their readers join the new rounds.
            for task in idle_rounds:
                task.cancel()
                self._queued += self._rounds.pop(task).readers
        queued, self._queued = _waiting(self._queued), []
        for start in range(0, len(queued), capacity):
            readers = queued[start : start + capacity]
            task = self._loop.create_task(self._run_round(readers))
            self._rounds[task] = _Round(self._started_at, readers)
            task.add_done_callback(self._on_round_done)

    async def _run_round(self, readers: list[_Reader]) -> None:
        reply = await self._send(FeedsCall([cursor for cursor, _ in readers], _ROUND_WAIT_MS))
        for at, part in reply.parts:
            _resolve(readers[at][1], part)

    def _on_round_done(self, task: asyncio.Task[None]) -> None:
        """Queue a round's unserved readers again or, if it failed, let each read by itself."""
        ended = self._rounds.pop(task, None)  # None if its readers have moved to a new round.
        readers = [] if ended is None else _waiting(ended.readers)
        if task.cancelled() or task.exception() is not None:
            for _, answer in readers:  # Each then gets its own request's reply or error.
                answer.set_result(None)
        else:
            self._enqueue(readers)

    def _stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for task in self._rounds:
            task.cancel()
        self._on_idle()


def _waiting(readers: list[_Reader]) -> list[_Reader]:
    return [reader for reader in readers if not reader[1].done()]


def _resolve(answer: asyncio.Future[FeedPart | None], part: FeedPart | None) -> None:
    if not answer.done():
        answer.set_result(part)
