"""Decides when to abandon a request at one node, so that it can be retried at another.

A node that hangs is abandoned after `ATTEMPT_SECONDS`. A node that is alive but has not replied is
overloaded or cut off from its peers. Resending then adds work while the late reply is discarded, so
a briefly slow cluster would never recover. A live leader therefore gets `LEADER_FACTOR` times as
long, since another node could only forward the call to it, and each further attempt gets twice as
long as the previous one.

A large message would exceed these timeouts in every attempt. They therefore restart while a slow
transfer makes progress in either direction, or while the requests ahead are being answered. A large
request also extends them by a grace period.
"""

import asyncio
import math
from typing import Final

from msgspec import Struct

from raftq.client.transport.connection import ATTEMPT_SECONDS, Connection
from raftq.client.transport.endpoints import Address, Endpoints
from raftq.client.transport.slow_transfers import IdleTimeout
from raftq.common.addresses import address_text
from raftq.protocol.errors import CommitTimeout

_CHECK_SECONDS: Final = ATTEMPT_SECONDS / 2
"""A live node that is pinged at one check has responded by the next."""
LEADER_FACTOR: Final = 8
_DOUBLED_MAX: Final = 8
EARLY_SECONDS: Final = 0.001
"""How early a timer may fire."""


class _PendingAttempt(Struct, gc=False):
    due_at: float
    """The earliest time at which the node could have replied."""
    limit_seconds: float
    """The time allowed after `due_at` for a live node that is not the leader."""
    deadline: float
    idle: IdleTimeout | None
    progress_at: float = -math.inf


class AttemptTimeouts:
    """Fails the overdue requests at one node with `CommitTimeout`.

    One timer serves all requests, because a timer each would be a tenth of the cost of a call.
    """

    def __init__(self, connection: Connection, endpoints: Endpoints, address: Address) -> None:
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._endpoints = endpoints
        self._address = address
        self._attempts: dict[asyncio.Future[object], _PendingAttempt] = {}
        self._pinged_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf
        """When the timer fires, or infinity if there is none."""

    def track(
        self,
        answer: asyncio.Future[object],
        due_at: float,
        deadline: float,
        given_up: int,
        idle: IdleTimeout | None = None,
    ) -> None:
        """Track a request. Call `untrack` when it has been answered or abandoned.

        Args:
            answer: The future of the reply.
            due_at: When the node could first reply: now, or at the end of the call's own wait.
            deadline: The caller's deadline.
            given_up: The number of earlier attempts of this call that were abandoned.
            idle: Extends the deadline while a transfer makes progress.
        """
        limit_seconds = ATTEMPT_SECONDS * (2 ** min(given_up, _DOUBLED_MAX) if given_up else 1)
        self._attempts[answer] = _PendingAttempt(due_at, limit_seconds, deadline, idle)
        if (at := min(due_at + _CHECK_SECONDS, deadline)) < self._check_at:
            self._schedule_check(at)

    def untrack(self, answer: asyncio.Future[object]) -> None:
        del self._attempts[answer]

    def _schedule_check(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._check_at = self._loop.call_at(at, self._check), at

    def _check(self) -> None:
        self._timer, self._check_at = None, math.inf
        connection = self._connection
        grace_seconds, queued = connection.grace_seconds, connection.queued_calls()
        is_silent = self._is_silent(grace_seconds)
        now = self._loop.time() + EARLY_SECONDS
        factor = LEADER_FACTOR if self._endpoints.leads(self._address) else 1
        for answer, attempt in self._attempts.items():
            moved_up_at = connection.last_delivery_at if answer in queued else -math.inf
            progress_at = max(attempt.progress_at, connection.last_progress_at, moved_up_at)
            attempt.progress_at = progress_at
            due_at, limit_seconds = attempt.due_at, attempt.limit_seconds
            deadline = attempt.deadline
            if attempt.idle is not None:
                deadline = attempt.idle.extend(deadline, progress_at)
            first_check_at = due_at + _CHECK_SECONDS
            is_due = now >= first_check_at
            is_overdue = now >= max(due_at, progress_at) + factor * (limit_seconds + grace_seconds)
            if now >= deadline or is_overdue or (is_silent and is_due):
                if not answer.done():
                    node = address_text(self._address)
                    answer.set_exception(CommitTimeout(f"{node} did not answer in time"))
            else:
                at = min(now + _CHECK_SECONDS if is_due else first_check_at, deadline)
                if at < self._check_at:
                    self._schedule_check(at)

    def _is_silent(self, grace_seconds: float) -> bool:
        """Return whether the node has ignored a ping. Ping it if it is quiet and a reply is due."""
        now, last_received_at = self._loop.time(), self._connection.last_received_at
        previous_check_at = now + EARLY_SECONDS - _CHECK_SECONDS
        if last_received_at > previous_check_at:
            return False
        if last_received_at <= self._pinged_at:
            return self._pinged_at + grace_seconds <= previous_check_at
        if any(each.due_at <= previous_check_at for each in self._attempts.values()):
            self._pinged_at = now
            self._connection.ping()
        return False
