"""The time series behind the dashboard's charts, for the last ten minutes and six hours.

Every node samples its own copy of the state, so the series are complete after a failover.
"""

from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, pairwise
from operator import itemgetter
from typing import Final, NamedTuple

from raftq.consensus.contract import Replica
from raftq.server.history.local import History
from raftq.server.monitoring.ranking import STATES, QueueCensus

_GAUGES: Final = ("ready", "leased", "dead")
_RATES: Final = ("done", "enqueued")
_WIDTH: Final = len(_GAUGES) + len(_RATES)
_COLUMNS: Final = itemgetter(*map(STATES.index, (*_GAUGES, "done")), -1)
_COARSE_SAMPLES: Final = 2_161
_QUEUES_MAX: Final = 50
"""The queues with the most tasks get their own series, which takes up to 5.6 MB."""
_QUEUES_PER_SECOND: Final = 300
"""Each further 300 queues add one second to the sampling interval."""


class _Sample(NamedTuple):
    at: float
    queues: tuple[str, ...]
    counts: array[int]
    """One row for each of `queues`, followed by a row with the totals of all queues."""
    is_complete: bool
    """Whether `queues` has every queue that exists."""


class Charts:
    def __init__(self, replica: Replica, history: History | None = None) -> None:
        self._replica = replica
        self._history = history
        self._fine: deque[_Sample] = deque(maxlen=601)
        self._coarse: deque[_Sample] = deque(maxlen=_COARSE_SAMPLES)
        self._index = -1
        self._interval_seconds = 1
        self._census: QueueCensus | None = None
        """The sample in progress; with many queues it takes several calls of `sample`."""

    def sample(self, now: float) -> None:
        """Take a sample if one is due. Call this several times per second with the wall time."""
        if self._census is None:
            interval = self._interval_seconds
            if self._fine and self._fine[-1].at // interval == now // interval:
                return
            if self._index == self._replica.applied_index:
                self._append(self._fine[-1]._replace(at=now))
                return
            # Catching up would show as a spike.
            if self._replica.view().not_ready_reason is not None:
                return
            self._census = QueueCensus(self._replica.machine, _QUEUES_MAX)
            self._index = self._replica.applied_index
        if self._census.step():
            census, self._census = self._census, None
            queue_count = len(census.selected) + census.omitted_queues
            self._interval_seconds = 1 + queue_count // _QUEUES_PER_SECOND
            rows = map(_COLUMNS, (*census.selected.values(), census.totals))
            counts = array("q", chain.from_iterable(rows))
            self._append(_Sample(now, tuple(census.selected), counts, not census.omitted_queues))

    def _append(self, sample: _Sample) -> None:
        self._fine.append(sample)
        if not self._coarse or self._coarse[-1].at // 10 != sample.at // 10:
            self._coarse.append(sample)
            if self._history is not None:
                note = (sample.at, sample.queues, sample.counts.tolist(), sample.is_complete)
                self._history.add_note("charts", note, _COARSE_SAMPLES)

    async def restore(self, now: float) -> None:
        """Load the samples from before this start. They are ten seconds apart in both series."""
        kind = tuple[float, tuple[str, ...], list[int], bool]
        notes = await self._history.notes("charts", kind) if self._history else []
        stored = [
            _Sample(at, queues, array("q", counts), rest) for at, queues, counts, rest in notes
        ]
        for samples, seconds in ((self._fine, 600), (self._coarse, 6 * 3_600)):
            until = samples[0].at if samples else now
            merged = [*(old for old in stored if now - seconds <= old.at < until), *samples]
            samples.clear()
            samples.extend(merged)

    def series(self, is_long: bool, covers: Callable[[str], bool] | None) -> dict[str, list[float]]:
        """Return the times, counts and per-second rates of the queues in `covers`, or of all."""
        samples = self._coarse if is_long else self._fine
        names = chain.from_iterable(sample.queues for sample in samples)
        own = set(filter(covers, set(names))) if covers else None
        times, rows = [sample.at for sample in samples], [_rows(sample, own) for sample in samples]
        spans = [max(after - before, 0.1) for before, after in pairwise(times)]
        series = {"at": [round(at, 1) for at in times[1:]]}
        for column, name in enumerate(_GAUGES):
            series[name] = [sum(row[column] for row in table.values()) for table in rows[1:]]
        for column, name in enumerate(_RATES, len(_GAUGES)):
            steps = (
                _increase(before, after, column, earlier.is_complete)
                for earlier, (before, after) in zip(samples, pairwise(rows), strict=False)
            )
            series[name] = [round(step / span, 1) for step, span in zip(steps, spans, strict=True)]
        return series

    def has_gaps(self, is_long: bool, queues: Iterable[str]) -> bool:
        """Return whether any sample may have omitted one of these queues."""
        wanted = set(queues)
        samples = self._coarse if is_long else self._fine
        return not all(sample.is_complete or wanted.issubset(sample.queues) for sample in samples)


def _rows(sample: _Sample, queues: set[str] | None) -> dict[str, Sequence[int]]:
    """Return the counts of each of the given queues, or one row with the totals of all queues."""
    if queues is None:
        return {"": sample.counts[-_WIDTH:]}
    return {
        name: sample.counts[at * _WIDTH : (at + 1) * _WIDTH]
        for at, name in enumerate(sample.queues)
        if name in queues
    }


def _increase(
    before: Mapping[str, Sequence[int]],
    after: Mapping[str, Sequence[int]],
    column: int,
    was_complete: bool,
) -> int:
    """Return how much a counter grew between two samples.

    A queue that a complete sample lacks is new and started at zero. A queue that an incomplete
    sample lacks has an unknown earlier count, and its whole history must not appear as one spike.
    """
    return sum(
        max(row[column] - (before[name][column] if name in before else 0), 0)
        for name, row in after.items()
        if was_complete or name in before
    )
