"""All values, by key and by the second in which they end."""

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from msgspec import Struct

from raftq.protocol import limits

NEVER_MS: Final = 2**62


class KeptValue(Struct, array_like=True, frozen=True, gc=False):
    """A value, and when it was written: in which log entry, and at which wall time."""

    key: str
    value: bytes
    ttl_ms: int
    index: int
    written_at_ms: int

    @property
    def ends_at_ms(self) -> int:
        """From when it counts as absent."""
        return self.written_at_ms + self.ttl_ms if self.ttl_ms else NEVER_MS

    @property
    def size_bytes(self) -> int:
        """What it counts towards the bound."""
        return len(self.key) + len(self.value)


class Values:
    """One that has ended stays until the next full second, so that few entries remove many."""

    def __init__(self) -> None:
        self.by_key: dict[str, KeptValue] = {}
        self.size_bytes = 0
        self._by_second: dict[int, dict[str, None]] = {}
        """Keys in the order of their writes; an emptied second stays until it is the first."""
        self._seconds: list[int] = []

    def get(self, key: str, now_ms: int) -> KeptValue | None:
        """Return a value that has not ended."""
        kept = self.by_key.get(key)
        return kept if kept is not None and kept.ends_at_ms > now_ms else None

    def put(self, kept: KeptValue) -> None:
        """Add or replace a value."""
        self.remove(kept.key)
        self.by_key[kept.key] = kept
        self.size_bytes += kept.size_bytes
        at_ms = _second_ms(kept)
        if at_ms not in self._by_second:
            self._by_second[at_ms] = {}
            heappush(self._seconds, at_ms)
        self._by_second[at_ms][kept.key] = None

    def remove(self, key: str) -> None:
        """Remove a value, if it is here."""
        if (kept := self.by_key.pop(key, None)) is not None:
            self.size_bytes -= kept.size_bytes
            del self._by_second[_second_ms(kept)][key]

    def next_ms(self) -> int | None:
        """Return when the next ones are to be removed."""
        seconds = self._seconds
        while seconds and not self._by_second[seconds[0]]:
            del self._by_second[heappop(seconds)]
        return seconds[0] if seconds and seconds[0] < NEVER_MS else None

    def due(self, now_ms: int, count_max: int) -> list[str]:
        """Return the first keys that are to be removed."""
        at_ms = self.next_ms()
        if at_ms is None or at_ms > now_ms:
            return []
        return list(islice(self._by_second[at_ms], count_max))

    def rows(self) -> Iterator[KeptValue]:
        """Yield all, in the order in which they go."""
        for at_ms in sorted(self._by_second):
            yield from (self.by_key[key] for key in list(self._by_second[at_ms]))

    @property
    def fullness(self) -> float:
        """How much of the nearer bound is used, from 0 to 1."""
        return max(
            len(self.by_key) / limits.VALUES_KEPT_MAX, self.size_bytes / limits.VALUE_BYTES_KEPT_MAX
        )


def _second_ms(kept: KeptValue) -> int:
    return -(-kept.ends_at_ms // 1_000) * 1_000
