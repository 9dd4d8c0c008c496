"""Finds the limits behind which more and more tasks are parked.

The state machine has only the present counts, so every node samples its own copy of them. A new
leader therefore has the earlier samples too.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from heapq import nlargest
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

from raftq.consensus.contract import Replica
from raftq.protocol import limits
from raftq.protocol.history import TaskFinding

GROWING_BACKLOG: Final = "growing_backlog"
_SAMPLE_MS: Final = 10 * limits.SECOND_MS
_PERIODS: Final = 4
_SAMPLES_PER_PERIOD: Final = (6, 30)
"""Periods of one minute find fast growth. Those of five find growth that arrives in batches."""
_GROWTH_MIN: Final = 10
_BACKLOGS_MAX: Final = 200
"""Only the largest backlogs are sampled."""

_BacklogId: TypeAlias = tuple[str, str]
"""A queue, and the description of the limits for which its tasks wait."""


class _Size(NamedTuple):
    parked: int = 0
    ready: int = 0
    """The ready tasks of the whole queue."""


class GrowingBacklogs:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._samples = deque[dict[_BacklogId, _Size]](maxlen=_PERIODS * max(_SAMPLES_PER_PERIOD))
        self._sampled_interval = -1

    def sample(self) -> None:
        """Take a sample if one is due. Call this at least once per second."""
        replica = self._replica
        interval = replica.wall_ms // _SAMPLE_MS
        if interval == self._sampled_interval or not replica.is_between_entries:
            return
        if replica.view().not_ready_reason is not None:  # Catching up would look like growth.
            return
        self._sampled_interval = interval
        parked = replica.machine.parked_by_limit()
        largest = nlargest(_BACKLOGS_MAX, parked, key=parked.__getitem__)
        counts = replica.machine.queue_counts(["ready"], [queue for queue, _ in largest])
        self._samples.append({key: _Size(parked[key], counts[key[0]][0]) for key in largest})

    def notes(self) -> Iterator[TaskFinding]:
        """Yield a note for each backlog that keeps growing, the largest first."""
        samples = list(self._samples)
        for backlog in samples[-1] if samples else ():
            sizes = [sample.get(backlog, _Size()) for sample in samples]
            for period in _SAMPLES_PER_PERIOD:
                recent = sizes[-_PERIODS * period :]
                # Tasks are parked only when a worker reaches them, so the parked tasks of a single
                # burst may grow for a long time while its ready tasks shrink.
                series = [x.parked for x in recent], [x.parked + x.ready for x in recent]
                if all(_keeps_growing(counts, period) for counts in series):
                    yield _note(backlog, recent)
                    break


def _keeps_growing(counts: Sequence[int], period: int) -> bool:
    """Return whether the lowest count has risen from each period to the next, and still rises.

    The lowest counts ignore batches that are worked off in time, and a single burst raises them at
    most twice. To rule out noise, the last period must lie above all of the first.
    """
    if len(counts) < _PERIODS * period:
        return False
    lows = [min(counts[start : start + period]) for start in range(0, len(counts), period)]
    return (
        all(earlier < later for earlier, later in pairwise(lows))
        and lows[-1] >= max(counts[:period]) + _GROWTH_MIN
        and counts[-1] > counts[-1 - period]
    )


def _note(backlog: _BacklogId, sizes: Sequence[_Size]) -> TaskFinding:
    queue, limit = backlog
    minutes = len(sizes) * _SAMPLE_MS // limits.MINUTE_MS
    text = (
        f"the backlog of the queue {queue} behind {limit} keeps growing: from "
        f"{sizes[0].parked:,} to {sizes[-1].parked:,} tasks in {minutes} min"
    )
    remedy = "raise the limit, or enqueue fewer tasks"
    if all(size.ready for size in sizes):  # The limit admits tasks that no worker takes.
        remedy = "ready tasks wait too, so first check its workers and its own limits"
    advice = f"see its limits and largest backlogs with `raftq queue show {queue}`; {remedy}"
    return TaskFinding(GROWING_BACKLOG, queue, queue, text, advice)
