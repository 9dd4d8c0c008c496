"""A congestion window: work waits where it can still be rejected, instead of timing out in flight.

Clients and the leader each pass new tasks through one. See docs/decisions/admission-control.md.
"""

import asyncio
import math
from collections import OrderedDict
from typing import Final

from msgspec import Struct

CALLS_MIN: Final = 8
"""This many calls may be in flight, except after `back_off`."""
WAIT_SHARE: Final = 2 / 3
"""The share of its timeout for which a call may wait. The rest is for its reply."""
_OVERLOAD_SHARE: Final = 1 / 4
"""What remains of that wait during a lasting overload, in which waiting longer gains nothing."""


class Ticket(Struct, eq=False):
    """One call in a window."""

    weight: int
    entered_at: float
    wait_seconds: float
    admitted: asyncio.Future[bool] | None = None
    """If the call has to wait, this resolves to whether it may start."""
    started_at: float = 0.0
    weight_in_flight: int = 0
    calls_in_flight: int = 0
    """What was in flight when the call started, including itself."""


class CongestionWindow:
    """Keeps as much weight in flight as finishes in `target_seconds`. The rest waits in order.

    `is_shared` means that other senders load the same receiver.
    """

    def __init__(
        self, target_seconds: float, initial_weight: float, *, is_shared: bool = False
    ) -> None:
        self._is_shared = is_shared
        self._target_seconds = self._target_seconds_min = target_seconds
        self._weight_max = initial_weight
        self._weight = 0
        self._calls_min = CALLS_MIN
        self._in_flight: OrderedDict[Ticket, None] = OrderedDict()
        self._waiting: OrderedDict[Ticket, None] = OrderedDict()
        self.waiting_weight = 0
        """This includes admitted calls until they resume, so that no new call overtakes them."""
        self.succeeded_at = self._overloaded_until = -math.inf
        self._futile_wait_seconds = 0.0
        """Until `_overloaded_until`, the calls that may wait less than this are rejected early."""

    def enter(self, weight: int, now: float, wait_seconds: float, *, force: bool = False) -> Ticket:
        """Start a call or queue it; `leave` must follow. With `force`, it always starts."""
        ticket = Ticket(weight, now, wait_seconds)
        is_blocked = self.waiting_weight or (
            len(self._in_flight) >= self._calls_min and self._is_full(now)
        )
        if force or not is_blocked:
            self._start(ticket, now)
            return ticket
        loop = asyncio.get_running_loop()
        timer = loop.call_at(now + wait_seconds, self._time_out, ticket)

        def on_resumed(_: object) -> None:
            timer.cancel()
            self.waiting_weight -= weight
            self._admit_waiting(loop.time())

        ticket.admitted = loop.create_future()
        ticket.admitted.add_done_callback(on_resumed)
        self._waiting[ticket] = None
        self.waiting_weight += weight
        return ticket

    def leave(self, ticket: Ticket, now: float, has_succeeded: bool) -> None:
        if ticket not in self._in_flight:
            self._end_wait(ticket, False)
            return
        if has_succeeded:
            latency = now - ticket.started_at
            # A slow disk or network is not congestion: it also delays nearly isolated calls.
            is_alone = max(ticket.calls_in_flight, len(self._in_flight)) <= CALLS_MIN
            if is_alone or 2 * latency < self._target_seconds:
                # So do other senders, which must not raise each other's targets without limit.
                ceiling = _OVERLOAD_SHARE * ticket.wait_seconds if self._is_shared else math.inf
                self._target_seconds = max(min(2 * latency, ceiling), self._target_seconds_min)
            # By Little's law, this weight would have met the target. It doubles at most.
            target = self._target_seconds
            fitting = ticket.weight_in_flight * target / max(latency, target / 2)
            self._weight_max = (min if latency > target else max)(self._weight_max, fitting)
            if latency < self._target_seconds_min:
                self._calls_min = CALLS_MIN
            self.succeeded_at = now
        del self._in_flight[ticket]
        self._weight -= ticket.weight
        if self._waiting:
            self._admit_waiting(now)

    def back_off(self, ticket: Ticket) -> None:
        """Halve the window, because the receiver has rejected a call or has not answered it."""
        self._weight_max = min(self._weight_max, ticket.weight_in_flight / 2)
        if self._waiting:
            self._calls_min = 1

    def _is_full(self, now: float) -> bool:
        oldest = next(iter(self._in_flight))
        return self._weight >= self._weight_max or now - oldest.started_at > self._target_seconds

    def _start(self, ticket: Ticket, now: float) -> None:
        self._in_flight[ticket] = None
        self._weight += ticket.weight
        ticket.started_at = now
        ticket.weight_in_flight, ticket.calls_in_flight = self._weight, len(self._in_flight)

    def _admit_waiting(self, now: float) -> None:
        """Start waiting calls in order while they fit. In a lasting overload, reject them early."""
        while self._waiting:
            ticket = next(iter(self._waiting))
            # If a call with a similar timeout has just timed out here (see `_time_out`), this call
            # probably will too. It is rejected after a part of its wait, which renews the overload.
            is_futile = (
                now < self._overloaded_until and ticket.wait_seconds < self._futile_wait_seconds
            )
            if is_futile and now - ticket.entered_at > _OVERLOAD_SHARE * ticket.wait_seconds:
                self._overloaded_until = now + ticket.wait_seconds
                self._end_wait(ticket, is_admitted=False)
            elif len(self._in_flight) >= self._calls_min and self._is_full(now):
                return
            else:
                self._start(ticket, now)
                self._end_wait(ticket, is_admitted=True)

    def _time_out(self, ticket: Ticket) -> None:
        # If other calls kept succeeding, the cause is an overload and not a stall.
        if self.succeeded_at > ticket.entered_at + ticket.wait_seconds / 2:
            self._overloaded_until = ticket.entered_at + 2 * ticket.wait_seconds
            self._futile_wait_seconds = 2 * ticket.wait_seconds
        self._end_wait(ticket, False)

    def _end_wait(self, ticket: Ticket, is_admitted: bool) -> None:
        self._waiting.pop(ticket, None)
        if ticket.admitted is not None and not ticket.admitted.done():
            ticket.admitted.set_result(is_admitted)
