"""The groups that the home group has assigned to a busy producer or worker.

An assignment is only a preference. A client without one uses all groups, so nothing waits for the
home group, and nodes that do not know the call change nothing. See docs/decisions/groups.md.
"""

import asyncio
import math
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Final, NamedTuple, TypeVar, cast

from raftq.client.groups.raft_group import RaftGroup
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.protocol import limits
from raftq.protocol.errors import RaftqError, RequestError
from raftq.protocol.groups import AssignedGroups, AssignGroups

T = TypeVar("T")

PRODUCERS: Final = 0
"""The pool of all producers."""
BUSY_TASKS_PER_SECOND: Final = 50
_MEASURE_SECONDS: Final = 1.0
_RENEW_SECONDS: Final = 3.0
_EARLY_RENEWAL_SECONDS: Final = (0.5, 1.0)
"""Clients that become busy together learn of each other only from their next replies."""
_KEPT_SECONDS: Final = limits.ASSIGNMENT_KEPT_MS / 1_000
_REJECTED_SECONDS: Final = 60.0
"""How long a client does not ask again if the home group's nodes are too old for the call."""
_BURST_TASKS: Final = 2_000
"""How far a client may exceed twice its reported rate before its assignment no longer fits."""


def worker_pool(queues: Sequence[str]) -> int:
    """Return the pool of the workers with these queues, which can do each other's work."""
    return 1 + zlib.crc32(" ".join(queues).encode())


class _Assigned(NamedTuple):
    groups: int
    first: int
    width: int
    rotates_at: float
    expires_at: float
    tasks_max: float
    """The tasks in one measurement for which it is good."""


class Assignment:
    """Measures a client's rate of tasks, and renews its assignment while it is busy.

    Several threads may share it. A lost update only makes one measurement less exact.
    """

    def __init__(
        self, home: RaftGroup, pool: int, random: Random, *, clock: Callable[[], float]
    ) -> None:
        self._home = home
        self._pool = pool
        self._random = random
        self._clock = clock

        self._client_id: int | None = None
        self._tasks = 0
        """The tasks since `_measured_at`."""
        self._measured_at = self._renew_at = self._rejected_until = -math.inf
        self._renewals = 0
        """How many there have been since the client became busy."""
        self._rate: int | None = None
        """The smoothed rate, once it is known."""
        self._assigned: _Assigned | None = None
        self._request: asyncio.Task[None] | None = None

    def count(self, tasks: int) -> None:
        self._tasks += tasks

    def own(self, groups: Sequence[T]) -> Sequence[T]:
        """Return this client's part of the groups, which are in order of their numbers."""
        assigned, now = self._assigned, self._clock()
        if assigned is None or assigned.groups != len(groups) or now >= assigned.expires_at:
            return groups
        if self._tasks > assigned.tasks_max:
            return groups
        first = assigned.first + (now >= assigned.rotates_at)
        return [groups[(first + offset) % len(groups)] for offset in range(assigned.width)]

    @property
    def is_due(self) -> bool:
        has_become_busy = not self._renewals and self._tasks >= BUSY_TASKS_PER_SECOND
        return (has_become_busy or self._clock() >= self._renew_at) and not self._is_asking

    @property
    def _is_asking(self) -> bool:
        request = self._request
        return not (request is None or request.done() or request.get_loop().is_closed())

    def renew(self, groups: int) -> None:
        """End the current measurement, and report it in the background if the client is busy."""
        now, renewals, tasks = self._clock(), self._renewals, self._tasks
        seconds = max(now - self._measured_at, _EARLY_RENEWAL_SECONDS[0])
        rate = int(tasks / seconds)
        self._tasks, self._measured_at = 0, now
        has_paused = seconds >= _KEPT_SECONDS  # The home group has forgotten this client.
        if has_paused or (rate < BUSY_TASKS_PER_SECOND and seconds >= _MEASURE_SECONDS):
            self._renewals, self._renew_at = 0, now + _MEASURE_SECONDS
            self._assigned = self._rate = None
            return
        is_early = renewals < len(_EARLY_RENEWAL_SECONDS)
        self._renew_at = now + (_EARLY_RENEWAL_SECONDS[renewals] if is_early else _RENEW_SECONDS)
        self._renewals = renewals + 1
        if tasks > _tasks_max(self._rate):
            self._rate = rate
        elif renewals > len(_EARLY_RENEWAL_SECONDS):  # A shorter measurement is too noisy.
            self._rate = (rate + (self._rate or rate)) // 2
        if groups > 1 and now >= self._rejected_until:
            self._request = asyncio.create_task(self._ask(groups, self._rate))

    async def _ask(self, groups: int, rate: int | None) -> None:
        if self._client_id is None:
            self._client_id = self._random.getrandbits(48)
        call = AssignGroups(self._pool, self._client_id, groups, rate)
        with suppress(RaftqError):  # The calls that need the home group report an outage.
            try:
                reply = cast(AssignedGroups, await self._home.call(call, _RENEW_SECONDS))
            except RequestError:
                self._rejected_until = self._clock() + _REJECTED_SECONDS
                return
            now = self._clock()
            self._assigned = _Assigned(
                groups,
                reply.first,
                reply.count,
                rotates_at=now + reply.rotates_in_ms / 1_000,
                expires_at=now + _KEPT_SECONDS,
                tasks_max=_tasks_max(rate),
            )

    async def close(self) -> None:
        request = self._request
        if request is not None and request.get_loop() is asyncio.get_running_loop():
            await cancel_and_wait(request)


def _tasks_max(rate: int | None) -> float:
    return 2 * (rate or 0) * _RENEW_SECONDS + _BURST_TASKS
