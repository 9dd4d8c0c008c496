"""Adapts the lease engine to blocking programs with their own loop, such as Celery's workers.

Leasing, extending and settling run on the client's thread and continue through outages. The owner's
threads only pop from `_ready`, and pass everything else to the client's event loop.
"""

import asyncio
import atexit
import logging
import os
import re
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.client.consuming.foreign import PassedOn
from raftq.client.consuming.isolation import Isolation
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.consuming.leases import (
    HeldLease,
    HeldLeases,
    LeaseRequest,
    LeaseTerms,
    Settlement,
    Settlements,
)
from raftq.client.consuming.outages import OUTAGE
from raftq.client.consuming.presence import announce_consumer, worker_name
from raftq.client.consuming.queue_order import QueueOrder
from raftq.client.consuming.reports import AttemptReports
from raftq.client.methods.leases import error_text
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, FailItem, RequeueItem
from raftq.protocol.errors import RaftqError, TaskCancelled
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.history import AttemptReport
from raftq.protocol.replies import LeasedTask, SettledTask

_log = logging.getLogger(__name__)
_READY_MAX: Final = 200
_BATCH_SECONDS: Final = 0.01
_FLUSH_SECONDS: Final = 10.0
_REPORT_SECONDS: Final = 5.0
_TASK_NAME: Final = re.compile(TASK_NAME_PATTERN)


class Consumer:
    """Leases tasks for a blocking program. It is thread-safe, and does nothing in a forked child.

    The owner must settle every task that it receives with `ack`, `reject`, `fail` or `requeue`.
    These methods return immediately, and the outcomes are sent in the background.

    Args:
        on_ready: Called on the client's thread when `take` has a task to return or an error to
            raise.
        lease: How long tasks stay leased after this program has died.
        isolation: Shared by the consumers of one client whose tasks run in the same process. By
            default a task that crashed is isolated only from the other tasks of this consumer.
        uses_keeper: Whether a helper process renews the leases and sends the acks while this
            process is blocked. Defaults to True.
        order: Creates the order in which a group of queues is served. Defaults to a rotation.
        app: What the list of workers shows as this consumer's application. Empty by default.
    """

    def __init__(
        self,
        client: Client,
        on_ready: Callable[[], object],
        lease: Duration = "30s",
        isolation: Isolation | None = None,
        uses_keeper: bool = True,
        order: Callable[[Sequence[str]], QueueOrder] = QueueOrder,
        app: str = "",
    ) -> None:
        self._app = app
        self._order = order
        self._uses_keeper = uses_keeper
        self._isolation = isolation or Isolation()
        self._client = client
        self._on_ready = on_ready
        self._lease_seconds = seconds(lease)
        self._process = os.getpid()
        self._worker = re.sub(r"[^A-Za-z0-9._-]", "-", worker_name())
        self._queues: list[str] = []
        self._held_max: int | None = None
        self._slots: int | None = None
        self._ready: deque[LeasedTask] = deque()
        """Leased tasks that the owner has not taken yet."""
        self._untaken_seconds: float | None = None
        self._untaken_timer: asyncio.TimerHandle | None = None
        self._progress_at = 0.0
        """When the owner last called `take`, or when a task arrived in the empty buffer."""
        self._is_paused = False
        self._outcomes: list[Settlement] = []
        self._passed_on = PassedOn()
        self._error: BaseException | None = None
        self._has_capacity = asyncio.Event()
        self._polls: list[asyncio.Task[None]] = []
        self._batch_timer: asyncio.TimerHandle | None = None
        client.run(self._set_up)
        atexit.register(self.close)

    async def _set_up(self, client: AsyncClient) -> None:
        self._async_client, self._loop = client, asyncio.get_running_loop()
        self._keeper = (
            LeaseKeeper.of(client, self._lease_seconds) if self._uses_keeper else LeaseKeeper()
        )
        self._held = HeldLeases[HeldLease](
            client,
            self._lease_seconds,
            clock=time.monotonic,
            on_lost=self._on_lost,
            on_error=self._on_error,
            batch_size=limits.SETTLED_AT_ONCE,
        )
        self._settling: set[int] = set()
        """These leases free their capacity, but are extended until their outcomes are recorded."""
        self._settlements = Settlements(
            client,
            on_settled=self._on_settled,
            on_error=self._on_error,
            batch_size=limits.SETTLED_AT_ONCE,
        )
        self._reports = AttemptReports(client)
        self._extending = self._start(self._keep_alive())
        self._announcing = self._start(
            announce_consumer(client, self._worker, lambda: self._queues, self._app)
        )

    # ------------------------------------------------------------ the owner's threads

    def follow(
        self,
        queues: Sequence[str],
        held_max: int | None,
        slots: int | None = None,
        untaken_seconds: float | None = None,
    ) -> None:
        """Lease from these queues while fewer than `held_max` tasks are unsettled.

        If the owner runs at most `slots` tasks at a time, further ones are requested as prefetch.
        If tasks are ready and the owner does not call `take` for `untaken_seconds`, they are
        requeued for other consumers, and leasing pauses until the next call.
        """
        self._untaken_seconds = untaken_seconds
        self._submit(self._follow, list(queues), held_max, slots)

    def take(self) -> LeasedTask | None:
        """Return a leased task, or None, without waiting.

        Raises:
            RaftqError: The cluster rejects this consumer's requests.
        """
        if self._error is not None:
            raise self._error
        self._progress_at = time.monotonic()
        if self._is_paused:
            self._is_paused = False
            self._submit(self._has_capacity.set)
        with suppress(IndexError):
            while True:
                task = self._ready.popleft()
                is_buffer_the_limit = not self._held_max or self._held_max >= _READY_MAX
                if is_buffer_the_limit and not self._ready:
                    self._submit(self._has_capacity.set)
                held = self._held.get(task.token)
                if held is not None and not held.is_settling and task.queue in self._queues:
                    return task
                self.requeue(task.token)
        return None

    def fetch(self, queue: str) -> LeasedTask | None:
        """Lease one task directly from the cluster. The queue need not be followed."""

        async def lease(client: AsyncClient) -> list[LeasedTask]:
            await self._flush(client)
            requested_at = time.monotonic()
            leases = await client.lease(queue, worker=self._worker, lease=self._lease_seconds)
            for each in leases:
                self._hold(each, requested_at)
            return leases

        return next(iter(self._client.run(lease)), None)

    def ack(self, token: int) -> None:
        if self._is_usable:
            self._keeper.record_ack(token)
        self._submit(self._settle, AckItem(token))

    def reject(self, token: int, reason: str) -> None:
        """Make a task dead, regardless of its remaining attempts."""
        self._submit(self._settle, FailItem(token, error_text(reason), is_final=True))

    def fail(self, token: int, reason: str, delay: Duration = 0) -> None:
        """Record a failed attempt. After its last attempt the task is dead."""
        self._submit(self._settle, FailItem(token, error_text(reason), milliseconds(delay)))

    def requeue(self, token: int, delay: Duration = 0) -> None:
        """Return a task to its queue without using up an attempt."""
        self._submit(self._settle, RequeueItem(token, milliseconds(delay)))

    def report_run(self, task: LeasedTask, name: object, seconds: float, error: str = "") -> None:
        """Add the run time and any exception of an acked task to the history.

        The cluster measures a rejected or failed attempt itself, so a report would count it twice.
        """
        valid_name = name if isinstance(name, str) and _TASK_NAME.match(name) else None
        run_ms = max(round(seconds * 1_000), 0)
        report = AttemptReport(
            task.task_id, task.token, task.queue, "", run_ms, error_text(error), valid_name
        )
        self._submit(self._reports.add, report)

    def pass_on(self, task: LeasedTask) -> None:
        """Requeue a task that is meant for another kind of worker."""
        self.requeue(task.token, self._passed_on.delay_seconds(task.task_id))

    def flush(self) -> None:
        """Wait up to ten seconds until all outcomes are recorded."""
        if self._is_usable:
            self._client.run(self._flush)

    def close(self) -> None:
        """Requeue all unsettled tasks and stop. This is idempotent."""
        atexit.unregister(self.close)
        if self._is_usable:
            self._client.run(self._close)

    @property
    def _is_usable(self) -> bool:
        return self._process == os.getpid() and not self._loop.is_closed()

    def _submit(self, step: Callable[..., None], *arguments: object) -> None:
        if self._is_usable:
            self._loop.call_soon_threadsafe(step, *arguments)

    # ------------------------------------------------------------ the client's thread

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def on_end(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self._raise_in_owner(error)

        task = self._loop.create_task(work)
        task.add_done_callback(on_end)
        return task

    async def _keep_alive(self) -> None:
        with self._keeper.running():
            await self._held.keep_alive()

    def _hold(self, task: LeasedTask, requested_at: float) -> HeldLease:
        held = HeldLease(task.token)
        self._held.add(held, requested_at)
        self._keeper.hold(task.token)
        return held

    def _on_settled(self, item: Settlement, _: SettledTask) -> None:
        self._held.remove(item.token)
        self._settling.discard(item.token)
        self._isolation.remove(item.token)
        self._keeper.release(item.token)

    def _raise_in_owner(self, error: BaseException) -> None:
        self._error = error
        self._on_ready()

    def _on_error(self, level: int, event: str, error: RaftqError, **fields: object) -> None:
        if isinstance(error, OUTAGE):
            _log.warning("waiting for the raftq cluster: %s", error)
        else:
            self._raise_in_owner(error)

    def _follow(self, queues: list[str], held_max: int | None, slots: int | None = None) -> None:
        self._held_max, self._slots = held_max, slots
        self._has_capacity.set()
        if queues == self._queues:
            return
        self._queues = queues
        self._polls = [poll for poll in self._polls if not poll.done()]
        for poll in self._polls:
            if not poll.cancelling():  # A second cancellation would end its wait for the requeue.
                poll.cancel()
        for task in self._ready.copy():
            if task.queue not in queues:
                with suppress(ValueError, IndexError):  # The owner is taking it.
                    self._ready.remove(task)
                    self._settle(RequeueItem(task.token))
        size = limits.QUEUES_PER_LEASE_MAX
        for at in range(0, len(queues), size):
            self._polls.append(self._start(self._poll(self._order(queues[at : at + size]))))

    @property
    def _active(self) -> int:
        """The number of leases that have no outcome yet."""
        return len(self._held) - len(self._settling)

    def _allowance(self) -> int:
        """Return how many more tasks may be held."""
        if self._is_paused:
            return 0
        return _READY_MAX if self._held_max is None else max(self._held_max - self._active, 0)

    async def _poll(self, order: QueueOrder) -> None:
        # A cancelled poll may still be granted tasks, and requeues them. Until it has, this one
        # would receive the tasks behind them first.
        await self._flush(self._async_client)
        terms = LeaseTerms(self._worker, self._lease_seconds, False, time.monotonic)
        has_backlog = False
        while True:
            capacity = min(_READY_MAX - len(self._ready), self._allowance())
            start_count = capacity if self._slots is None else max(self._slots - self._active, 0)
            if capacity <= 0 or self._batch_timer is not None or not (start_count or has_backlog):
                self._has_capacity.clear()
                await self._has_capacity.wait()
                continue
            request = LeaseRequest(self._async_client, self._isolation, terms, self._on_error)
            queues, count = order.plan(capacity)
            send = partial(
                request.send, queues, count, max(count - start_count, 0), start_count > 0
            )
            while (leases := await send()) is None and request.has_failed:
                if self._error is not None:
                    return
            has_backlog = leases is not None and len(leases) >= count
            if leases is None:
                continue
            # The limit may have dropped while the request was waiting.
            kept = order.accept(leases)[: self._allowance()]
            if len(kept) < len(leases):
                tokens = {each.token for each in kept}
                self._outcomes += [RequeueItem(x.token) for x in leases if x.token not in tokens]
                self._schedule_send()
            if kept:
                await self._on_leases(kept, request.first_sent_at)

    async def _on_leases(self, leases: list[LeasedTask], requested_at: float) -> None:
        held = [self._hold(each, requested_at) for each in leases]
        if self._held.needs_confirmation(held[0]):
            # The leases may have been granted, and have expired, while this process was blocked.
            try:
                await self._held.confirm(*held)
            except asyncio.CancelledError:
                for each in reversed(held):
                    self._settle(RequeueItem(each.token))
                raise
            leases = [each for each in leases if each.token in self._held]
        if (suspect := self._isolation.add(leases)) is None:
            self._deliver(leases)
            return
        self._deliver(leases[:-1])
        await self._isolation.isolate(
            suspect,
            partial(self._deliver, [suspect]),
            lambda delay: self._settle(RequeueItem(suspect.token, milliseconds(delay))),
        )

    def _deliver(self, leases: list[LeasedTask]) -> None:
        if not self._ready:
            self._progress_at = time.monotonic()
        self._ready.extend(leases)
        if self._untaken_timer is None and self._untaken_seconds is not None:
            self._untaken_timer = self._loop.call_later(self._untaken_seconds, self._check_untaken)
        self._loop.call_soon(self._on_ready)  # A producer in this process gets its response first.

    def _check_untaken(self) -> None:
        """Requeue the ready tasks and pause if the owner has stopped taking them."""
        self._untaken_timer = None
        if not self._ready or self._untaken_seconds is None:
            return
        if (left := self._progress_at + self._untaken_seconds - time.monotonic()) > 0:
            self._untaken_timer = self._loop.call_later(left, self._check_untaken)
            return
        self._is_paused = True
        with suppress(IndexError):  # The owner may be taking tasks at this moment.
            while True:
                self._settle(RequeueItem(self._ready.pop().token))
        self._on_ready()  # An owner that is about to wait must call `take` again to resume.

    def _on_lost(self, held: HeldLease, code: str) -> None:
        if code != TaskCancelled.code:
            _log.warning("a lease expired; its task may also run on another worker")
        self._outcomes.append(RequeueItem(held.token))
        self._schedule_send()

    def _settle(self, item: Settlement) -> None:
        if (held := self._held.get(item.token)) is not None and not held.is_settling:
            held.is_settling = True
            self._settling.add(item.token)
            self._outcomes.append(item)
        self._schedule_send()

    def _schedule_send(self) -> None:
        if 2 * len(self._outcomes) >= (self._held_max or _READY_MAX):
            self._send()
        elif self._batch_timer is None:
            self._batch_timer = self._loop.call_later(_BATCH_SECONDS, self._send)

    def _send(self) -> None:
        """Send the outcomes and lease for the capacity that they free, in one log entry."""
        if self._batch_timer is not None:
            self._batch_timer.cancel()
            self._batch_timer = None
        # `Settlements` waits one event-loop iteration before it sends, so the polls do too.
        self._loop.call_soon(self._has_capacity.set)
        outcomes, self._outcomes = self._outcomes, []
        for item in outcomes:
            self._settlements.add(item)

    async def _flush(self, _: AsyncClient) -> None:
        self._send()
        ending = [each for each in self._polls if each.cancelling()]
        if waits := [*ending, *self._settlements.senders]:
            await asyncio.wait(waits, timeout=_FLUSH_SECONDS)

    async def _close(self, client: AsyncClient) -> None:
        self._follow([], None)
        for held in self._held.all():
            self._settle(RequeueItem(held.token))
        self._extending.cancel()
        self._announcing.cancel()
        reports_end_at = self._loop.time() + _REPORT_SECONDS
        await self._flush(client)
        await self._reports.flush(reports_end_at - self._loop.time())
        await asyncio.wait([self._announcing, self._extending])
        if self._settlements.senders:
            _log.warning("some outcomes are not recorded yet; their tasks may run again")
