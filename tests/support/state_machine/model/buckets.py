"""A token bucket in exact fractions."""

from dataclasses import dataclass
from fractions import Fraction
from math import ceil, floor

from raftq.protocol.options import Rate


@dataclass
class SlowBucket:
    """Tokens that accrue evenly. Without a rate there are always enough."""

    rate: Rate | None = None
    tokens: Fraction = Fraction(0)
    """A negative level is a debt, from taking more tokens than were available."""
    at_ms: int = 0

    @classmethod
    def idle(cls, rate: Rate, now_ms: int) -> "SlowBucket":
        """Return a bucket that has not been used for a long time."""
        return cls(rate, _most(rate), now_ms)

    def refill_ms(self, now_ms: int) -> int:
        """Return the time until the bucket is like an idle one."""
        return ceil((_most(self.rate) - self.level(now_ms)) * self.rate.per_ms / self.rate.count)

    def set_rate(self, rate: Rate | None, now_ms: int) -> None:
        """Switch rates, rounding the level down to the new rate's unit. A new bucket is full."""
        if rate is not None and rate != self.rate:
            level = Fraction(rate.burst) if self.rate is None else self.level(now_ms)
            parts = floor(level * rate.per_ms)
            self.tokens = min(Fraction(parts, rate.per_ms), _most(rate))
            self.at_ms = now_ms
        self.rate = rate

    def level(self, now_ms: int) -> Fraction:
        """Return the available tokens. The bucket must have a rate."""
        assert self.rate is not None
        come = Fraction(self.rate.count * (now_ms - self.at_ms), self.rate.per_ms)
        return min(_most(self.rate), self.tokens + come)

    def whole(self, now_ms: int) -> int | None:
        """Return how many may start now; None means any number."""
        return None if self.rate is None else max(0, floor(self.level(now_ms)))

    def take(self, count: int, now_ms: int) -> None:
        if self.rate is not None:
            self.tokens = self.level(now_ms) - count
            self.at_ms = now_ms

    def wait_ms(self, count: int, now_ms: int) -> int:
        """Return the time until this many tokens are available or the bucket is full."""
        if self.rate is None:
            return 0
        missing = min(count, self.rate.burst) - self.level(now_ms)
        return max(0, ceil(missing * self.rate.per_ms / self.rate.count))


def _most(rate: Rate) -> Fraction:
    """Return the capacity: the burst plus just under one millisecond of refill."""
    return rate.burst + Fraction(rate.count - 1, rate.per_ms)
