"""Schedules a replica's periodic checks, and computes what is due.

Polling fifty times a second would be most of an idle node's work. An idle node therefore sleeps
until its next deadline, and any event may move that wake-up earlier.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from raftq.consensus.clocks.leader_clock import LeaderClock
from raftq.core.machine import Machine

BUSY_SECONDS: Final = 0.02
"""The interval while work is in progress."""
IDLE_SECONDS: Final = 0.1
"""The longest interval while idle, which bounds the delay of anything detected by polling. It is
well below the leader clock's `STEP_MAX_MS`, above which lease time is lost."""
_SOON_SECONDS: Final = 0.001
"""The shortest interval, so that slightly different clocks cause no busy loop."""
_EVICTION_SLACK_MS: Final = 250
"""How long an expired outcome waits for any entry to evict it, before it gets an empty one."""


class CoalescedCall:
    """A callback that is scheduled at most once at a time, so that many events share one call."""

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._is_pending = False

    def schedule(self) -> None:
        """Call the callback in the next event-loop iteration."""
        if not self._is_pending:
            self._is_pending = True
            self._loop.call_soon(self._run)

    def run_unless_scheduled(self) -> None:
        if not self._is_pending:
            self._callback()

    def _run(self) -> None:
        self._is_pending = False
        self._callback()


class Timer:
    """A one-shot timer whose deadline can only move earlier."""

    def __init__(self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
        self._loop = loop
        self._callback = callback
        self._handle: asyncio.TimerHandle | None = None
        self.is_open = True
        """Whether `plan` can have an effect, because no wake-up or only an idle one is pending."""

    def plan(self, due_seconds: float | None) -> None:
        """Schedule the next wake-up, or move it earlier.

        `due_seconds` is the time until the next deadline, or None while work is in progress. An
        overdue deadline is polled at the busy interval.
        """
        self.is_open = due_seconds is not None and due_seconds > 0
        seconds = BUSY_SECONDS
        if due_seconds is not None and due_seconds > 0:
            seconds = min(max(due_seconds, _SOON_SECONDS), IDLE_SECONDS)
        if self._handle is not None:
            if self._loop.time() + seconds >= self._handle.when():
                return
            self._handle.cancel()
        self._handle = self._loop.call_later(seconds, self._on_time)

    def cancel(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        self.is_open = True

    def _on_time(self) -> None:
        self._handle = None
        self.is_open = True
        self._callback()


def time_is_due(machine: Machine, clock: LeaderClock) -> bool:
    """Return whether the state machine has work that an entry with the current time triggers."""
    lease_due_ms = machine.next_lease_deadline_ms()
    wall_due_at_ms = machine.next_wall_due_at_ms(_EVICTION_SLACK_MS)
    lease_now_ms = machine.lease_now_ms + clock.pending_lease_ms
    is_lease_due = lease_due_ms is not None and lease_due_ms <= lease_now_ms
    return is_lease_due or (wall_due_at_ms is not None and wall_due_at_ms <= clock.wall_ms)


def schedule_is_due(machine: Machine, clock: LeaderClock) -> bool:
    """Return whether a schedule's tick is due. That needs a command, not just an empty entry."""
    next_at_ms = machine.schedules.next_at_ms()
    return next_at_ms is not None and next_at_ms <= clock.wall_ms


def due_seconds(machine: Machine, clock: LeaderClock) -> float:
    """Return the time until either of the above is due, unless an entry comes first.

    This is an estimate, because lease time can stop and wall time can be set.
    """
    lease_due_ms = machine.next_lease_deadline_ms()
    lease_now_ms = machine.lease_now_ms + clock.pending_lease_ms
    in_ms = inf if lease_due_ms is None else lease_due_ms - lease_now_ms
    times_ms = [machine.next_wall_due_at_ms(_EVICTION_SLACK_MS), machine.schedules.next_at_ms()]
    if times_ms != [None, None]:
        in_ms = min(in_ms, min(at_ms for at_ms in times_ms if at_ms is not None) - clock.wall_ms)
    return in_ms / 1_000
