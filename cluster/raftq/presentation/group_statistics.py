"""Adds up the statistics of several Raft groups, for the client and for the dashboard's node.

Percentiles cannot be averaged, and the first names of each group need not be the first of all. Each
group therefore sends the histograms of all its names, in pages that are ordered by name. They are
merged like sorted files, so the memory holds only one page of each group and the result.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final, TypeAlias

from msgspec import structs

from raftq.presentation.histograms import Counts
from raftq.presentation.statistics import StatisticsPeriod, first_names, name_statistics, points_of
from raftq.protocol.history import (
    AttemptCounts,
    Coverage,
    Histograms,
    HistogramsCall,
    NameStatistics,
    SortedStatisticsCall,
    Statistics,
)
from raftq.protocol.limits import MINUTE_MS
from raftq.protocol.placement import HOME

SILENT: Final = "it did not answer, so its tasks are missing"
TOO_OLD: Final = "it runs an older version of raftq, so its tasks are missing"
_ROWS_PER_STEP: Final = 20
"""The event loop may run something else after this many names or points."""

Reader: TypeAlias = Callable[[HistogramsCall], Awaitable[Histograms]]


class GroupMissing(Exception):
    """A reader raises this to leave its group out. The message becomes the group's notice."""


def combined_coverage(parts: Mapping[int, Coverage]) -> Coverage:
    """Merge the Raft groups' reports of what their histories lack. Each notice names its group."""
    notices = [
        f"group {number}: {part.notice}" for number, part in sorted(parts.items()) if part.notice
    ]
    return Coverage(
        node=next((part.node for _, part in sorted(parts.items()) if part.node), ""),
        notice="; ".join(notices),
        is_available=all(part.is_available for part in parts.values()),
        is_current=all(part.is_current for part in parts.values()),
        gaps=[gap for part in parts.values() for gap in part.gaps],
        trimmed_until_ms=max(part.trimmed_until_ms or 0 for part in parts.values()) or None,
    )


async def merged_statistics(
    readers: Mapping[int, Reader], call: SortedStatisticsCall
) -> Statistics | None:
    """Return the statistics of the groups that answer, or None if none does."""
    groups = _Groups(readers)
    while groups.readers:  # `_merge` removes a group that fails midway, and is then retried.
        if (statistics := await _merge(groups, call)) is not None:
            return statistics
    return None


class _Groups:
    def __init__(self, readers: Mapping[int, Reader]) -> None:
        self.readers = dict(readers)
        """The groups that have not failed."""
        self.coverages: dict[int, Coverage] = {}

    async def read(self, calls: Mapping[int, HistogramsCall]) -> dict[int, Histograms]:
        """Return the pages of the groups that answer. The others are not asked again."""
        reads = [self.readers[number](call) for number, call in calls.items()]
        outcomes = await asyncio.gather(*reads, return_exceptions=True)
        pages: dict[int, Histograms] = {}
        for number, outcome in zip(calls, outcomes, strict=True):
            if isinstance(outcome, GroupMissing):
                self.coverages[number] = Coverage(notice=str(outcome), is_available=False)
                del self.readers[number]
            elif isinstance(outcome, BaseException):
                raise outcome
            elif outcome.coverage.is_available:
                self.coverages[number], pages[number] = outcome.coverage, outcome
            else:
                self.coverages[number] = outcome.coverage
                del self.readers[number]
        return pages


async def _merge(groups: _Groups, call: SortedStatisticsCall) -> Statistics | None:
    """Return None if a group has failed after its first page, so that a part of it was counted."""
    request = HistogramsCall(call.span, call.name, call.queue, call.is_comparison)
    pages = await groups.read(dict.fromkeys(groups.readers, request))
    if not pages:
        return None
    # Each group has chosen its period by its own clock, and a step may have begun in between.
    until_by_group = {number: page.until_ms for number, page in pages.items()}
    period = StatisticsPeriod(call.span, until_by_group[min(pages)])
    request = structs.replace(request, until_ms=period.until_ms)
    shifted = [number for number, page in pages.items() if page.from_ms != period.from_ms]
    pages |= await groups.read(dict.fromkeys(shifted, request))
    previous = None
    if call.is_comparison:
        # A group that began later was added or idle. It has lost nothing.
        began = [page.began_at_ms for page in pages.values() if page.began_at_ms is not None]
        lost_until_ms = max(page.lost_until_ms for page in pages.values())
        previous = period.previous(min(began, default=None), lost_until_ms)
    total = _Total(call, period, is_compared=previous is not None and previous.is_covered)
    while groups.readers.keys() == until_by_group.keys():
        if not (cursors := await total.add(pages)):
            parts = _with_clock_skew_notices(groups.coverages, until_by_group, period)
            coverage = parts[HOME] if parts.keys() == {HOME} else combined_coverage(parts)
            return Statistics(
                *(period.from_ms, period.until_ms, period.step_ms, total.names),
                *(points_of(total.by_time), coverage, total.has_more, previous),
            )
        pages = await groups.read(
            {number: structs.replace(request, after=name) for number, name in cursors.items()}
        )
    return None


def _with_clock_skew_notices(
    coverages: Mapping[int, Coverage], clock_by_group: Mapping[int, int], period: StatisticsPeriod
) -> dict[int, Coverage]:
    """Add a notice for each group whose clock is a minute or more from the end of the period."""
    result = dict(coverages)
    for group, clock_ms in clock_by_group.items():
        if minutes := abs(clock_ms - period.until_ms) // MINUTE_MS:
            notice = f"its clock differs by {minutes} min. {result[group].notice}".strip()
            result[group] = structs.replace(result[group], notice=notice)
    return result


class _Total:
    """The sum of the pages so far."""

    def __init__(
        self, call: SortedStatisticsCall, period: StatisticsPeriod, *, is_compared: bool
    ) -> None:
        self.names: list[NameStatistics] = []
        self.has_more = False
        self.by_time: defaultdict[int, Counts] = defaultdict(Counts)
        self._call = call
        self._period = period
        self._is_compared = is_compared
        self._rows: dict[int, deque[tuple[str, AttemptCounts, AttemptCounts]]] = {}
        """The rows of each group that are not yet added up."""
        self._cursors: dict[int, str] = {}
        """The last name of each group that has another page."""

    async def add(self, pages: Mapping[int, Histograms]) -> dict[int, str]:
        """Add pages. Return the cursors of the groups whose next pages are needed, if any."""
        for number, page in pages.items():
            for count, (at_ms, counts) in enumerate(page.points, 1):
                self.by_time[at_ms].add_message(counts)
                if not count % _ROWS_PER_STEP:
                    await asyncio.sleep(0)
            self._rows[number] = deque(page.names)
            self._cursors.pop(number, None)
            if page.has_more:
                self._cursors[number] = page.names[-1][0]
        rows = list(self.names)
        for count, row in enumerate(self._complete_rows(), 1):
            rows.append(row)
            if not count % _ROWS_PER_STEP:
                await asyncio.sleep(0)
        self.names, has_more = first_names(rows, self._call)
        self.has_more |= has_more
        return {number: name for number, name in self._cursors.items() if not self._rows[number]}

    def _complete_rows(self) -> Iterator[NameStatistics]:
        """Merge the groups' sorted rows, and yield the sum for each task name."""
        buffers = self._rows.values()
        # A group in `_cursors` has another page. If its rows run out, the next name may be there.
        while any(buffers) and all(self._rows[group] for group in self._cursors):
            name = min(rows[0][0] for rows in buffers if rows)  # Each row begins with its name.
            current, previous = Counts(), Counts()
            for rows in buffers:
                if rows and rows[0][0] == name:
                    _, now, before = rows.popleft()
                    current.add_message(now)
                    previous.add_message(before)
            if self._is_compared:
                yield name_statistics(name, current, previous, self._period)
            elif current != Counts():  # Omit a name that ran only in the previous period.
                yield name_statistics(name, current, None, self._period)
