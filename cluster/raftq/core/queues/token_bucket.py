"""A token bucket in integer arithmetic, which is exact however often it is updated.

The level is measured in units of 1/`per_ms` of a token, and `count` units are added every
millisecond, so refilling needs no division and loses nothing to rounding.
"""

from msgspec import Struct

from raftq.protocol.options import Rate


class Bucket(Struct, array_like=True, gc=False, eq=False, forbid_unknown_fields=True):
    """The tokens of a rate that are currently available. Snapshots store its fields in order.

    The capacity is `burst` tokens plus just under one millisecond of refill. Without that margin, a
    token taken at the next whole millisecond would lose the fraction that accrued since it became
    available, and the rate would not be reached. In any T milliseconds, at most `burst + count * T
    / per_ms` single tokens (rounded down) can be taken. Taking many at once may leave a debt, which
    is repaid before the next token is available.

    Args:
        level: The level in fractions of a token. A negative level is a debt.
        at_ms: The time of that level. Only `set_back` decreases it.
    """

    level: int
    at_ms: int

    @classmethod
    def full(cls, rate: Rate, now_ms: int) -> Bucket:
        return cls(rate.burst * rate.per_ms, now_ms)

    @classmethod
    def at_capacity(cls, rate: Rate, now_ms: int) -> Bucket:
        """Return a bucket that behaves like one that has been idle for a long time."""
        return cls(_capacity(rate), now_ms)

    def at_capacity_ms(self, rate: Rate) -> int:
        """Return the time from which the level no longer rises."""
        return self.at_ms - (self.level - _capacity(rate)) // rate.count

    def _level_at(self, rate: Rate, now_ms: int) -> int:
        level = self.level + max(0, now_ms - self.at_ms) * rate.count
        return min(level, _capacity(rate))

    def tokens(self, rate: Rate, now_ms: int) -> int:
        return max(0, self._level_at(rate, now_ms) // rate.per_ms)

    def admits(self, rate: Rate, now_ms: int, n: int = 1) -> bool:
        """Return whether n tokens may be taken at once: they are available, or the bucket is full.

        Without the second case, a request for more than `burst`, such as a large enqueue, could
        never succeed.
        """
        return self._level_at(rate, now_ms) >= min(n, rate.burst) * rate.per_ms

    def take(self, rate: Rate, now_ms: int, n: int = 1) -> None:
        assert self.admits(rate, now_ms, n), "more tokens are taken than there are"
        self.level = self._level_at(rate, now_ms) - n * rate.per_ms
        self.at_ms = max(self.at_ms, now_ms)

    def next_ms(self, rate: Rate, now_ms: int, n: int = 1) -> int:
        """Return the earliest time, not before `now_ms`, at which n tokens are admitted."""
        missing = min(n, rate.burst) * rate.per_ms - self.level
        return max(now_ms, self.at_ms - (-missing // rate.count))

    def set_back(self, by_ms: int) -> None:
        """Adjust to wall time being set back, keeping the current level."""
        self.at_ms = max(self.at_ms - by_ms, 0)

    def change(self, old: Rate, new: Rate, now_ms: int) -> None:
        """Switch to another rate, keeping the current level up to the new capacity.

        The conversion rounds down by less than one unit of the new rate.
        """
        level = self._level_at(old, now_ms) * new.per_ms // old.per_ms
        self.level = min(level, _capacity(new))
        self.at_ms = max(self.at_ms, now_ms)


def _capacity(rate: Rate) -> int:
    return rate.burst * rate.per_ms + rate.count - 1


def bucket_of(
    bucket: Bucket | None, old: Rate | None, new: Rate | None, now_ms: int
) -> Bucket | None:
    """Return the bucket to use after a rate changes from `old` to `new`. None means no rate."""
    if new is None:
        return None
    if bucket is None or old is None:
        return Bucket.full(new, now_ms)
    if old != new:
        bucket.change(old, new, now_ms)
    return bucket
