"""Runs a task whose previous attempt crashed on its own, so that a poison task dies alone.

When a worker dies, every task that it held counts a crash, and any of them may be the cause. The
cluster grants these *suspects* one at a time. A process that receives one stops leasing, waits
until the outcomes of its other tasks are recorded, and then runs only the suspect.

Unlimited isolation would let one long task stall the process, and would deadlock tasks that depend
on each other. Each lease is therefore *protected* for a limited time: until then no suspect starts
next to it, and nothing starts next to a protected suspect. The time doubles with each crash, so a
long task that shares a crash is protected for longer on its next attempt. See
docs/decisions/workers.md.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from uuid import UUID

from raftq.protocol.replies import LeasedTask

_log = logging.getLogger(__name__)

PROTECTION_SECONDS: Final = 10.0
"""The protection of a task with at most one crash."""
PROTECTION_MAX_SECONDS: Final = 3_600.0
"""The protection of a task that the next crash would make dead."""
DRAIN_SECONDS: Final = 15.0
"""How long a suspect waits for protected tasks before it is requeued, so that other work resumes.
The time doubles whenever that happens, so the suspect cannot starve."""
FIRST_CRASH_BUDGET_SECONDS: Final = 30.0
"""How long a process isolates a series of tasks that crashed only once. Most crashes have no poison
task, and a worker that died with 1,000 slow tasks must not make all of them run one by one."""
_CALL_GRACE_SECONDS: Final = 0.05
"""Lease calls that are being answered may finish in this time. Long polls are then cancelled."""


def protection_seconds(lease: LeasedTask) -> float:
    """Return how long after its grant a lease is kept apart from suspects."""
    if lease.dies_on_crash:
        return PROTECTION_MAX_SECONDS
    return min(PROTECTION_SECONDS * 2.0 ** max(lease.crashes - 1, 0), PROTECTION_MAX_SECONDS)


class Isolation:
    """Tracks all leases of one process and isolates suspects. Use it on one event loop."""

    def __init__(self) -> None:
        self._held: dict[int, tuple[LeasedTask, float]] = {}
        """Each lease by token, with the time at which its protection began."""
        self.awaited: dict[int, Sequence[UUID]] = {}
        """The tasks that a run waits for, by its token."""
        self._calls: set[asyncio.Timeout] = set()
        self._suspect: LeasedTask | None = None
        self._waiters: set[asyncio.Future[None]] = set()
        self._drain_seconds = DRAIN_SECONDS
        self._series_started_at = self._series_seen_at = -math.inf

    def add(self, leases: Sequence[LeasedTask]) -> LeasedTask | None:
        """Track new leases, and return the one that must be passed to `isolate`, if any."""
        now = asyncio.get_running_loop().time()
        for each in leases:
            self._held[each.token] = each, now
        if not leases or not leases[-1].needs_isolation:
            return None
        suspect = leases[-1]
        if now - self._series_seen_at > FIRST_CRASH_BUDGET_SECONDS:
            self._series_started_at = now
        self._series_seen_at = now
        exceeds_budget = now - self._series_started_at > FIRST_CRASH_BUDGET_SECONDS
        if exceeds_budget and suspect.crashes == 1 and not suspect.dies_on_crash:
            return None
        return suspect

    def remove(self, token: int) -> None:
        """Stop tracking a lease whose outcome is recorded, or that was lost."""
        self._held.pop(token, None)
        if self._waiters:
            self._notify()

    def shorten(self, token: int, seconds: float) -> None:
        """End a lease's protection within `seconds`, unless a crash would make its task dead."""
        lease, started_at = self._held.get(token, (None, 0.0))
        if lease is not None and not lease.dies_on_crash:
            ends_at = asyncio.get_running_loop().time() + seconds
            self._held[token] = lease, min(started_at, ends_at - protection_seconds(lease))
            self._notify()

    def set_awaited(self, token: int, task_ids: Sequence[UUID]) -> None:
        """Record the tasks that a run waits for. An empty sequence means that it has resumed."""
        if task_ids:
            self.awaited[token] = task_ids
            self._notify()
        else:
            self.awaited.pop(token, None)

    async def lease(
        self, call: Callable[[], Awaitable[list[LeasedTask]]]
    ) -> list[LeasedTask] | None:
        """Make a lease call once no suspect is isolated; return None if a suspect interrupts it."""
        while self._suspect is not None:
            await self._wait_for_change(PROTECTION_MAX_SECONDS)
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._calls.add(scope)
                return await call()
        except TimeoutError:
            if not scope.expired():
                raise
            return None
        finally:
            self._calls.discard(scope)
            if self._waiters:
                self._notify()

    async def isolate(
        self, suspect: LeasedTask, start: Callable[[], None], requeue: Callable[[float], None]
    ) -> None:
        """Run a suspect on its own, and return when the process may lease again.

        Args:
            suspect: The lease that `add` returned.
            start: Starts the task.
            requeue: Requeues the task with a delay in seconds. Exactly one of the two callbacks is
                called, unless the lease is lost first.
        """
        if self._suspect is not None:  # Two concurrent lease calls each received a suspect.
            requeue(0)
            return
        self._suspect = suspect
        try:
            if await self._drain(suspect, requeue):
                details = {"task_id": str(suspect.uuid), "crashes": suspect.crashes}
                _log.info("run_isolated", extra=details)
                start()
                await self._protect(suspect)
        finally:
            self._suspect = None
            self._series_seen_at = asyncio.get_running_loop().time()
            self._notify()

    async def _drain(self, suspect: LeasedTask, requeue: Callable[[float], None]) -> bool:
        """Wait until the suspect may start. Return False if it was requeued or lost instead."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._drain_seconds
        for scope in self._calls:
            if scope.when() is None:
                scope.reschedule(loop.time() + _CALL_GRACE_SECONDS)
        try:
            while suspect.token in self._held:
                now = loop.time()
                clear_at = math.inf if self._calls else self._others_protected_until(suspect)
                if clear_at <= now:
                    self._drain_seconds = DRAIN_SECONDS
                    return True
                if now >= deadline:
                    requeue(DRAIN_SECONDS)
                    self._drain_seconds = min(2 * self._drain_seconds, 2 * PROTECTION_MAX_SECONDS)
                    break
                await self._wait_for_change(min(clear_at, deadline) - now)
        except asyncio.CancelledError:
            if suspect.token in self._held:
                requeue(0)
            raise
        return False

    def _others_protected_until(self, suspect: LeasedTask) -> float:
        """Return when the protection of the other leases ends, except of runs that wait for it."""
        return max(
            (
                started_at + protection_seconds(lease)
                for token, (lease, started_at) in self._held.items()
                if lease.task_id != suspect.task_id  # An earlier lease of it is lost already.
                and not (token in self.awaited and suspect.uuid in self.awaited[token])
            ),
            default=-math.inf,
        )

    async def _protect(self, suspect: LeasedTask) -> None:
        """Wait until the suspect has finished, waits for another task, or its protection ends."""
        loop = asyncio.get_running_loop()
        self._held[suspect.token] = suspect, loop.time()
        while suspect.token in self._held and suspect.token not in self.awaited:
            deadline = self._held[suspect.token][1] + protection_seconds(suspect)
            if loop.time() >= deadline:
                return
            await self._wait_for_change(deadline - loop.time())

    async def _wait_for_change(self, timeout: float) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await asyncio.wait([waiter], timeout=timeout)
        finally:
            self._waiters.discard(waiter)

    def _notify(self) -> None:
        while self._waiters:
            self._waiters.pop().set_result(None)
