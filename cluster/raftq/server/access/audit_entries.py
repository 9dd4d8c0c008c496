"""The bounded list of changes that a node shows as its audit log.

When it is full, the token and operation with the most entries lose their oldest one. A program that
saves thousands of schedules therefore displaces its own entries, and not an operator's purge.
"""

from collections import deque
from collections.abc import Iterable, Iterator

from msgspec import structs

from raftq.protocol.replies import Change


class AuditEntry(Change, frozen=True):
    """A change that the log keeps. Released versions ignore the added field when they read it."""

    earlier: int = 0
    """The number of earlier changes in its series."""

    def change(self) -> Change:
        return Change(*structs.astuple(self)[:-1])

    def stored_form(self) -> Change:
        """The history deletes by content, so an entry of a released version keeps its form."""
        return self if self.earlier else self.change()


class _Series:
    """The entries of one token and operation, oldest first."""

    def __init__(self, omitted: int) -> None:
        self.entries: deque[AuditEntry] = deque()
        self.omitted = omitted


class AuditEntries:
    """Keeps up to `count_max` changes. If `is_one_series`, those are simply the newest."""

    def __init__(self, count_max: int, *, is_one_series: bool = False) -> None:
        self.count_max = count_max
        self._is_one_series = is_one_series
        self._series: dict[tuple[str, str], _Series] = {}
        self._count = 0
        self._added_numbers = range(0)
        self._evicted: list[AuditEntry] = []

    def add(self, change: Change) -> AuditEntry:
        series = self._series.get(self._key(change))
        earlier = series.omitted + len(series.entries) if series else 0
        entry = AuditEntry(**structs.asdict(change), earlier=earlier)
        self._append(entry)
        first = self._added_numbers.start if self._added_numbers else change.number
        self._added_numbers = range(first, change.number + 1)
        return entry

    def restore(self, stored: Iterable[AuditEntry]) -> None:
        """Merge the entries from before this start with those that have been added since."""
        added, self._series, self._count = self._series, {}, 0
        for entry in stored:
            if entry.number not in self._added_numbers:
                self._append(entry)
        for key, series in added.items():
            merged = self._series.setdefault(key, _Series(omitted=0))
            merged.omitted += series.omitted
            merged.entries += series.entries
            self._count += len(series.entries)
        while self._count > self.count_max:
            self._evict()

    def take_evicted(self) -> list[AuditEntry]:
        """Return the entries that have been evicted since the last call."""
        evicted, self._evicted = self._evicted, []
        return evicted

    def newest_at_ms(self, who: str, operation: str) -> int | None:
        series = self._series.get((who, operation))
        return series.entries[-1].at_ms if series else None

    def changes(self) -> Iterator[Change]:
        """Yield the changes in no defined order. The oldest of a series counts the evicted ones."""
        for series in self._series.values():
            for entry in series.entries:
                change = entry.change()
                if series.omitted and entry is series.entries[0]:
                    what = f"{entry.what} earlier_omitted={series.omitted}".lstrip()
                    change = structs.replace(change, what=what)
                yield change

    def _key(self, change: Change) -> tuple[str, str]:
        return ("", "") if self._is_one_series else (change.who, change.operation)

    def _append(self, entry: AuditEntry) -> None:
        key = self._key(entry)
        if key not in self._series:
            self._series[key] = _Series(omitted=entry.earlier)
        self._series[key].entries.append(entry)
        self._count += 1
        if self._count > self.count_max:
            self._evict()

    def _evict(self) -> None:
        key, longest = max(
            self._series.items(),
            key=lambda item: (len(item[1].entries), -item[1].entries[0].number),
        )
        self._evicted.append(longest.entries.popleft())
        longest.omitted += 1
        self._count -= 1
        if not longest.entries:
            del self._series[key]
