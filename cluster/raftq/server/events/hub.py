"""Delivers events to the subscribers of this node within a bounded share of the event loop.

A subscriber requests its next batch once it has sent the previous one. Waiting subscribers are
served in rounds. A round runs after new entries are applied, at most once per `_ROUND_SECONDS`, and
has a budget for the events that it scans and delivers. Subscribers that the budget did not cover go
first in the next round. The cost is therefore bounded for any number of subscribers, filters and
events. A subscriber that cannot keep up falls out of the ring buffer and is disconnected with
`events_lost`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from copy import copy
from typing import Any, Final, NamedTuple

from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.consensus.contract import Replica
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.auth.grants import Grant
from raftq.protocol.errors import (
    EventsLost,
    Forbidden,
    NotReady,
    RaftqError,
    RateLimited,
    ShuttingDown,
)
from raftq.protocol.events import Position, TaskEvent
from raftq.server.events.recent_events import Cursor, EventFilter, EventRing

_log = logging.getLogger(__name__)

_ROUND_SECONDS: Final = 0.01
_STEPS_PER_ROUND: Final = 5_000
"""The event groups that all cursors together scan in one round, which takes about 2 ms."""
_EVENTS_PER_ROUND: Final = 1_000
"""The events delivered in one round, which takes about 2 ms including their encoding."""
_HEARTBEAT_SECONDS: Final = limits.EVENT_MARK_MS / 1_000
_CHECK_INTERVAL_SECONDS: Final = 1.0
_UNREADY_SECONDS: Final = 3.0
"""How long a node may be leaderless or lagging before it sends its subscribers to another node. An
election takes less time."""
_LINGER_SECONDS: Final = 1.0
"""How long a stopping node waits for its subscribers to read the final error."""


class EventBatch(NamedTuple):
    """The next events for a subscriber. An empty batch is a heartbeat with its position."""

    events: list[TaskEvent]
    position: Position


class EventSubscriber:
    """One subscriber's position in the event stream. Create it with `EventHub.subscribe`."""

    def __init__(self, hub: EventHub, cursor: Cursor, grant: Grant) -> None:
        self._hub = hub
        self._loop = asyncio.get_running_loop()
        self.cursor: Final = cursor
        self.grant: Final = grant
        self._error: RaftqError | None = None
        """Only copies are kept and raised, because a traceback would form a reference cycle."""
        self._waiting: asyncio.Future[EventBatch] | None = None

    @property
    def position(self) -> Position:
        return self.cursor.position

    async def next(self) -> EventBatch:
        """Wait for the next events or the next heartbeat.

        Raises:
            EventsLost: The subscriber was too slow.
            ShuttingDown, NotReady: The subscriber should resume on another node.
            Forbidden: The subscriber's token was revoked.
        """
        if self._error is not None:
            raise copy(self._error)
        self._waiting = self._loop.create_future()
        timer = self._loop.call_later(_HEARTBEAT_SECONDS, self.deliver, list[TaskEvent]())
        self._hub.wait(self)
        try:
            return await self._waiting
        finally:
            timer.cancel()
            self._waiting = None
            self._hub.leave(self)

    @property
    def is_waiting(self) -> bool:
        """Whether the subscriber can take a batch. If not, its cursor must not advance."""
        return self._waiting is not None and not self._waiting.done()

    def deliver(self, events: list[TaskEvent]) -> None:
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_result(EventBatch(events, self.cursor.position))

    def end(self, error: RaftqError) -> None:
        """End the subscription with an error, which `next` raises."""
        self._error = self._error or copy(error)
        if self._waiting is not None and not self._waiting.done():
            self._waiting.set_exception(copy(self._error))

    def too_slow(self, seconds: float) -> EventsLost:
        """Count and return the error for a subscriber that has stopped reading."""
        self._hub.cut_off_total += 1
        return EventsLost(f"this subscriber is too slow: it read no events for {seconds} s")

    def close(self) -> None:
        self.end(ShuttingDown("this subscription was closed"))
        self._hub.remove(self)


class EventHub:
    """The event buffer of this node and its subscribers.

    Args:
        acknowledged_index: Takes a deadline, and returns a log index that covers every write
            acknowledged so far.
    """

    def __init__(
        self, replica: Replica, acknowledged_index: Callable[[float], Awaitable[int]]
    ) -> None:
        self._replica = replica
        self._acknowledged_index = acknowledged_index
        self._loop = asyncio.get_running_loop()
        self._base_index = replica.base_index
        self.ring: Final = EventRing(self._base_index)
        self.subscriptions: dict[EventSubscriber, None] = {}
        self._opening = 0
        self._waiting: dict[EventSubscriber, None] = {}
        """The subscribers that wait for a batch, least recently served first."""
        self._round: asyncio.TimerHandle | None = None
        self._round_at = 0.0
        self._check_timer: asyncio.TimerHandle | None = None
        self._unready_since: float | None = None
        self._closed: RaftqError | None = None
        self._pushers: set[asyncio.Task[None]] = set()
        self.cut_off_total = 0
        """The number of subscribers that were too slow or requested evicted events."""

    def on_applied(self, applied: Applied) -> None:
        """Buffer the events of an entry. Without subscribers, that is the only cost."""
        if self._replica.base_index != self._base_index:
            self._detect_snapshot()
        self.ring.append(applied)
        if self._waiting and self._round is None:
            self._schedule_round()

    def _detect_snapshot(self) -> None:
        """Reset the buffer if a snapshot has replaced the state machine."""
        if self._replica.base_index != self._base_index:
            self._base_index = self._replica.base_index
            self.ring.reset(self._base_index)

    async def subscribe(
        self, event_filter: EventFilter, position: Position | None, deadline: float
    ) -> EventSubscriber:
        """Create a subscription, which the caller must close.

        Args:
            position: Where the subscription starts, which may be ahead of this node. None means
                after every write acknowledged before this call.
            deadline: The event-loop time by which the leader must have reported that position.

        Raises:
            EventsLost: The events after `position` have been evicted.
            RateLimited: This node has too many subscriptions.
            NoLeader: No leader reported the current position in time.
            ShuttingDown: This node is stopping.
        """
        event_filter.grant.require("events")
        if event_filter.queue is not None:
            event_filter.grant.require_queue(event_filter.queue)
        self._check_open()
        if position is None:
            self._opening += 1
            try:
                position = Position(await self._acknowledged_index(deadline))
            finally:
                self._opening -= 1
            self._check_open()
        self._detect_snapshot()
        try:
            cursor = Cursor(self.ring, position, event_filter)
        except RaftqError:
            self.cut_off_total += 1
            raise
        subscription = EventSubscriber(self, cursor, event_filter.grant)
        self.subscriptions[subscription] = None
        if self._check_timer is None:
            self._check_timer = self._loop.call_later(
                _CHECK_INTERVAL_SECONDS, self._check_readiness
            )
        return subscription

    def _check_open(self) -> None:
        if self._closed is not None:
            raise self._closed
        if len(self.subscriptions) + self._opening >= limits.SUBSCRIPTIONS_MAX:
            raise RateLimited(
                f"this node already has {limits.SUBSCRIPTIONS_MAX} subscriptions; use another one",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )

    def push(self, pushing: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a coroutine that sends a subscription's batches, as a task that the hub owns."""
        task = asyncio.ensure_future(pushing)
        self._pushers.add(task)
        task.add_done_callback(self._on_pushed)
        return task

    def _on_pushed(self, task: asyncio.Task[None]) -> None:
        self._pushers.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.error("event_push_failed", exc_info=error)

    def wait(self, subscription: EventSubscriber) -> None:
        """Serve a subscriber in the next round that has events for it."""
        self._waiting[subscription] = None
        if self._round is None and subscription.cursor.is_behind:
            self._schedule_round()

    def leave(self, subscription: EventSubscriber) -> None:
        self._waiting.pop(subscription, None)

    def remove(self, subscription: EventSubscriber) -> None:
        self.subscriptions.pop(subscription, None)
        self.leave(subscription)
        if not self.subscriptions and self._check_timer is not None:
            self._check_timer.cancel()
            self._check_timer = self._unready_since = None

    def _schedule_round(self) -> None:
        self._round = self._loop.call_at(self._round_at + _ROUND_SECONDS, self._run_round)

    def _run_round(self) -> None:
        self._round = None
        self._round_at = self._loop.time()
        events_left, steps_left = _EVENTS_PER_ROUND, _STEPS_PER_ROUND
        for subscription in list(self._waiting):
            if events_left <= 0 or steps_left <= 0:
                break
            del self._waiting[subscription]
            delivered, steps = self._serve(
                subscription, min(events_left, limits.EVENTS_PER_BATCH_MAX), steps_left
            )
            events_left -= delivered
            steps_left -= steps + 1
        if any(waiter.cursor.is_behind for waiter in self._waiting):
            self._schedule_round()

    def _serve(
        self, subscription: EventSubscriber, events_max: int, steps_max: int
    ) -> tuple[int, int]:
        """Deliver a subscriber's events, or move it to the back of the queue if it has none."""
        if not subscription.is_waiting:
            return 0, 0
        try:
            events, steps = subscription.cursor.read(events_max, steps_max)
        except RaftqError as error:
            self.cut_off_total += 1
            subscription.end(error)
            return 0, 1
        if events:
            subscription.deliver(events)
        else:
            self._waiting[subscription] = None
        return len(events), steps

    def _check_readiness(self) -> None:
        """Send subscribers to other nodes if this node has not been ready for too long."""
        self._check_timer = self._loop.call_later(_CHECK_INTERVAL_SECONDS, self._check_readiness)
        reason = self._replica.view().not_ready_reason
        now = self._loop.time()
        if reason is None:
            self._unready_since = None
        elif self._unready_since is None:
            self._unready_since = now
        elif now - self._unready_since >= _UNREADY_SECONDS:
            self._end_all(NotReady(reason))

    def end_revoked(self, is_valid: Callable[[Grant], bool]) -> None:
        for subscription in list(self.subscriptions):
            if not is_valid(subscription.grant):
                subscription.end(
                    Forbidden("the token of this subscription was revoked or has expired")
                )

    def close(self, error: RaftqError) -> None:
        """End all subscriptions with an error, and reject new ones with it."""
        self._closed = error
        self._end_all(error)

    def _end_all(self, error: RaftqError) -> None:
        for subscription in list(self.subscriptions):
            subscription.end(error)

    async def stop(self) -> None:
        self.close(self._closed or ShuttingDown("this node is shutting down; use another one"))
        for timer in (self._round, self._check_timer):
            if timer is not None:
                timer.cancel()
        if self._pushers:
            _, late = await asyncio.wait(self._pushers, timeout=_LINGER_SECONDS)
            await cancel_and_wait(*late)
