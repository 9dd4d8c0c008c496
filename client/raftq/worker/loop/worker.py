"""The main loop of a worker.

A task is leased only for a free slot or for prefetch. Every lease is extended until its outcome is
recorded, and a handler whose lease is lost is cancelled. A stopping worker finishes what it can and
requeues the rest, which uses up no attempt. The client hides leader changes.
"""

import asyncio
import logging
import math
import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

from raftq._aliases import released_names
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.interrupted_steps import record_interrupted_steps
from raftq.app.execution.lease_group import LeaseGroup
from raftq.app.execution.outcomes import LeaseEnded, RequeueTask, RunCrashed, StillRunning
from raftq.app.execution.run import (
    Handler,
    Run,
    failure,
    log_failure,
    machine_seconds,
    success,
    with_retry_delay,
)
from raftq.app.execution.settlements import (
    failure_for_rejection,
    log_unread_signals,
    outcome_after_feed,
    outcome_of,
)
from raftq.app.jobs.run_control import WAITS_FOR_GROUP
from raftq.app.jobs.thread_contexts import isolated_context
from raftq.client.arguments.iterables import listed, strings
from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.consuming.group_leases import TURN_SECONDS
from raftq.client.consuming.isolation import Isolation
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.consuming.leases import (
    HeldLeases,
    LeaseRequest,
    LeaseTerms,
    Settlement,
    Settlements,
)
from raftq.client.consuming.presence import NO_APP, announced, described, worker_name
from raftq.client.consuming.reports import AttemptReports
from raftq.client.consuming.spread_queues import SpreadQueues, SpreadRequest
from raftq.client.methods.leases import error_text
from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.common.platforms import require_posix
from raftq.protocol import limits
from raftq.protocol.commands import FailItem, RequeueItem, SuspendItem
from raftq.protocol.errors import InvalidRequest, TaskCancelled
from raftq.protocol.fields import TaskState
from raftq.protocol.history import AttemptReport
from raftq.protocol.options import WorkerDescription
from raftq.protocol.placement import token_group
from raftq.protocol.replies import LeasedTask, SettledTask
from raftq.protocol.wire import lost_data
from raftq.worker.loop.feed_sender import FeedSender
from raftq.worker.loop.prefetch import PREFETCH_HOLD_SECONDS, PrefetchBuffer, PrefetchEstimator
from raftq.worker.loop.slots import AttemptLease, BatchQueue, Share, SlotLender, Slots
from raftq.worker.loop.upgrade_waits import UpgradeWaits

_log = logging.getLogger(__name__)

_MUST_BEGIN: Final = attrgetter("must_begin")
_CANCEL_SECONDS: Final = 2.0
"""How long cancelled handlers may clean up before their tasks are requeued anyway."""
_SETTLE_SECONDS: Final = 5.0
"""The minimum time that a stopping worker spends recording outcomes, and again on requeueing."""
_TRIES_SECONDS: Final = 4.0
"""How much of the time for outcomes it may first spend on recording the interrupted steps."""
_CLEAN_UP_SECONDS: Final = 10.0
"""How long after the drain timeout child processes may still clean up."""


@released_names("crash_reason prefetched", struck_by="_crash_reason", unbegun="_prefetched")
class Worker:
    """Lease tasks from queues and run a handler for each one, until stopped.

    This is the low-level API, in which payloads and results are bytes. Use `raftq worker` to run
    the tasks of an `App`. Delivery is at least once, so handlers should be idempotent.

    Example:
        >>> async def shout(run: Run) -> bytes:
        ...     return run.payload.upper()
        >>> async def main() -> None:
        ...     async with AsyncClient("127.0.0.1:7601") as client:
        ...         await Worker(client, "words", shout, concurrency=4).run()

    Args:
        client: The client of the cluster. The caller closes it.
        queues: One queue, or several in order of preference.
        handler: The async function that runs one attempt. See `Handler`.
        concurrency: The maximum number of handlers that run at a time. Defaults to 16.
        queue_limits: The maximum number of tasks to hold per queue. A queue with a limit is polled
            independently of the order and always keeps one slot. No limits by default.
        prefetch: How many tasks to lease in addition to those that run. Defaults to 0. Other
            workers cannot take them, and a more urgent task that arrives later waits for them. None
            prefetches the next 0.1 s of work, as long as attempts are short and no queue has a
            limit. A task with an expiry, a crash limit, a rate or a concurrency limit is never
            prefetched.
        lease: The lease duration, which is how soon another worker gets the tasks if this one dies.
            The worker extends its leases automatically. Defaults to 30 s.
        drain_timeout: How long `stop` waits for running handlers and tries to record their
            outcomes. Defaults to 10 s.
        name: A name that is unique in the cluster. Defaults to the host name, the process id and a
            random suffix.
        on_failed: Called after a failure is recorded, with the `Run`, the failure and whether the
            task is now dead. None by default.
        about: The `app` and `app_version` to show in the list of workers. Both are empty by
            default. With None the worker is not listed.
        clock: Measures leases, in seconds. Only a simulation needs to replace the default.
        uses_keeper: Whether a helper process renews the leases while this process is blocked, for
            example by a C call that holds the GIL. Defaults to False.
        takes_steps: Whether the handler can continue tasks that have recorded durable steps.
            Defaults to False, which leaves them to other workers.
        takes_failures: Whether it can also continue those that depend on a recorded failure, a
            backoff or a race. This implies `takes_steps`. Defaults to False.
        batches: For `raftq worker`: the queues to lease in batches, which have slots of their own.
        spread: The queues to declare as spread. Those among `queues` are leased from every Raft
            group. None by default.

    Raises:
        InvalidRequest: An argument is out of range.
    """

    def __init__(
        self,
        client: AsyncClient,
        queues: str | Sequence[str],
        handler: Handler,
        *,
        concurrency: int = 16,
        queue_limits: Mapping[str, int] | None = None,
        prefetch: int | None = 0,
        lease: Duration = limits.LEASE_MS_DEFAULT / 1_000,
        drain_timeout: Duration = 10.0,
        name: str | None = None,
        on_failed: Callable[[Run, FailItem, bool], None] | None = None,
        about: WorkerDescription | None = NO_APP,
        clock: Callable[[], float] = machine_seconds,
        uses_keeper: bool = False,
        takes_steps: bool = False,
        takes_failures: bool = False,
        batches: Sequence[BatchQueue] = (),
        spread: Collection[str] = (),
    ) -> None:
        _check_range("concurrency", concurrency, 1)
        _check_range("prefetch", prefetch or 0, 0)
        names, batches = strings("queues", queues), listed("batches", batches)
        self._client = client
        self._handler = handler
        self._on_failed = on_failed
        self._concurrency = concurrency
        self._drain_seconds = seconds(drain_timeout)
        self.name = name or worker_name()
        self._about = None if about is None else described(about, names, concurrency)
        self._prefetched = PrefetchBuffer(self._requeue)
        if prefetch is None and not queue_limits:
            self._prefetched.estimator = PrefetchEstimator()
        self._batch_queues = {batch.name for batch in batches}
        plain_queues = [name for name in names if name not in self._batch_queues]
        self._batch_items = 0
        """How many of the running handlers are items of batches."""
        self._slots = Slots(
            concurrency + (prefetch or 0),
            plain_queues,
            queue_limits or {},
            self._prefetched.wanted,
            prefetch or 0,
        )
        lease_seconds = seconds(lease)
        self._isolation = Isolation()
        self._keeper = LeaseKeeper.of(client, lease_seconds) if uses_keeper else LeaseKeeper()
        self._leases = HeldLeases[AttemptLease](
            client, lease_seconds, clock=clock, on_lost=self._on_lost, on_removed=self._on_removed
        )
        self._waits = SlotLender(self._slots, self._leases, on_lent=self._on_slot_free)
        # A worker first stops leasing, then drains, and may finally abandon its attempts.
        self._stopping = asyncio.Event()
        self._draining = asyncio.Event()
        """Set once the drain timeout applies. A retired worker stops leasing before that."""
        self._abandoning = asyncio.Event()
        self._is_retired = False
        self._clean_up_by = math.inf
        """For `raftq worker`: the `time.monotonic` time by which its children must exit."""

        self._terms = LeaseTerms(self.name, lease_seconds, takes_steps, clock, takes_failures)
        shared = frozenset(strings("spread", spread or ()))
        self._spread = SpreadQueues(client, shared, self._terms, self._about) if shared else None
        self._polls: list[Callable[[], Coroutine[Any, Any, object]]] = [
            *(partial(self._poll_share, share, plain_queues) for share in self._slots.shares),
            *(partial(self._poll_batches, batch) for batch in batches),
        ]
        if self._spread is not None:
            self._polls.append(self._spread.run)
        self._waiting = self._prefetched.leases
        self._running: dict[asyncio.Task[None], AttemptLease] = {}
        self._deferred_failures: list[FailItem] = []
        """Failures of attempts that cannot be stopped. They are recorded last, at shutdown."""
        self._is_requeueing = False
        self._settlements = Settlements(
            client, on_settled=self._on_settled, leases=self._leases, on_sending=self._on_sending
        )
        if self._spread is not None:
            self._settlements.on_answered = self._spread.ack_latency.record
        self._feeds = FeedSender(client, self._leases)
        self._upgrades = UpgradeWaits(machine_seconds)
        self._reports = defaultdict[int, AttemptReports](lambda: AttemptReports(client))
        """By Raft group."""
        self._on_activity: Callable[[], None] | None = None
        """For `raftq worker`: called whenever an attempt starts or finishes."""
        self._on_giving_up: Callable[[], object] | None = None
        """For `raftq worker`: called when this worker stops by itself."""
        self._acks_in_background = False
        """For `raftq worker`: whether the leader may delay acks for which no one waits."""
        self.runs_total = 0
        self.failures_total = 0
        self.crashes_total = 0
        self.lost_total = 0
        self.cancelled_total = 0
        self.unrecorded_total = 0
        """The number of outcomes that could not be recorded before the worker stopped."""
        self.given_up: str | None = None
        """Why this worker stopped by itself, if it did."""
        self._crash_reason: str | None = None
        """Set if something other than the supervisor stopped this worker, probably one of its
        tasks. Interrupted attempts then count as crashes, because a requeued task could repeat this
        forever."""

    @property
    def is_stopping(self) -> bool:
        """Whether the worker was asked to stop or has stopped by itself."""
        return (self._draining if self._is_retired else self._stopping).is_set()

    @property
    def _is_busy(self) -> bool:
        """For `raftq worker`: whether an attempt is running."""
        return bool(self._running)

    def follow(self, queues: Sequence[str]) -> None:
        """Lease from these queues from now on. Tasks that are already leased still run.

        Raises:
            InvalidRequest: The worker has `queue_limits`.
        """
        queues = strings("queues", queues)
        self._slots.follow([name for name in queues if name not in self._batch_queues])
        if self._about is not None:
            self._about.queues[:] = sorted(queues)

    def _postpone_home(self, until: asyncio.Future[None]) -> None:
        """For `raftq worker`: lease only from extra groups until a future is done."""
        if self._spread is not None:
            self._spread.may_use_home = until.done

    def _running_for(self, seconds: float) -> list[AttemptLease]:
        """For `raftq worker`: return the attempts that have run for this long, oldest first."""
        latest = asyncio.get_running_loop().time() - seconds
        return [held for held in self._leases.all() if 0 < held.started_at <= latest]

    def stop(self) -> None:
        """Stop leasing and let running handlers finish. A second call acts like `abandon`."""
        if self.is_stopping:
            self.abandon()
        self._drain()

    def retire(self) -> None:
        """Stop leasing and let running handlers finish, however long they take.

        The drain timeout only begins with a later call of `stop`.
        """
        if not self._stopping.is_set():
            self._is_retired = True
            self._stopping.set()

    def abandon(self) -> None:
        """Stop leasing, cancel running handlers and requeue their tasks immediately."""
        self._drain()
        self._abandoning.set()
        self._clean_up_by = 0.0

    def give_up(self, reason: str) -> None:
        """Stop because of a problem that only a new process can fix, and log `reason`."""
        if self.given_up is None:
            self.given_up = reason
            _log.error("worker_gives_up", extra={"reason": reason})
            if self._on_giving_up is not None:
                self._on_giving_up()
        self._drain()

    async def run(self) -> None:
        """Run tasks until the worker is stopped and every lease is settled.

        Cancelling this coroutine acts like `abandon`.

        Raises:
            RequestError: The cluster rejects the lease requests, for example for an invalid queue
                name.
        """
        async with announced(self._client, self.name, self._about):
            with self._keeper.running():
                await self._run()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._variables = copy_context()
        leaser = asyncio.create_task(self._run_polls())
        extender = asyncio.create_task(self._leases.keep_alive())
        try:
            await asyncio.wait([leaser, extender], return_when=asyncio.FIRST_COMPLETED)
            if self._is_retired:
                await self._finish_all(extender)
        except asyncio.CancelledError:
            self.abandon()
            raise
        finally:
            self._drain()
            await asyncio.wait([leaser])
            await self._shut_down()
            await cancel_and_wait(extender)
            for task in (leaser, extender):
                if not task.cancelled() and (error := task.exception()) is not None:
                    raise error

    # ------------------------------------------------------------ leasing

    async def _run_polls(self) -> None:
        """Lease until the worker stops. Raises RequestError if the cluster rejects a request."""
        tasks = [asyncio.create_task(poll()) for poll in (*self._polls, self._stopping.wait)]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._stopping.set()
            # A cancelled lease call requeues whatever it was granted.
            await cancel_and_wait(*tasks)
        for task in tasks:
            if not task.cancelled():
                task.result()

    async def _poll_share(self, share: Share, neighbors: Collection[str]) -> None:
        """Lease whenever `share` has a free slot. The queues `neighbors` compete for its slots."""
        request: LeaseRequest | None = None  # It is retried until the cluster answers it.
        while not self._stopping.is_set():
            joins_outcomes = share.may_join_outcomes  # They follow this request in the same write.
            reserved_slots = self._slots.take(share)
            if not reserved_slots:
                await share.wake.wait()
                continue
            if not joins_outcomes:
                await asyncio.sleep(0)  # New tasks start and outcomes are sent before the request.
            if self._stopping.is_set():
                return
            if request is None:
                request = self._new_request(neighbors)
            may_wait = self._slots.may_wait(share)
            try:
                # This timeout has no deadline. `follow` expires it to end the poll early.
                async with asyncio.timeout(None) as poll:
                    share.poll = poll
                    leases = await request.send(
                        share.queues, reserved_slots, share.prefetch, may_wait
                    )
            except TimeoutError:
                continue  # The queues have changed. The call has requeued whatever it was granted.
            finally:
                share.poll = None
            if leases is None:
                continue  # The cluster has not answered, so the same request is sent again.
            await self._on_leases(share, leases, request.first_sent_at)
            request = None
            leases = None  # An idle poll must not keep the payloads alive.

    async def _poll_batches(self, queue: BatchQueue) -> None:
        """Lease a batch whenever one of the queue's own slots is free, until cancelled."""
        slots = asyncio.Semaphore(queue.concurrency)
        while True:
            await slots.acquire()
            request = self._new_request()
            leases = None
            while leases is None:  # Retry the same request until the cluster answers it.
                leases = await request.send([queue.name], queue.size, 0, True, queue.wait_ms)
            await self._on_batch(leases, request.first_sent_at, slots.release)
            await asyncio.sleep(0)  # Let the batch start before requesting another.

    def _new_request(self, neighbors: Collection[str] = ()) -> LeaseRequest:
        if self._spread is not None:
            return SpreadRequest(self._spread, self._isolation, neighbors)
        return LeaseRequest(self._client, self._isolation, self._terms)

    # ------------------------------------------------------------ running

    async def _on_leases(
        self, share: Share, leases: Sequence[LeasedTask], requested_at: float
    ) -> None:
        """Start or buffer new leases, and return when the worker may lease again."""
        now = self._loop.time()
        # A retried request may return a lease that is already held.
        leases = [lease for lease in leases if lease.token not in self._leases]
        new = self._hold(leases, requested_at, now)
        if estimator := self._prefetched.estimator:
            if any(map(_MUST_BEGIN, leases)):
                estimator.reset(now)  # The next task probably cannot be prefetched either.
            elif not self._running and len(new) >= self._slots.asked:
                estimator.record_starvation(now)
        self._slots.answered(share, len(new))
        suspect = self._isolation.add(leases)
        self._prefetched.add(new if suspect is None else new[:-1], self._free_slots())
        self._start_next()
        if suspect is not None:
            await self._isolation.isolate(
                suspect, partial(self._start, new[-1]), partial(self._requeue, new[-1])
            )

    def _hold(
        self, leases: Sequence[LeasedTask], requested_at: float, now: float
    ) -> list[AttemptLease]:
        new: list[AttemptLease] = []
        # The runs share these bound methods, which leaves fewer objects for the collector to scan.
        report_progress, on_waiting = self._leases.report_progress, self._on_waiting
        watch_feed = self._feeds.watch
        for lease in leases:
            run = Run._of(lease)
            # The callbacks take the token. A reference to the lease would form a cycle per task,
            # which only the garbage collector could free.
            run.tell = partial(report_progress, run.token)
            run.wait_for = partial(on_waiting, run.token)
            run._watch_feed = watch_feed
            held = AttemptLease(run.token, run=run, must_begin=lease.must_begin, received_at=now)
            held.accepts_background_ack = lease.combines_waits  # One release introduced both.
            self._leases.add(held, requested_at)
            self._keeper.hold(held.token)
            new.append(held)
        return new

    async def _on_batch(
        self, leases: Sequence[LeasedTask], requested_at: float, free_slot: Callable[[], None]
    ) -> None:
        """Start the items of a batch. One whose previous attempt crashed runs on its own."""
        leases = [lease for lease in leases if lease.token not in self._leases]
        if not leases:
            free_slot()
            return
        new = self._hold(leases, requested_at, self._loop.time())
        *others, last = new
        together = others if others and leases[-1].needs_isolation else new
        group = LeaseGroup([held.token for held in together], free_slot)
        for held in together:
            held.run._group = group
        if last.run._group is None:
            last.run._group = LeaseGroup([last.token])
        suspect = self._isolation.add(leases)
        for held in new if suspect is None else others:
            self._start(held)
        if suspect is not None:
            await self._isolation.isolate(
                suspect, partial(self._start, last), partial(self._requeue, last)
            )

    def _release_slot(self, run: Run) -> None:
        if run._group is None:
            self._slots.release(run.queue)
        else:
            run._group.finish(run.token)

    def _free_slots(self) -> int:
        return self._concurrency + len(self._waits.lent) + self._batch_items - len(self._running)

    def _on_waiting(self, token: int, task_ids: Sequence[UUID]) -> None:
        if WAITS_FOR_GROUP in task_ids and not (self._spread and self._spread.has_groups):
            return  # No other group could use its slot.
        # A task in a batch queue holds none of the slots that can be lent.
        held = self._leases.get(token)
        if held is None or held.run._group is None:
            self._waits.set_awaited(token, task_ids)
        self._isolation.set_awaited(token, task_ids)

    def _requeue(self, held: AttemptLease, delay_seconds: float = 0) -> None:
        self._release_slot(held.run)
        self._settle(held, RequeueItem(held.token, milliseconds(delay_seconds)))

    def _start_next(self) -> None:
        """Start buffered leases while slots are free. Attempts that wait for tasks occupy none."""
        while self._waiting and self._free_slots() > 0:
            self._start(self._waiting.popleft())

    def _start(self, held: AttemptLease) -> None:
        held.started_at = self._loop.time()
        if held.run._group is not None:
            self._batch_items += 1
        # The current context may be that of another handler, which has just freed its slot.
        context = isolated_context(self._variables)
        held.task = task = self._loop.create_task(self._handle(held), context=context)
        self._running[task] = held
        task.add_done_callback(self._on_handler_done, context=context)
        # Count it now, so that a process at its limit retires before the next free slot is filled.
        if not (self._upgrades.tasks and self._upgrades.is_waiting(held.run)):
            self.runs_total += 1
            if self._on_activity is not None:
                self._on_activity()

    def _on_handler_done(self, task: asyncio.Task[None]) -> None:
        held = self._running.pop(task)
        if held.run.is_cancelled and not held.is_settling and task.cancelled():  # It never started.
            self._settle(held, RequeueItem(held.token))
        now = self._loop.time()
        if held.run._group is not None:
            self._batch_items -= 1
        elif self._prefetched.estimator is not None:
            self._prefetched.estimator.record_attempt(held.started_at, now)
        if held.token in self._isolation.awaited:
            self._on_waiting(held.token, ())
        self._release_slot(held.run)
        if self._on_activity is not None:
            self._on_activity()
        self._on_slot_free()

    def _on_slot_free(self) -> None:
        if not self._stopping.is_set():
            self._start_next()

    async def _handle(self, held: AttemptLease) -> None:
        """Run an attempt and queue its outcome, unless the lease is lost or being requeued."""
        run = held.run
        try:
            if self._upgrades.tasks:
                self._upgrades.check(run)
            # A task that waited for long may have been cancelled since the last extension.
            is_old = self._loop.time() - held.received_at > PREFETCH_HOLD_SECONDS
            if is_old or self._leases.needs_confirmation(held):
                await self._confirm(held)
            outcome: Settlement = success(run, await self._handler(run))
        except StillRunning as error:
            held.is_settling = True
            self._give_up(run, failure(run, error))
            return
        except LeaseEnded:
            self._report(run)
            self._leases.remove(run.token)
            return
        except RunCrashed as error:
            outcome = self._crashed(run, error)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if self._is_requeueing and not run.is_cancelled:
                return  # This worker interrupted it, so it is requeued rather than failed.
            outcome = self._upgrades.after_error(run, error) or outcome_of(run, error)
        self._settle(held, outcome)
        if (task := held.task) is not None:  # Freeing the slot now saves an event-loop iteration.
            held.task = None
            task.remove_done_callback(self._on_handler_done)
            self._on_handler_done(task)

    async def _confirm(self, held: AttemptLease) -> None:
        """Confirm a lease. A group that is down must not keep a slot from the other groups."""
        has_groups = self._spread is not None and self._spread.has_groups
        try:
            async with asyncio.timeout(2 * TURN_SECONDS if has_groups else None):
                await self._leases.confirm(held)
        except TimeoutError:
            raise RequeueTask("its group did not confirm the lease") from None
        if held.run.lost.is_set():
            raise asyncio.CancelledError

    def _settle(self, held: AttemptLease, outcome: Settlement) -> None:
        """Queue an outcome. If feed items are unsent, this runs again once they are written."""
        if (feed := held.run._feed) is not None:
            feed.is_closed = True
            if feed.entries and held.token in self._leases:
                held.is_settling = True
                self._feeds.flush(feed, partial(self._settle, held, outcome))
                return
            outcome = outcome_after_feed(held.run, outcome)
        if held.run.log and not isinstance(outcome, RequeueItem | SuspendItem):
            has_failed = isinstance(outcome, FailItem) and not held.run.is_cancelled
            if has_failed or held.run.keeps_log:
                self._report_log(held.run)
        if held.run.is_cancelled:
            # The outcome is discarded. The requeue releases what the task holds, such as its place
            # under a limit, which must not happen before the handler has finished.
            outcome = RequeueItem(held.token)
            _log.info("cancelled_run_released", extra=held.run._log_fields)
            self._report(held.run)
        elif held.token not in self._leases:
            self._report(held.run)
            return
        held.is_settling = True
        if isinstance(outcome, FailItem):
            if not outcome.is_crash:
                self.failures_total += 1
                log_failure(held.run, outcome)
            outcome = with_retry_delay(held.run, outcome)
        if self._spread is not None and self._spread.has_groups:
            # If its group is down, a suspect from another group must not wait for the response.
            self._isolation.shorten(held.token, TURN_SECONDS)
        # Under a backlog, acks share their entries with leases anyway; see `_on_sending`.
        may_wait = self._acks_in_background and held.accepts_background_ack and not self._waiting
        self._settlements.add(outcome, may_wait=may_wait)

    def _on_sending(self) -> bool:
        """Return whether a prefetch request may join the outcomes that are about to be sent."""
        if not self._waiting or self._prefetched.estimator is None:
            return False
        self._slots.offer_entry()
        return True

    def _report_log(self, run: Run) -> None:
        self._report(run, run.log.decode(errors="ignore"))  # Its first character may be cut.
        run.log.clear()

    def _report(self, run: Run, log: str = "") -> None:
        """Send the history an attempt's notices about lost data and `log`, if there are any.

        The history keeps only an attempt's first report. Notices without a log therefore wait for
        the reply to the outcome, because a rejected outcome becomes a failure, whose log is kept.
        """
        if log or run._lost_data:
            log, run._lost_data = lost_data.join(run._lost_data, log), ()
            report = AttemptReport(run.task_id, run.token, run.queue, log)
            self._reports[token_group(run.token)].add(report)

    def _on_settled(self, item: Settlement, outcome: SettledTask) -> None:
        """Release a lease after the cluster's reply, or replace an outcome that it has rejected."""
        code = outcome.error_code
        if code and (failed := failure_for_rejection(item, outcome)) is not None:
            if (held := self._leases.get(item.token)) is not None:
                self._settle(held, self._upgrades.after_rejection(held.run, outcome) or failed)
            else:  # It may have been cancelled since, and this releases what it holds.
                self._settlements.add(failed)
            return
        held = self._leases.remove(item.token)
        if held is not None and held.run._lost_data:
            self._report(held.run)
        if code == TaskCancelled.code:
            if held is not None:  # It was cancelled after its last extension.
                _log.info("run_cancelled", extra=held.run._log_fields)
        elif code:
            self.lost_total += 1
            fields = {"token": item.token} if held is None else held.run._log_fields
            _log.warning("outcome_refused", extra={**fields, "code": code})
        elif held is not None and self._on_failed is not None and isinstance(item, FailItem):
            self._on_failed(held.run, item, outcome.state is TaskState.DEAD)
        elif outcome.unread_signals and held is not None:
            log_unread_signals(held.run, outcome)

    def _on_removed(self, token: int) -> None:
        self._isolation.remove(token)
        self._keeper.release(token)

    def _on_lost(self, held: AttemptLease, code: str) -> None:
        run = held.run
        if code == TaskCancelled.code:
            self.cancelled_total += 1
            run.is_cancelled = True
            _log.info("run_cancelled", extra=run._log_fields)
        else:
            self.lost_total += 1
            _log.warning("lease_lost", extra=run._log_fields)
        run.lost.set()
        if held.task is not None:
            held.task.cancel()
        else:
            if held in self._waiting:  # Otherwise it waits to run in isolation.
                self._waiting.remove(held)
            self._release_slot(run)
            if run.is_cancelled:
                self._settlements.add(RequeueItem(run.token))

    def _give_up(self, run: Run, failed: FailItem) -> None:
        self.failures_total += 1
        if run.lost.is_set():
            where = RemoteError.parse(failed.error).traceback
            _log.warning("run_not_stopped", extra={**run._log_fields, "exception": where})
            self.give_up("an attempt that was cancelled or lost its lease cannot be stopped")
        else:
            log_failure(run, failed)
            self.give_up("an attempt ignores its time limit")
        self._report_log(run)
        self._deferred_failures.append(with_retry_delay(run, failed))

    def _crashed(self, run: Run, error: RunCrashed) -> FailItem:
        self.crashes_total += 1
        _log.error("run_crashed", extra={**run._log_fields, "reason": str(error)})
        return FailItem(run.token, error_text(f"crashed: {error}"), is_crash=True)

    # ------------------------------------------------------------ stopping

    def _drain(self) -> None:
        self._stopping.set()
        self._draining.set()
        deadline = time.monotonic() + self._drain_seconds + _CLEAN_UP_SECONDS
        self._clean_up_by = min(self._clean_up_by, deadline)

    async def _wait_unless_abandoned(self, work: asyncio.Future[Any], timeout: float) -> None:
        """Wait for `work` for up to `timeout` seconds, or until `abandon` is called."""
        if work.done() or timeout <= 0:
            return
        abandoning = asyncio.create_task(self._abandoning.wait())
        await asyncio.wait([abandoning, work], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        abandoning.cancel()

    async def _finish_all(self, extender: asyncio.Task[None]) -> None:
        """Requeue the prefetched tasks, and wait until all attempts are finished and recorded.

        The wait ends early if a stop starts the drain timeout, or if `extender`, the task that
        extends the leases, has ended.
        """
        while self._waiting:
            self._requeue(self._waiting.pop())
        draining = asyncio.create_task(self._draining.wait())
        try:
            while not (draining.done() or extender.done()):
                work: list[asyncio.Future[Any]] = [
                    *self._feeds.flushes,
                    *self._running,
                    *self._settlements.senders,
                ]
                if not work:
                    return
                work += [draining, extender]
                await asyncio.wait(work, return_when=asyncio.FIRST_COMPLETED)
        finally:
            draining.cancel()

    async def _shut_down(self) -> None:
        """Wait for handlers up to the drain timeout, record outcomes, and requeue the rest."""
        give_up_at = asyncio.get_running_loop().time() + self._drain_seconds
        if tokens := self._prefetched.close():
            await self._leases.requeue(_SETTLE_SECONDS, tokens)
        if self._running:
            finished = asyncio.create_task(asyncio.wait(set(self._running)))
            await self._wait_unless_abandoned(finished, self._drain_seconds)
            finished.cancel()
        self._is_requeueing = True
        interrupted = [held for held in self._leases.all() if held.task is not None]
        handlers = list(self._running)
        await cancel_and_wait(*handlers, timeout=_CANCEL_SECONDS)
        if stubborn := [task for task in handlers if not task.done()]:
            _log.error("handlers_ignore_cancellation", extra={"handlers": len(stubborn)})
        # Tries, outcomes and reports share a deadline, so an outage delays a shutdown only once.
        settle_by = self._loop.time() + _SETTLE_SECONDS
        await self._record_tries(interrupted)
        if self._crash_reason is not None:
            for held in interrupted:
                if not held.is_settling:
                    self._settle(held, self._crashed(held.run, RunCrashed(self._crash_reason)))
        for failed in self._deferred_failures:
            self._settlements.add(failed)
        for held in interrupted:
            self._report(held.run)
        await self._record_all(settle_by, give_up_at)
        await self._feeds.close()
        await self._leases.requeue(_SETTLE_SECONDS)
        for reports in list(self._reports.values()):
            await reports.flush(settle_by - self._loop.time())

    async def _record_tries(self, interrupted: Sequence[AttemptLease]) -> None:
        """Record the unfinished durable steps of the attempts whose leases are about to end."""
        stuck = {failed.token for failed in self._deferred_failures}
        runs = [held.run for held in interrupted if not held.is_settling or held.token in stuck]
        await asyncio.gather(
            *[record_interrupted_steps(self._client, run, _TRIES_SECONDS) for run in runs]
        )

    async def _send_outcomes(self) -> None:
        """Wait for the feed items, then for the outcomes. A cancellation stops sending outcomes."""
        try:
            while self._feeds.flushes:
                await asyncio.wait(self._feeds.flushes)
        except asyncio.CancelledError:
            for sender in self._settlements.senders:
                sender.cancel()
            raise
        await asyncio.gather(*self._settlements.senders)

    async def _record_all(self, settle_by: float, give_up_at: float) -> None:
        """Try to record every outcome, because a task with an unrecorded outcome runs again."""
        recording = asyncio.create_task(self._send_outcomes())
        await asyncio.wait([recording], timeout=settle_by - self._loop.time())
        left = give_up_at - asyncio.get_running_loop().time()
        await self._wait_unless_abandoned(recording, left)
        recording.cancel()
        await asyncio.gather(recording, return_exceptions=True)
        unrecorded = [held.run for held in self._leases.all() if held.is_settling]
        self.unrecorded_total = len(unrecorded)
        for run in unrecorded:
            _log.error("outcome_not_recorded", extra=run._log_fields)


def _check_range(what: str, value: int, low: int) -> None:
    if not low <= value <= limits.SETTLEMENTS_PER_CALL_MAX:
        raise InvalidRequest(
            f"{what} is {value}; expected {low} to {limits.SETTLEMENTS_PER_CALL_MAX}"
        )


async def run_worker(
    addresses: str | Sequence[str],
    queues: str | Sequence[str],
    handler: Handler,
    *,
    concurrency: int = 16,
    lease: Duration = limits.LEASE_MS_DEFAULT / 1_000,
    drain_timeout: Duration = 10.0,
    name: str | None = None,
    token: str | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
) -> None:
    """Connect to a cluster and run a `Worker` until SIGTERM or SIGINT.

    The first signal lets running handlers finish. The second requeues their tasks immediately. Call
    this on the main thread, because it installs signal handlers.

    Example:
        >>> async def shout(run: Run) -> bytes:
        ...     return run.payload.upper()
        >>> asyncio.run(run_worker("127.0.0.1:7601", "words", shout))  # doctest: +SKIP

    Args:
        addresses: The nodes of the cluster, as for `AsyncClient`.
        queues: One queue, or several in order of preference.
        handler: The async function that runs one attempt. See `Handler`.
        concurrency: The maximum number of handlers that run at a time. Defaults to 16.
        lease: The lease duration. The worker extends its leases automatically. Defaults to 30 s.
        drain_timeout: How long running handlers may take after the first signal. Defaults to 10 s.
        name: A name that is unique in the cluster. Generated by default.
        token: The API token, as for `AsyncClient`. None by default.
        tls_ca: The file with the CA certificate, as for `AsyncClient`. None by default.

    Raises:
        InvalidRequest: An argument is out of range.
        RequestError: The cluster rejects the lease requests, for example for an invalid queue name.
    """
    require_posix("`run_worker`")
    async with AsyncClient(addresses, name="worker", token=token, tls_ca=tls_ca) as client:
        worker = Worker(
            client,
            queues,
            handler,
            concurrency=concurrency,
            lease=lease,
            drain_timeout=drain_timeout,
            name=name,
        )
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, worker.stop)
        try:
            await worker.run()
        finally:
            for signal_number in (signal.SIGTERM, signal.SIGINT):
                loop.remove_signal_handler(signal_number)
