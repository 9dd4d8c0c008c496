"""The Raft groups that a worker serves first, and how long the others' tasks may wait for it.

The times follow the latency of the worker's acks, so that they suit fast and overloaded nodes.
"""

import math
from collections.abc import Sequence
from typing import Final

from raftq.client.groups.assignment import Assignment
from raftq.client.groups.raft_group import Latency

_IDLE_SECONDS: Final = 2.0
"""A worker whose assigned groups have granted nothing for this long serves all groups again."""
_OVERDUE_ACKS: Final = 16
_OVERDUE_SECONDS_MIN: Final = 0.05
_OVERDUE_SECONDS_MAX: Final = 2.0
_POLL_ACKS: Final = 2
_POLL_SECONDS_MAX: Final = 0.25


class OwnGroups:
    """The assigned groups while they have tasks, and otherwise all groups."""

    def __init__(
        self, assignment: Assignment | None = None, ack_latency: Latency | None = None
    ) -> None:
        self._assignment = assignment
        self._ack_latency = Latency() if ack_latency is None else ack_latency
        self.numbers: Sequence[int] = ()
        self._assigned: Sequence[int] = ()
        self._had_tasks_at = -math.inf

    def update(self, groups: Sequence[int], now: float) -> None:
        """Select from `groups`, which is sorted, and renew the assignment if that is due."""
        assigned = groups
        if self._assignment is not None:
            if self._assignment.is_due:
                self._assignment.renew(len(groups))
            assigned = self._assignment.own(groups)
        if assigned != self._assigned:
            self._assigned, self._had_tasks_at = assigned, now
        self.numbers = assigned if now - self._had_tasks_at < _IDLE_SECONDS else groups

    def record_leases(self, group: int, count: int, now: float) -> None:
        if self._assignment is not None:
            self._assignment.count(count)
        if count and group in self._assigned:
            self._had_tasks_at = now

    @property
    def overdue_seconds(self) -> float:
        """How long a task in another group is left to that group's workers."""
        seconds = _OVERDUE_ACKS * self._ack_latency.seconds
        return min(max(seconds, _OVERDUE_SECONDS_MIN), _OVERDUE_SECONDS_MAX)

    @property
    def poll_seconds(self) -> float:
        """How long a pause between the tasks of a busy group can be, merely because it is slow."""
        return min(_POLL_ACKS * self._ack_latency.seconds, _POLL_SECONDS_MAX)

    async def close(self) -> None:
        if self._assignment is not None:
            await self._assignment.close()
