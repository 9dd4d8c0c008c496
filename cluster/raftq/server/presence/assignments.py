"""Divides the Raft groups among busy clients, so that each group has few of them at a time.

A group does more work when a few clients send it large batches than when all send small ones.
Clients that choose on their own collide and leave groups idle, so the home group's leader assigns
them. The list is not replicated: a new leader learns it from the clients' next calls.
"""

from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from raftq.protocol import limits
from raftq.protocol.groups import AssignedGroups, AssignGroups

POOLS_MAX: Final = 256
CLIENTS_PER_POOL_MAX: Final = 2 * limits.GROUPS_MAX
"""Further clients are placed by their random ids, which is even enough among so many."""
_ROUNDING: Final = 0.1
"""A client gets a second group at 1.9 times the average load of a group. Rates are noisy, and
rounding at 1.5 would often disturb clients with equal loads."""


class _Report(NamedTuple):
    at_ms: int
    tasks_per_second: int | None


class Assignments:
    """The busy clients of each pool. `now_ms` must be a monotonic clock."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._pools: dict[int, dict[int, _Report]] = {}
        """The least recently used pool comes first. Clients keep their order of arrival."""

    def assign(self, call: AssignGroups) -> AssignedGroups:
        now_ms = self._now_ms()
        oldest_ms = now_ms - limits.ASSIGNMENT_KEPT_MS
        known = self._pools.pop(call.pool, {})
        reports = {client: report for client, report in known.items() if report.at_ms >= oldest_ms}
        self._pools[call.pool] = reports
        if len(self._pools) > POOLS_MAX:
            del self._pools[next(iter(self._pools))]
        if call.client in reports or len(reports) < CLIENTS_PER_POOL_MAX:
            reports[call.client] = _Report(now_ms, call.tasks_per_second)
            rates = _estimated([report.tasks_per_second for report in reports.values()])
            first, count = _range_of(list(reports).index(call.client), rates, call.groups)
        else:
            first, count = call.client, 1
        rotations, passed_ms = divmod(now_ms, limits.ASSIGNMENT_ROTATES_MS)
        rotates_in_ms = limits.ASSIGNMENT_ROTATES_MS - passed_ms
        return AssignedGroups((first + rotations) % call.groups, count, rotates_in_ms)


def _estimated(rates: Sequence[int | None]) -> list[float]:
    average = fmean([rate for rate in rates if rate] or [1])
    return [rate or average for rate in rates]


def _range_of(place: int, rates: Sequence[float], groups: int) -> tuple[int, int]:
    """Return the first group and the number of groups of the client at a place in `rates`.

    Each client gets groups in proportion to its rate, and at least one. The ranges follow each
    other, wrap around if they need more groups than exist, and are stretched if they need fewer.
    """
    total_rate = sum(rates)
    widths = [max(int(groups * rate / total_rate + _ROUNDING), 1) for rate in rates]
    start, total_width = sum(widths[:place]), sum(widths)
    if total_width >= groups:
        return start, widths[place]
    first = start * groups // total_width
    return first, (start + widths[place]) * groups // total_width - first
