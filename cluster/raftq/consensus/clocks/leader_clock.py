"""The leader's two clocks, which are stamped into log entries. Replicas read no clock themselves.

Lease time advances by the leader's monotonic clock, and only while there is a leader. One tick adds
at most `STEP_MAX_MS`, so a stalled leader does not expire leases that workers could not extend. It
also stops for `GRACE_MS` after a leader change, so that workers can find the new leader in time.

Wall time is the median of the voters' clocks, which they report in heartbeat replies. One clock
that is a day ahead therefore has no effect. If that clock were trusted, scheduled tasks would start
a day early, and later ones would be delayed for a day, because wall time never goes back. A leader
proposes nothing until it knows the clocks of a quorum. The first leader of a new cluster has no
earlier time by which to choose between two clocks, so it briefly waits for all of them.

A voter reads its clock at some point during the heartbeat's round trip, so each reading is an
interval. Within the intervals, the leader prefers its own clock. If a reading counted as of its
arrival, a slow link would hold wall time back. A task scheduled meanwhile would then start early
when a faster link or another leader made wall time jump.

For the same reason, wall time keeps advancing by monotonic time while the median is behind the time
already reached. That happens after late replies, or when one of two remaining clocks is behind.
Source: docs/decisions/cluster-time.md.
"""

from collections.abc import Callable, Collection
from typing import Final

from raftq.consensus.clocks.clock_steps import ClockSteps
from raftq.protocol import limits

STEP_MAX_MS: Final = 200.0
"""The most lease time that one tick may add. Ticks are a few tens of milliseconds apart."""
CARRIED_PACE: Final = 0.99
"""The rate at which wall time advances by monotonic time alone. It is slightly slow, so that the
clocks eventually catch up and a fast clock starts no task early."""
WRONG_BY_MS: Final = 1_000
"""Clocks that differ by more than this cannot both be right. It also caps a reading's interval."""
GRACE_MS: Final = 2_000.0
FOUNDING_SECONDS: Final = 0.5
"""How long the first leader waits for the remaining clocks after the first reply."""


class LeaderClock:
    """Tracks lease time and wall time between entries."""

    def __init__(
        self,
        *,
        monotonic: Callable[[], float],
        own_wall_ms: Callable[[], int],
        majority: Callable[[], int],
        voters: Callable[[], int],
        own_held_jump_ms: Callable[[], int] = lambda: 0,
    ) -> None:
        self._monotonic = monotonic
        self.own_wall_ms = own_wall_ms
        """Returns this node's wall clock, in milliseconds since 1970."""
        self._majority = majority
        """Returns the size of a quorum, including this node."""
        self._voters = voters
        """Returns the number of voters, including this node."""
        self.own_held_jump_ms = own_held_jump_ms
        """Returns how large a jump of its own clock this node held back at the last
        `own_wall_ms`."""

        self._held_jumps: dict[str, int] = {}
        """How far each other voter's host clock has jumped from the time it reports, if at all."""
        self.steps = ClockSteps(
            uptime=monotonic, carried_ms=lambda: self.carried_ms, held_back_ms=self._held_back_ms
        )
        self._reached: tuple[int, float] | None = None
        """The latest applied wall time, and the monotonic milliseconds at which it was applied."""
        self._readings: dict[str, tuple[float, float]] = {}
        """For each voter, the bounds of its wall clock minus this node's monotonic clock."""
        self._first_reading_at = 0.0
        self._ticked_at: float | None = None  # None unless this node leads.
        self._grace_ms = 0.0  # What remains of `GRACE_MS`.
        self._pending_ms = 0.0  # Lease time that has passed and is in no entry yet.

    def start(self) -> None:
        """Start leading, which starts the grace period."""
        self._ticked_at = self._monotonic()
        self._grace_ms = GRACE_MS
        self._pending_ms = 0.0

    def stop(self) -> None:
        """Stop leading. Lease time that no entry carried is dropped, so leases last longer."""
        self._ticked_at = None
        self._pending_ms = 0.0
        self._readings.clear()
        self._held_jumps.clear()
        self.steps.reset()

    def tick(self) -> None:
        """Add the time since the last tick. A leader must call this frequently."""
        if self._ticked_at is None:
            return
        now = self._monotonic()
        step_ms = min((now - self._ticked_at) * 1_000, STEP_MAX_MS)
        self._ticked_at = now
        in_grace_ms = min(step_ms, self._grace_ms)
        self._grace_ms -= in_grace_ms
        self._pending_ms += step_ms - in_grace_ms

    @property
    def pending_lease_ms(self) -> int:
        """Lease time that has passed and is in no entry yet."""
        return int(self._pending_ms)

    def record_held_jump(self, voter: str, held_jump_ms: int) -> None:
        """Record how far a voter's host clock is ahead of the time that it reported."""
        if held_jump_ms:
            self._held_jumps[voter] = held_jump_ms
        else:
            self._held_jumps.pop(voter, None)

    def record_clock(self, voter: str, wall_at_ms: int, round_trip_ms: float) -> None:
        """Record the clock in a reply that just arrived. An unknown round trip is infinite."""
        if not self._readings:
            self._first_reading_at = self._monotonic()
        low = wall_at_ms - self._monotonic() * 1_000
        high = low + min(round_trip_ms, WRONG_BY_MS)
        known = self._readings.get(voter, (low, high))
        narrowed = max(low, known[0]), min(high, known[1])
        # If an older reading contradicts this one, the clock has been set since.
        self._readings[voter] = narrowed if narrowed[0] <= narrowed[1] else (low, high)

    def keep(self, voters: Collection[str]) -> None:
        """Drop the clocks of all other nodes, which no longer count."""
        self._readings = {voter: seen for voter, seen in self._readings.items() if voter in voters}
        self._held_jumps = {
            voter: jump for voter, jump in self._held_jumps.items() if voter in voters
        }

    @property
    def is_known(self) -> bool:
        """Whether a quorum's clocks are known or, in a new cluster, those of all that respond."""
        known = len(self._readings) + 1
        if known < self._majority():
            return False
        is_new = self._reached is None or not self._reached[0]
        waited = self._monotonic() - self._first_reading_at
        return not is_new or known >= self._voters() or waited >= FOUNDING_SECONDS

    def applied(self, wall_now_ms: int) -> None:
        """Record the applied wall time, even if it went back. Any node may become the leader."""
        if self._reached is None or wall_now_ms != self._reached[0]:
            self._reached = wall_now_ms, self._monotonic() * 1_000

    @property
    def wall_ms(self) -> int:
        """The cluster's wall time, milliseconds since 1970."""
        carried = self.carried_ms
        return max(self._median_ms(carried), carried)

    @property
    def ahead_ms(self) -> int:
        """How far the cluster's wall time is ahead of the clocks."""
        carried = self.carried_ms
        return max(carried - self._median_ms(carried), 0)

    @property
    def carried_ms(self) -> int:
        """The latest applied wall time, advanced at `CARRIED_PACE`, or 0 if there is none."""
        if self._reached is None:
            return 0
        wall_at_ms, reached_ms = self._reached
        return wall_at_ms + int(CARRIED_PACE * (self._monotonic() * 1_000 - reached_ms))

    def _held_back_ms(self) -> int:
        """Return how far wall time would step if every voter followed its host's clock."""
        if not self._held_jumps and not self.own_held_jump_ms():
            return 0
        return self._median_ms(self.carried_ms, with_jumps=True) - self.wall_ms

    def _median_ms(self, carried: int, *, with_jumps: bool = False) -> int:
        """Return the median of the known clocks, in milliseconds since 1970.

        Of two middle values it takes the earlier, because a clock that is ahead starts scheduled
        tasks early. If they differ so much that one must be wrong, it takes the one that is closer
        to the wall time reached so far.
        """
        now_ms = self._monotonic() * 1_000
        own = self.own_wall_ms()
        readings: Collection[tuple[float, float]] = self._readings.values()
        if with_jumps:
            own += self.own_held_jump_ms()
            readings = [
                (low + self._held_jumps.get(voter, 0), high + self._held_jumps.get(voter, 0))
                for voter, (low, high) in self._readings.items()
            ]
        if not readings:
            return own
        lows, highs = [own], [own]
        for low, high in readings:
            lows.append(int(now_ms + low))
            highs.append(int(now_ms + high))
        lows.sort()
        highs.sort()
        first, second = (len(lows) - 1) // 2, len(lows) // 2
        median = _between(lows[first], highs[first], own)
        if first == second:
            return median
        other = _between(lows[second], highs[second], own)
        if other - median > WRONG_BY_MS and abs(other - carried) < abs(median - carried):
            return other
        return median

    def stamp(self) -> tuple[int, int]:
        """Return (lease_advance_ms, wall_at_ms) for the next entry."""
        self.tick()
        pending_ms = int(self._pending_ms)
        # Drop what one entry cannot carry. In the next entry, it would age the leases that this one
        # grants by time that passed before they were granted.
        self._pending_ms -= pending_ms
        return min(pending_ms, limits.LEASE_TIME_STEP_MAX_MS), self.wall_ms


def _between(low: int, high: int, own: int) -> int:
    """Return the point of an interval nearest to `own`, or its start if `own` is far ahead."""
    nearest = min(max(own, low), high)
    return nearest if own - nearest <= WRONG_BY_MS else low
