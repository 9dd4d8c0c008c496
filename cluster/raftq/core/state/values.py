"""The key-value store, indexed by key and by the second in which each value expires."""

from collections import OrderedDict
from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from msgspec import Struct, structs

from raftq.core.queues.number_heap import OBSOLETE_SLACK
from raftq.core.state.released_results import ReleasedResults
from raftq.core.tasks.spill import Blob, spilled_bytes
from raftq.protocol import limits

NEVER_MS: Final = 2**62
RESULT_OVERHEAD_BYTES: Final = 400
"""The memory that a result takes in addition to its key and value."""


class KeptValue(Struct, frozen=True, gc=False):
    """A value, with the log index and wall time of its write."""

    key: str
    value: Blob
    ttl_ms: int
    index: int
    written_at_ms: int

    @property
    def ends_at_ms(self) -> int:
        return self.written_at_ms + self.ttl_ms if self.ttl_ms else NEVER_MS

    @property
    def size_bytes(self) -> int:
        return len(self.key) + len(self.value)


class Values:
    """All values. Expired ones are removed at the next full second, in few log entries."""

    def __init__(self) -> None:
        self.by_key: dict[str, KeptValue] = {}
        self.size_bytes = 0
        self.spilled_bytes = 0
        """The part of `size_bytes` that this replica keeps on its disk."""
        self._by_second: dict[int, dict[str, None]] = {}
        """Keys in write order."""
        self._seconds: list[int] = []
        """A heap of those seconds. Behind its front, it can contain obsolete ones."""
        self.results: OrderedDict[str, None] = OrderedDict()
        """The keys that `SetResult` wrote, oldest first."""
        self.result_bytes = 0
        self.first_result_index = 0
        """The log index of the first `SetResult`, or 0."""
        self.released_index = 0
        """Results that were written up to this log index may be only in the history."""
        self.released = ReleasedResults()

    def get(self, key: str, now_ms: int) -> KeptValue | None:
        kept = self.by_key.get(key)
        return kept if kept is not None and kept.ends_at_ms > now_ms else None

    def exists(self, key: str, now_ms: int) -> bool:
        """Return whether a conditional write sees a value, which may have been released."""
        return bool(self.get(key, now_ms) or self.released.get(key, now_ms))

    def put(self, kept: KeptValue) -> None:
        self.remove(kept.key)
        self.by_key[kept.key] = kept
        self.size_bytes += kept.size_bytes
        self.spilled_bytes += spilled_bytes(kept.value)
        at_ms = _second_ms(kept)
        if at_ms not in self._by_second:
            self._by_second[at_ms] = {}
            heappush(self._seconds, at_ms)
        self._by_second[at_ms][kept.key] = None

    def shift(self, kept: KeptValue, written_at_ms: int) -> None:
        """Change the time of a value's write. A result keeps its place among the results."""
        # The results are set aside, because `put` would remove the key from them.
        results, self.results = self.results, OrderedDict()
        self.put(structs.replace(kept, written_at_ms=written_at_ms))
        self.results = results

    def add_result(self, key: str) -> None:
        """Allow the value of a key, which must be the newest result, to be released."""
        self.results[key] = None
        self.result_bytes += self.by_key[key].size_bytes + RESULT_OVERHEAD_BYTES

    def excess_results(
        self, now_ms: int, after: int, *, kept_bytes: int, kept_ms: int
    ) -> list[KeptValue]:
        """Return the oldest results after a log index that exceed both a total size and an age."""
        excess: list[KeptValue] = []
        excess_bytes = self.result_bytes - kept_bytes
        for key in self.results:
            kept = self.by_key[key]
            is_young = now_ms - kept.written_at_ms < kept_ms
            if excess_bytes <= 0 or is_young or len(excess) >= limits.DUE_PER_ENTRY_MAX:
                break
            if kept.index > after:
                excess.append(kept)
                excess_bytes -= kept.size_bytes + RESULT_OVERHEAD_BYTES
        return excess

    def remove(self, key: str) -> None:
        if (kept := self.by_key.pop(key, None)) is not None:
            if key in self.results:
                del self.results[key]
                self.result_bytes -= kept.size_bytes + RESULT_OVERHEAD_BYTES
            self.size_bytes -= kept.size_bytes
            self.spilled_bytes -= spilled_bytes(kept.value)
            at_ms = _second_ms(kept)
            del self._by_second[at_ms][key]
            if not self._by_second[at_ms]:
                self._remove_second(at_ms)

    def _remove_second(self, at_ms: int) -> None:
        """Remove an expiry time. Its heap entry is dropped at the front, or by a rebuild."""
        del self._by_second[at_ms]
        if len(self._seconds) > 2 * len(self._by_second) + OBSOLETE_SLACK:
            self._seconds = sorted(self._by_second)
        while self._seconds and self._seconds[0] not in self._by_second:
            heappop(self._seconds)

    def next_ms(self) -> int | None:
        seconds = self._seconds
        return seconds[0] if seconds and seconds[0] < NEVER_MS else None

    def due(self, now_ms: int, count_max: int) -> list[str]:
        """Return up to `count_max` keys of the earliest second that is due."""
        at_ms = self.next_ms()
        if at_ms is None or at_ms > now_ms:
            return []
        return list(islice(self._by_second[at_ms], count_max))

    def rows(self) -> Iterator[KeptValue]:
        """Yield all values in the order of their expiry; the caller may replace them meanwhile."""
        for at_ms in sorted(self._by_second):
            yield from (self.by_key[key] for key in list(self._by_second.get(at_ms, ())))

    @property
    def fullness(self) -> float:
        """The used fraction of the count limit or the size limit, whichever is higher."""
        return max(
            len(self.by_key) / limits.VALUES_KEPT_MAX, self.size_bytes / limits.VALUE_BYTES_KEPT_MAX
        )


def _second_ms(kept: KeptValue) -> int:
    return -(-kept.ends_at_ms // 1_000) * 1_000
