"""How many tasks a worker leases ahead of its slots: as many short ones as it ran a moment ago.

Else each task pays a round trip and most of a log entry. Source:
docs/decisions/0014-leases-ahead.md.
"""

from typing import Final

from raftq.protocol import limits

WORK_SECONDS: Final = 0.1
"""Of a worker's own work, for which it leases ahead."""
KEPT_SECONDS: Final = 0.5
"""How long a task that has not begun is kept from other workers."""
_SHORT_SECONDS: Final = 0.05
_REST_SECONDS: Final = 600.0


class Lookahead:
    """Counts the short runs of one worker, in spans of `WORK_SECONDS`."""

    def __init__(self) -> None:
        self._span_ends_at = self._rests_until = self._ended_at = 0.0
        self._runs = self._runs_before = 0

    def ran(self, began_at: float, now: float) -> None:
        """Count a run that has ended."""
        if now >= self._span_ends_at:
            self._begin_span(now)
        self._runs += now - began_at < _SHORT_SECONDS
        self._ended_at = now

    def starved(self, now: float) -> None:
        """Leave out the time since the last run: the worker has waited for tasks that were there.

        Else a cluster that answers slowly is asked for ever fewer tasks, in ever more calls.
        """
        if now - self._ended_at < KEPT_SECONDS:
            self._span_ends_at = min(self._span_ends_at + now - self._ended_at, now + WORK_SECONDS)

    def tasks(self, now: float) -> int:
        """Return how many to lease ahead."""
        if now >= self._span_ends_at:
            self._begin_span(now)
        runs = max(self._runs, self._runs_before)
        return min(runs, limits.LEASES_PER_CALL_MAX) if now >= self._rests_until else 0

    def rest(self, now: float) -> None:
        """Take none ahead for long: the queues have tasks that must begin when they are leased."""
        self._rests_until = now + _REST_SECONDS

    def forget(self, now: float) -> None:
        """Take none ahead until it is known anew that runs are short."""
        self._rests_until = max(self._rests_until, now + WORK_SECONDS)
        self._runs = 0
        self._begin_span(now)

    def _begin_span(self, now: float) -> None:
        follows = now < self._span_ends_at + WORK_SECONDS
        self._runs_before, self._runs = self._runs if follows else 0, 0
        self._span_ends_at = now + WORK_SECONDS
