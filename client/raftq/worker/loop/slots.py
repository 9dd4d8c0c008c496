"""A worker's slots, and how its queues share them.

A *share* is the set of queues that one lease request covers: either one queue with a limit of its
own, or all queues without one. Held and requested tasks together never exceed the slots plus the
automatic prefetch, nor a share's limit. One free slot is reserved for each share that holds fewer
tasks, so that a busy queue cannot starve another.

A batch queue has slots of its own, each of which holds one batch. Its idle long poll therefore
takes no slot from other tasks, and does not disable their prefetch.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID

from raftq.app.execution.run import Run
from raftq.app.jobs.run_control import WAITS_FOR_CAPACITY, WAITS_FOR_GROUP
from raftq.client.consuming.leases import HeldLease, HeldLeases
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest

_log = logging.getLogger(__name__)

LENT_MAX: Final = 1_000
"""The maximum number of lent slots. Each waiting attempt still holds a thread or memory."""
_WARN_SECONDS: Final = 5.0
"""How long an attempt waits for other tasks before a warning is logged."""
_WARN_AGAIN_SECONDS: Final = 60.0
_NO_TASKS: Final = frozenset({WAITS_FOR_CAPACITY, WAITS_FOR_GROUP})


@dataclass(slots=True, eq=False, kw_only=True)
class AttemptLease(HeldLease):
    """A lease that occupies a slot, with the attempt that runs under it."""

    run: Run
    task: asyncio.Task[None] | None = None
    """None while the lease is prefetched, and once its outcome is queued."""
    must_begin: bool = False
    """See `LeasedTask`."""
    accepts_background_ack: bool = False
    """Whether the nodes that granted it know `BackgroundAck`."""
    received_at: float = 0.0
    """The event loop's time when the lease arrived."""
    started_at: float = 0.0
    """The event loop's time when the attempt started."""

    def renew(self, held_until: float) -> None:
        self.held_until = self.run.held_until = held_until


@dataclass(slots=True, eq=False)
class Share:
    """Queues that are leased from with one request."""

    queues: list[str]
    limit: int
    held: int = 0
    asked: int = 0
    """The number of tasks that the request in flight asks for."""
    prefetch: int = 0
    """How many of the requested tasks could not start immediately."""
    is_busy: bool = False
    """Whether the last request was granted any tasks."""
    has_backlog: bool = False
    """Whether the last request was granted all the tasks that it asked for."""
    may_join_outcomes: bool = False
    """Whether the next request is likely to share a write, and so a log entry, with outcomes."""
    poll: asyncio.Timeout | None = None
    """The scope of the request in flight. Expiring it cancels the request."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def used(self) -> int:
        return self.held + self.asked


@dataclass(frozen=True, slots=True)
class BatchQueue:
    """A queue whose tasks are leased in batches."""

    name: str
    size: int
    wait_ms: int
    concurrency: int
    """The maximum number of batches that are held at a time."""


class Slots:
    """Accounts for the slots of one worker.

    Args:
        concurrency: The number of tasks that are held at a time, including a fixed prefetch.
        auto_prefetch: Returns how many more tasks a share with a backlog may hold now.
        prefetch: How many of the `concurrency` slots only hold a task and cannot run it.

    Raises:
        InvalidRequest: There are not enough slots for the shares, or a limit is not positive.
    """

    def __init__(
        self,
        concurrency: int,
        queues: Sequence[str],
        queue_limits: Mapping[str, int],
        auto_prefetch: Callable[[], int] = lambda: 0,
        prefetch: int = 0,
    ) -> None:
        self._prefetch = prefetch
        self._has_limits = bool(queue_limits)
        self._auto_prefetch = auto_prefetch
        self._concurrency = concurrency
        self.shares = _shares(concurrency, queues, queue_limits)
        self._shares_by_queue = {queue: share for share in self.shares for queue in share.queues}

    @property
    def asked(self) -> int:
        return sum(share.asked for share in self.shares)

    def follow(self, queues: Sequence[str]) -> None:
        """Replace the queues, and end a long poll that does not cover all of them."""
        if self._has_limits:
            raise InvalidRequest("a worker with queue limits cannot change its queues")
        if not (self.shares and queues):
            return  # The worker has only batch queues.
        (share,) = self.shares
        has_new = not set(queues) <= set(share.queues)
        share.queues = list(queues)
        if has_new and share.poll is not None and share.poll.when() is None:
            share.poll.reschedule(0)

    def take(self, share: Share) -> int:
        """Reserve slots for a share's next request and return how many, or 0 if it must wait.

        If there are several shares, one whose last request found nothing gets a single slot, so
        that an empty queue does not hold up the others. A failed request may have been granted
        anyway, so its slots stay reserved for the retry.
        """
        share.wake.clear()
        joins_outcomes, share.may_join_outcomes = share.may_join_outcomes, False
        if share.asked:
            return share.asked
        free = self._concurrency - sum(share.used for share in self.shares)
        underserved = [
            other
            for other in self.shares
            if other is not share and not other.asked and other.used < min(other.limit, share.used)
        ]
        extra = self._auto_prefetch() if share.has_backlog else 0
        unreserved = free - len(underserved)
        count = min(unreserved, share.limit - share.used) + extra
        count = min(count, limits.LEASES_PER_CALL_MAX)
        # While half of the prefetch remains, a request is not worth a log entry of its own. One
        # that shares an entry is made a little earlier, so that a backlog rarely gets that far.
        if count <= (extra * 2 // 5 if joins_outcomes else extra // 2):
            return 0
        startable = max(unreserved - self._prefetch, 0)
        if not share.used:
            startable = max(startable, 1)  # The prefetch of other shares must not starve it.
        if not startable and not share.has_backlog:
            return 0  # The queues are empty, or their next task cannot be prefetched.
        share.asked = 1 if len(self.shares) > 1 and not share.is_busy else count
        share.prefetch = max(share.asked - startable, 0)
        return share.asked

    def offer_entry(self) -> None:
        """Let the shares with a backlog add a request to the outcomes that are about to be sent."""
        for share in self.shares:
            if share.has_backlog and not share.asked:
                share.may_join_outcomes = True
                share.wake.set()

    def may_wait(self, share: Share) -> bool:
        """Return whether a request may long-poll. Many slots must not be tied up by one queue."""
        return share.prefetch < share.asked and (len(self.shares) == 1 or not share.is_busy)

    def answered(self, share: Share, granted: int) -> None:
        """Record the response to a request, and free the slots that it did not fill."""
        share.has_backlog = granted >= share.asked
        share.asked = 0
        share.held += granted
        share.is_busy = granted > 0
        self._wake()

    def release(self, queue: str) -> None:
        self._share_of(queue).held -= 1
        self._wake()

    def reclaim(self, queue: str) -> None:
        """Reclaim a lent slot immediately. For a while there may be more tasks than slots."""
        self._share_of(queue).held += 1

    def _share_of(self, queue: str) -> Share:
        # A queue from `follow` belongs to the only share.
        return self._shares_by_queue.get(queue) or self.shares[0]

    def _wake(self) -> None:
        for share in self.shares:
            share.wake.set()


def _shares(
    concurrency: int, queues: Sequence[str], queue_limits: Mapping[str, int]
) -> list[Share]:
    for queue, limit in queue_limits.items():
        if limit < 1:
            raise InvalidRequest(f"the limit of queue {queue!r} is {limit}; it must be 1 or more")
    names = list(dict.fromkeys(queues))
    shares = [Share([name], queue_limits[name]) for name in names if name in queue_limits]
    unlimited = [name for name in names if name not in queue_limits]
    if unlimited:
        shares.insert(0, Share(unlimited, concurrency))
    if concurrency < len(shares):
        raise InvalidRequest(
            f"concurrency is {concurrency}; it must be {len(shares)} or more: one slot for each "
            "queue that has a limit of its own, and one for the others"
        )
    return shares


class SlotLender:
    """Lends out the slots of attempts that wait for other tasks, for memory or for a group.

    Otherwise such attempts could fill a worker, and the tasks that they wait for, or those of the
    other groups, would never run.
    """

    def __init__(
        self, slots: Slots, leases: HeldLeases[AttemptLease], *, on_lent: Callable[[], None]
    ) -> None:
        self._slots = slots
        self._leases = leases
        self._on_lent = on_lent
        self._waiting: dict[int, tuple[Run, Sequence[UUID]]] = {}
        """By token, with the longest wait first."""
        self.lent: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None

    def set_awaited(self, token: int, ids: Sequence[UUID]) -> None:
        """Record the tasks that an attempt waits for. An empty sequence means that it has
        resumed."""
        if not ids and token in self._waiting:
            run, _ = self._waiting.pop(token)
            if token in self.lent:
                self.lent.remove(token)
                self._slots.reclaim(run.queue)
            if not self._waiting and self._timer is not None:
                self._timer.cancel()
                self._timer = None
        elif ids and (held := self._leases.get(token)) is not None:
            self._waiting[token] = held.run, ids
            if self._timer is None:
                self._warn_later(_WARN_SECONDS)
            if len(self.lent) < LENT_MAX:
                self.lent.add(token)
                self._slots.release(held.run.queue)
                self._on_lent()

    def _warn_later(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._warn)

    def _warn(self) -> None:
        waiting = [wait for wait in self._waiting.values() if _NO_TASKS.isdisjoint(wait[1])]
        if not waiting:
            self._warn_later(_WARN_SECONDS)
            return
        (run, ids), *others = waiting
        fields = {
            **run._log_fields,
            "waits_for": [str(task_id) for task_id in ids],
            "waiting_runs": 1 + len(others),
            "advice": "a waiting task keeps its thread and its memory; use app.chain, a group's "
            "join or depends_on instead",
        }
        _log.warning("task_waits_for_task", extra=fields)
        self._warn_later(_WARN_AGAIN_SECONDS)
