"""Chooses the group for a producer's new tasks."""

import math
from collections.abc import Sequence
from random import Random
from typing import Final

from raftq.client.groups.raft_group import RaftGroup

STAY_SECONDS: Final = 0.1
"""How long a choice holds, so that a producer's calls share log entries."""
_STAY_TASKS: Final = 256
_SLOW_FACTOR: Final = 8
"""A group is slow if its enqueues take this many times as long as those of the fastest group."""


class Stay:
    """The group that receives new tasks, until a time or a number of tasks is reached."""

    def __init__(self, group: RaftGroup, ends_at: float = -math.inf) -> None:
        self.group: Final = group
        self.ends_at: Final = ends_at
        self.tasks = 0

    def has_ended(self, now: float) -> bool:
        return now >= self.ends_at or self.tasks >= _STAY_TASKS


def least_busy(
    usable: Sequence[RaftGroup], assigned: Sequence[RaftGroup], now: float, random: Random
) -> RaftGroup:
    """Return the usable group with the fewest enqueues in progress, if possible an assigned one."""
    groups = usable
    if any(group not in assigned for group in usable):
        latencies = [group.latency.seconds for group in usable if group.latency.seconds]
        slow_seconds = max(_SLOW_FACTOR * min(latencies, default=0.0), STAY_SECONDS)
        own = [group for group in usable if group in assigned]
        groups = [group for group in own if group.delay_seconds(now) <= slow_seconds] or usable
    loads = {group: len(group.calls) for group in groups}  # Other threads change them.
    fewest = min(loads.values())
    return random.choice([group for group in groups if loads[group] == fewest])
