"""Sends the feed items of all attempts of a worker together, with one request per Raft group."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftq.app.jobs.feed_buffer import FeedBuffer
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.leases import HeldLeases
from raftq.client.consuming.outages import OUTAGE
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol.errors import LeaseLost, RaftqError
from raftq.protocol.feeds import FeedBatch
from raftq.protocol.placement import token_group

_log = logging.getLogger(__name__)
INTERVAL_SECONDS: Final = 0.1
"""The time between two requests, each of which is a log entry."""
_WARNING_INTERVAL_SECONDS: Final = 10.0


@dataclass(slots=True, eq=False)
class _Feed:
    buffer: FeedBuffer
    on_confirmed: Callable[[int], None] | None = None
    on_flushed: Callable[[], None] | None = None


_Sending: TypeAlias = tuple[_Feed, FeedBatch, int]
"""A batch, and the position of its last entry."""


class FeedSender:
    """Polls the buffers of the attempts that have emitted, so that `emit` wakes no other thread.

    Args:
        leases: The leases that the worker holds. The items of any other lease are dropped.
            A lease is reported to them as lost as soon as a reply shows that it has ended.
    """

    def __init__(self, client: AsyncClient, leases: HeldLeases[Any]) -> None:
        self._groups = defaultdict[int, _GroupSender](lambda: _GroupSender(client, leases))
        self.flushes: Final[set[asyncio.Future[None]]] = set()
        """A future for each `flush` whose callback has not been called yet."""

    def watch(self, buffer: FeedBuffer, on_confirmed: Callable[[int], None] | None = None) -> None:
        """Send a buffer's entries from now on, and report the positions that are confirmed."""
        self._groups[token_group(buffer.token)].add(_Feed(buffer, on_confirmed))

    def flush(self, buffer: FeedBuffer, then: Callable[[], None]) -> None:
        """Send a buffer's last entries at once. Call `then` when they are written or rejected."""
        flushed = asyncio.get_running_loop().create_future()

        def on_flushed() -> None:
            self.flushes.discard(flushed)
            flushed.set_result(None)
            then()

        self.flushes.add(flushed)
        self._groups[token_group(buffer.token)].add(_Feed(buffer, None, on_flushed))

    async def close(self) -> None:
        """Stop sending. The callbacks of unfinished flushes are never called."""
        await cancel_and_wait(*[group.task for group in self._groups.values() if group.task])


class _GroupSender:
    def __init__(self, client: AsyncClient, leases: HeldLeases[Any]) -> None:
        self._client = client
        self._leases = leases
        self._feeds: dict[int, _Feed] = {}
        self._ending: dict[int, _Feed] = {}
        """The feeds whose attempts wait to be settled."""
        self._has_ending = asyncio.Event()
        self._is_delayed = False
        self._warn_at = 0.0
        self.task: asyncio.Task[None] | None = None

    def add(self, feed: _Feed) -> None:
        token = feed.buffer.token
        if feed.on_flushed is None:
            self._feeds[token] = feed
        else:
            self._feeds.pop(token, None)
            self._ending[token] = feed
            self._has_ending.set()
        if self.task is None:
            self.task = asyncio.create_task(self._run(), context=Context())

    async def _run(self) -> None:
        """Send the feeds of ended attempts at once, and the others once per interval."""
        loop, due_at = asyncio.get_running_loop(), 0.0
        try:
            while self._feeds or self._ending:
                feeds = list(self._ending.values())
                if loop.time() >= due_at:
                    due_at = loop.time() + INTERVAL_SECONDS
                    feeds += self._feeds.values()
                self._is_delayed = False
                if batches := self._batches(feeds):
                    await self._send(batches)
                self._report_flushed()
                if self._is_delayed:
                    await asyncio.sleep(INTERVAL_SECONDS)
                elif self._feeds and not self._ending:
                    self._has_ending.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(due_at):
                            await self._has_ending.wait()
        finally:
            self.task = None

    def _batches(self, feeds: Sequence[_Feed]) -> list[_Sending]:
        batches: list[_Sending] = []
        for feed in feeds:
            buffer = feed.buffer
            if buffer.token not in self._leases:
                buffer.drop_all_with_error(LeaseLost("the lease has ended"))
            if buffer.error is not None:
                self._feeds.pop(buffer.token, None)
            elif buffer.entries and (unsent := buffer.next_batch()) is not None:
                batches.append((feed, unsent.batch, unsent.last_offset))
        return batches

    async def _send(self, batches: Sequence[_Sending]) -> None:
        try:
            with allow_slow_transfers():
                replies = await self._client.emit([batch for _, batch, _ in batches])
        except OUTAGE as error:
            self._delay(error)
            return
        except RaftqError as error:
            if len(batches) == 1:
                batches[0][0].buffer.drop_all_with_error(error)
                return
            for batch in batches:  # One invalid batch must not fail the other attempts.
                await self._send([batch])
            return
        for (feed, _, position), reply in zip(batches, replies, strict=True):
            problem = feed.buffer.apply_reply(reply, position)
            if isinstance(problem, LeaseLost):
                if (held := self._leases.get(feed.buffer.token)) is not None:
                    self._leases.lose(held, problem.code)
            elif isinstance(problem, OUTAGE):
                self._delay(problem)
            elif problem is None and feed.on_confirmed is not None:
                feed.on_confirmed(position)

    def _delay(self, error: RaftqError) -> None:
        self._is_delayed = True
        if (now := asyncio.get_running_loop().time()) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_SECONDS
            _log.warning("feed_delayed", extra={"error": str(error)})

    def _report_flushed(self) -> None:
        """Notify each finished attempt that has no entries left to send, so it can be settled."""
        for token, feed in list(self._ending.items()):
            if not feed.buffer.entries:
                del self._ending[token]
                assert feed.on_flushed is not None
                feed.on_flushed()
