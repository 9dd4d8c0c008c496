"""Decides in which order a consumer asks for the tasks of several queues.

The cluster grants leases queue by queue and compares priorities only within a queue. To apply them
across queues, the consumer assumes that a queue's next task has the priority of its previous one,
and asks the most urgent queue first. A queue that is passed over is probed once a second, in case a
more urgent task has arrived. If the probed task must wait after all, it is requeued.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftq.protocol.replies import LeasedTask

_PROBE_SECONDS: Final = 1.0


class QueueOrder:
    """Orders the queues of consecutive lease requests. Call `plan` and `accept` alternately.

    Args:
        rotates: Whether queues of equal priority take turns. Otherwise earlier ones go first.
        priority_of: Returns a task's priority, where 0 goes first. Without it, all are equal.
    """

    def __init__(
        self,
        queues: Sequence[str],
        rotates: bool = True,
        priority_of: Callable[[LeasedTask], int] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._queues = deque(queues)
        self._rotates = rotates
        self._priority_of = priority_of if len(queues) > 1 else None
        self._clock = clock
        self._position = {name: 0 if rotates else at for at, name in enumerate(queues)}
        self._backlog: dict[str, int] = {}
        """The latest priority of each queue that may have more tasks."""
        self._checked_at: dict[str, float] = {}
        self._asked: list[str] = []

    def plan(self, count: int) -> tuple[list[str], int]:
        """Return the queues and the number of tasks for a request of at most `count` tasks."""
        self._asked = list(self._queues)
        if self._priority_of is None:
            return self._asked, count
        best = min(self._backlog.values(), default=0)
        self._asked.sort(key=lambda name: self._backlog.get(name, best))
        if probed := [name for name in self._asked[1:] if self._needs_probe(name, best)]:
            self._asked.sort(key=lambda name: name not in probed)
        return self._asked, 1 if probed or not self._checked_at else count

    def _needs_probe(self, queue: str, best: int) -> bool:
        is_stale = self._clock() - self._checked_at.get(queue, -math.inf) >= _PROBE_SECONDS
        if self._rotates:  # The rotation reaches all queues except the less urgent ones.
            return is_stale and self._backlog.get(queue, best) > best
        return is_stale and (best > 0 or self._backlog.get(queue, best) > best)

    def accept(self, leases: Sequence[LeasedTask]) -> list[LeasedTask]:
        """Record the response to a request, and return the leases that need not be requeued."""
        if self._rotates:
            self._queues.rotate(-1)
        if self._priority_of is None:
            return list(leases)
        reached = self._asked.index(leases[-1].queue) + 1 if leases else len(self._asked)
        for name in self._asked[:reached]:
            self._backlog.pop(name, None)
            self._checked_at[name] = self._clock()
        rival = min(
            ((priority, self._position[name]) for name, priority in self._backlog.items()),
            default=(math.inf, 0),
        )
        accepted: list[LeasedTask] = []
        for each in leases:
            priority = self._priority_of(each)
            is_accepted = (priority, self._position[each.queue]) <= rival
            if is_accepted:
                accepted.append(each)
            if each is leases[-1] or not is_accepted:
                self._backlog[each.queue] = priority
        return accepted
