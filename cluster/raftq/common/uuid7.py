"""Generates UUIDv7 (RFC 9562, 5.7): a 48-bit millisecond timestamp and increasing random bits.

Ids that sort by time keep the tasks of one producer in order. The clock and the random number
generator are injected so that the simulator can replace them. `uuid.uuid7` does not allow that.
"""

from collections.abc import Callable
from struct import unpack
from typing import Final, TypeAlias

_RANDOM_BITS: Final = 74
_RANDOM_MASK: Final = (1 << _RANDOM_BITS) - 1
_STEP_BITS: Final = 32
_LOW_BITS: Final = 62
"""The number of random bits below the two variant bits."""


_Link: TypeAlias = "tuple[int, int, dict[int, _Link]]"
"""The timestamp and random part of an id, and its successor under the key `_NEXT`."""
_NEXT: Final = 0


class Uuid7:
    """Generates strictly increasing ids.

    It is thread-safe and reentrant, because a signal handler or a `__del__` method may call it in
    the middle of another call. It therefore uses no lock. The ids form a linked list: the caller
    whose `setdefault` links a successor to the newest id wins, and any other caller retries after
    that successor.
    """

    def __init__(self, wall_ms: Callable[[], int], random_bits: Callable[[int], int]) -> None:
        self._wall_ms = wall_ms
        self._random_bits = random_bits
        self._newest: _Link = (-1, 0, {})
        """This may lag behind the end of the list."""

    def __call__(self) -> bytes:
        now_ms = self._wall_ms()
        while True:
            last = self._last()
            ms, random = self._successor(last, now_ms)
            link: _Link = (ms, random, {})
            if last[2].setdefault(_NEXT, link) is link:
                self._newest = link
                return _id(ms, random).to_bytes(16, "big")

    def many(self, count: int) -> list[bytes]:
        """Return `count` new ids, at a tenth of the cost per id."""
        if count < 1:
            return []
        now_ms, more = self._wall_ms(), count - 1
        steps: tuple[int, ...] | None = None
        while True:
            last = self._last()
            ms, first = self._successor(last, now_ms)
            if steps is None:
                drawn = self._random_bits(_STEP_BITS * more) if more else 0
                steps = unpack(f"<{more}I", drawn.to_bytes(more * _STEP_BITS // 8, "little"))
            random = first + sum(steps) + more
            # A carry into the high bits is very rare.
            if random >> _LOW_BITS != first >> _LOW_BITS:
                return [self() for _ in range(count)]
            link: _Link = (ms, random, {})
            if last[2].setdefault(_NEXT, link) is link:
                self._newest = link
                break
        value = _id(ms, first)
        ids = [value.to_bytes(16, "big")]
        for step in steps:
            value += 1 + step
            ids.append(value.to_bytes(16, "big"))
        return ids

    def _last(self) -> _Link:
        last = self._newest
        while last[2]:  # Other callers were interrupted before they could update `_newest`.
            last = last[2][_NEXT]
        return last

    def _successor(self, last: _Link, now_ms: int) -> tuple[int, int]:
        """Return the timestamp and random part of an id that is greater than `last`."""
        now_ms = max(now_ms, 0)  # An id cannot represent a time before 1970.
        last_ms, last_random, _ = last
        if now_ms > last_ms:
            return now_ms, self._random_bits(_RANDOM_BITS)
        # In the same millisecond, or after the clock was set back, count up from the last id.
        random = last_random + 1 + self._random_bits(_STEP_BITS)
        if random <= _RANDOM_MASK:
            return last_ms, random
        return last_ms + 1, self._random_bits(_RANDOM_BITS)


def _id(ms: int, random: int) -> int:
    high, low = random >> _LOW_BITS, random & ((1 << _LOW_BITS) - 1)
    return ms << 80 | 7 << 76 | high << 64 | 2 << 62 | low
