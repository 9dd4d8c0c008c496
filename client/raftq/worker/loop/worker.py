"""The run loop of one worker process.

A task is leased only when a slot is free, or as many more as are to be prefetched; every lease is
extended until its outcome is recorded; a handler whose lease was lost is cancelled; a stopping
worker finishes what it can and gives the rest back, which burns no attempt. Leader changes need no
care here: the client hides them.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.methods.leases import error_text
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, FailItem, RequeueItem
from raftq.protocol.errors import InvalidRequest, LeaseLost, TaskCancelled
from raftq.protocol.fields import TaskState
from raftq.protocol.options import WorkerDescription
from raftq.protocol.replies import LeasedTask, SettledTask
from raftq.worker.loop.announcing import NO_APP, announced, described, worker_name
from raftq.worker.loop.freeze_detector import FreezeDetector
from raftq.worker.loop.held_leases import HeldLease, HeldLeases
from raftq.worker.loop.lease_calls import LeaseCalls
from raftq.worker.loop.lookahead import Lookahead
from raftq.worker.loop.outcome_batches import OutcomeBatches, ack_bytes
from raftq.worker.loop.slots import Slots
from raftq.worker.loop.unbegun_leases import UnbegunLeases
from raftq.worker.loop.waiting_runs import WaitingRuns
from raftq.worker.runs.outcomes import GiveBack, LeaseOver, RunCrashed, StillRunning
from raftq.worker.runs.run import Handler, Run, failure, log_failure, success, with_pause

_log = logging.getLogger(__name__)

_LEASE_CODES: Final = frozenset({LeaseLost.code, TaskCancelled.code})
"""Refusals of an outcome that are about its lease, and not about what comes with it."""
_CANCEL_SECONDS: Final = 2.0
"""How long cancelled handlers may clean up before their leases are given back all the same."""
_SETTLE_SECONDS: Final = 5.0
"""How long a stopping worker tries at least to record outcomes, and then to give leases back."""


class Worker:
    """Runs tasks until it is stopped.

    Args:
        client: A client of the cluster; the caller closes it.
        queues: One queue or several, tried in this order.
        handler: Runs one task.
        concurrency: Tasks that run at a time.
        queue_limits: Queue → tasks of it that are held at a time. Queues with a limit are leased
            from beside the others, whatever their order, and each keeps a slot for itself.
        prefetch: Tasks that are leased beyond those that run. They are held back from other
            workers, and a more urgent task that comes later waits for them. With None they are
            what the next 0.1 s need, while runs are short and no queue has a limit.
        lease: How long a task is this worker's between two extensions.
        drain_timeout: How long `stop` lets running handlers finish, and tries to record outcomes.
        name: Of this worker; must be unique in the cluster.
        on_failed: Called when a failure is recorded, with whether the task is dead by it.
        about: Its `app` and `app_version`, for the list of workers; with None it is not announced.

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
    ) -> None:
        _check_range("concurrency", concurrency, 1)
        _check_range("prefetch", prefetch or 0, 0)
        names = [queues] if isinstance(queues, str) else list(queues)
        self._handler = handler
        self._on_failed = on_failed
        self._concurrency = concurrency
        self._drain_seconds = seconds(drain_timeout)
        self.name = name or worker_name()
        about = None if about is None else described(about, names, concurrency)
        self._announced = partial(announced, client, self.name, about)
        self.unbegun = UnbegunLeases(self._give_back)
        if prefetch is None and not queue_limits:
            self.unbegun.lookahead = Lookahead()
        self._slots = Slots(
            concurrency + (prefetch or 0), names, queue_limits or {}, self.unbegun.wanted
        )
        self._holding = HeldLeases(client, seconds(lease), self._on_lost)
        self._standstill = FreezeDetector()
        self._waits = WaitingRuns(self._slots, self._holding, self._on_room)
        self._stopping = asyncio.Event()
        self._abandoning = asyncio.Event()
        self._leasing = LeaseCalls(
            client, self._slots, self.name, seconds(lease), self._on_leases, self._stopping
        )
        self._waiting = self.unbegun.line
        self._running: set[asyncio.Task[None]] = set()
        self._last_words: list[FailItem] = []
        """Failures to be recorded when everything else has ended."""
        self._is_giving_back = False
        self._acks: OutcomeBatches[AckItem] = OutcomeBatches(
            client.ack_many, ack_bytes, self._on_settled
        )
        self._fails: OutcomeBatches[FailItem] = OutcomeBatches(
            client.fail_many, lambda item: 4 * len(item.error), self._on_settled
        )
        self._requeues: OutcomeBatches[RequeueItem] = OutcomeBatches(
            client.requeue_many, lambda item: 0, self._on_settled
        )
        self.runs_total = 0
        self.failures_total = 0
        self.crashes_total = 0
        self.lost_total = 0
        self.cancelled_total = 0
        self.unrecorded_total = 0
        """Runs that ended while this worker stopped, and of which no cluster could be told."""
        self.given_up: str | None = None
        """Why this worker stopped by itself."""
        self.struck_by: str | None = None
        """What stopped this worker, if it was none of those who may: probably one of its tasks.
        Runs that are cut short are crashes then; given back, they would do it again for ever."""

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to stop, or stopped by itself."""
        return self._stopping.is_set()

    def stop(self) -> None:
        """Lease no more; finish what runs. A second call gives everything back at once."""
        if self._stopping.is_set():
            self.abandon()
        self._stopping.set()

    def abandon(self) -> None:
        """Lease no more and give everything back at once."""
        self._stopping.set()
        self._abandoning.set()

    def give_up(self, reason: str) -> None:
        """Stop, because something here is broken that only the end of the process mends."""
        if self.given_up is None:
            self.given_up = reason
            _log.error("worker_gives_up", extra={"reason": reason})
        self._stopping.set()

    async def run(self) -> None:
        """Run tasks until `stop` was called and everything is settled or given back.

        A cancelled `run` gives everything back at once.

        Raises:
            RequestError: The cluster refuses what this worker asks for, like a bad queue name.
        """
        async with self._announced():
            await self._run()

    async def _run(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._standstill.begin()
        leaser = asyncio.create_task(self._leasing.run())
        extender = asyncio.create_task(self._holding.extend_for_ever())
        try:
            await asyncio.wait([leaser, extender], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._abandoning.set()
            raise
        finally:
            self._stopping.set()
            await asyncio.wait([leaser])
            await self._finish()
            extender.cancel()
            self._standstill.end()
            await asyncio.wait([extender])
            for task in (leaser, extender):
                if not task.cancelled() and (error := task.exception()) is not None:
                    raise error

    # ------------------------------------------------------------ running

    def _on_leases(self, leases: Sequence[LeasedTask]) -> int:
        """Start what was leased, or keep it for the next free slot."""
        # A repeated request may return a lease that runs here already.
        new = [
            HeldLease(Run.of(each), must_begin=each.must_begin)
            for each in leases
            if each.token not in self._holding
        ]
        for held in new:
            self._holding.add(held)
            held.run.wait_for = partial(self._waits.change, held.run.token)
        if self.unbegun.lookahead and not self._running and len(new) >= self._slots.asked:
            self.unbegun.lookahead.starved(self._loop.time())
        self.unbegun.add(new, self._concurrency + self._waits.lent - len(self._running))
        self._start_next()
        return len(new)

    def _give_back(self, held: HeldLease) -> None:
        self._slots.ended(held.run.queue)
        self._settle(held, RequeueItem(held.run.token))

    def _start_next(self) -> None:
        """Start what was leased as far as there is room; runs that wait for others take none."""
        while self._waiting and len(self._running) - self._waits.lent < self._concurrency:
            self._start(self._waiting.popleft())

    def _start(self, held: HeldLease) -> None:
        task = self._loop.create_task(self._handle(held))
        held.task = task
        self._running.add(task)
        task.add_done_callback(partial(self._on_ended, held, self._loop.time()))

    def _on_ended(self, held: HeldLease, began_at: float, task: "asyncio.Task[None]") -> None:
        if self.unbegun.lookahead is not None:
            self.unbegun.lookahead.ran(began_at, self._loop.time())
        self._running.discard(task)
        if held.run.is_cancelled and not held.is_over and task.cancelled():  # It never began.
            self._settle(held, RequeueItem(held.run.token))
        self._waits.change(held.run.token, ())
        self._slots.ended(held.run.queue)
        self._on_room()

    def _on_room(self) -> None:
        if not self._stopping.is_set():
            self._start_next()

    async def _handle(self, held: HeldLease) -> None:
        """Run a handler and queue its outcome, unless the lease is lost or being given back."""
        run = held.run
        self.runs_total += 1
        try:
            if self._standstill.is_recent:
                await self._holding.confirm(held)
                if run.lost.is_set():
                    raise asyncio.CancelledError
            outcome: AckItem | FailItem | RequeueItem = success(run, await self._handler(run))
        except StillRunning as error:
            held.is_over = True
            self._give_up(run, failure(run, error))
            return
        except LeaseOver:
            self._holding.remove(run.token)
            return
        except RunCrashed as error:
            outcome = self._crashed(run, error)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if self._is_giving_back and not run.is_cancelled:
                return  # Cut short by this worker: given back, not failed.
            if isinstance(error, GiveBack):
                outcome = self._gave_back(run, error)
            else:
                outcome = failure(run, error)
        self._settle(held, outcome)

    def _settle(self, held: HeldLease, outcome: AckItem | FailItem | RequeueItem) -> None:
        if held.run.is_cancelled:
            # Nothing of it is recorded; but what the task holds, like its place under a limit, is
            # only free for others now that it has ended.
            outcome = RequeueItem(held.run.token)
            _log.info("cancelled_run_released", extra=held.run.facts)
        elif held.run.token not in self._holding:
            return
        held.is_over = True
        if isinstance(outcome, AckItem):
            self._acks.add(outcome)
        elif isinstance(outcome, FailItem):
            if not outcome.is_crash:
                self.failures_total += 1
                log_failure(held.run, outcome)
            self._fails.add(with_pause(held.run, outcome))
        else:
            self._requeues.add(outcome)

    def _on_settled(self, item: AckItem | FailItem | RequeueItem, outcome: SettledTask) -> None:
        code = outcome.error_code
        if code and isinstance(item, AckItem) and item.follow_ups and code not in _LEASE_CODES:
            # The cluster changed nothing, and the lease is still held: this run has failed.
            self._fail_for_follow_ups(item, code)
            return
        held = self._holding.remove(item.token)
        if code == TaskCancelled.code:
            if held is not None:  # It was cancelled after the last heartbeat of its run.
                _log.info("run_cancelled", extra=held.run.facts)
        elif code:
            self.lost_total += 1
            facts = {"token": item.token} if held is None else held.run.facts
            _log.warning("outcome_refused", extra={**facts, "code": code})
        elif held is not None and self._on_failed is not None and isinstance(item, FailItem):
            self._on_failed(held.run, item, outcome.state is TaskState.DEAD)

    def _fail_for_follow_ups(self, item: AckItem, code: str) -> None:
        failed = FailItem(item.token, f"{code}: the cluster refused a follow-up of this run")
        self.failures_total += 1
        held = self._holding.get(item.token)
        if held is not None:
            log_failure(held.run, failed)
            failed = with_pause(held.run, failed)
        self._fails.add(failed)

    def _on_lost(self, held: HeldLease, code: str) -> None:
        run = held.run
        if code == TaskCancelled.code:
            self.cancelled_total += 1
            run.is_cancelled = True
            _log.info("run_cancelled", extra=run.facts)
        else:
            self.lost_total += 1
            _log.warning("lease_lost", extra=run.facts)
        run.lost.set()
        if held.task is not None:
            held.task.cancel()
        elif held in self._waiting:
            self._waiting.remove(held)
            self._slots.ended(run.queue)
            if run.is_cancelled:
                self._requeues.add(RequeueItem(run.token))

    def _gave_back(self, run: Run, error: GiveBack) -> RequeueItem:
        if not error.is_known:
            _log.warning("run_given_back", extra={**run.facts, "reason": str(error)})
        return RequeueItem(run.token, milliseconds(error.delay_seconds))

    def _give_up(self, run: Run, failed: FailItem) -> None:
        self.failures_total += 1
        log_failure(run, failed)
        self._last_words.append(with_pause(run, failed))
        self.give_up("a run ignores its time limit")

    def _crashed(self, run: Run, error: RunCrashed) -> FailItem:
        self.crashes_total += 1
        _log.error("run_crashed", extra={**run.facts, "reason": str(error)})
        return FailItem(run.token, error_text(f"crashed: {error}"), is_crash=True)

    # ------------------------------------------------------------ stopping

    async def _finish(self) -> None:
        """Let handlers finish for a while, record outcomes, give back what is left."""
        give_up_at = asyncio.get_running_loop().time() + self._drain_seconds
        if prefetched := self.unbegun.close():
            await self._holding.give_back(_SETTLE_SECONDS, prefetched)
        await self._let_handlers_finish()
        self._is_giving_back = True
        cut_short = [held for held in self._holding.all() if held.task is not None]
        for task in self._running:
            task.cancel()
        if self._running:
            _, stubborn = await asyncio.wait(self._running, timeout=_CANCEL_SECONDS)
            if stubborn:
                _log.error("handlers_ignore_cancellation", extra={"handlers": len(stubborn)})
        if self.struck_by is not None:
            for held in cut_short:
                if not held.is_over:
                    self._settle(held, self._crashed(held.run, RunCrashed(self.struck_by)))
        for failed in self._last_words:
            self._fails.add(failed)
        await self._record_all(give_up_at)
        await self._holding.give_back(_SETTLE_SECONDS)

    async def _record_all(self, give_up_at: float) -> None:
        """Have every outcome judged; a run of which nobody hears is done, and paid for, again."""
        settling = (self._acks, self._fails, self._requeues)
        recording = asyncio.gather(*(each.drain() for each in settling))
        await asyncio.wait([recording], timeout=_SETTLE_SECONDS)
        left = give_up_at - asyncio.get_running_loop().time()
        await self._unless_abandoned(recording, left)
        recording.cancel()
        await asyncio.gather(recording, return_exceptions=True)
        unrecorded = [held.run for held in self._holding.all() if held.is_over]
        self.unrecorded_total = len(unrecorded)
        for run in unrecorded:
            _log.error("outcome_not_recorded", extra=run.facts)

    async def _let_handlers_finish(self) -> None:
        if self._running:
            ended = asyncio.create_task(_wait_for(set(self._running)))
            await self._unless_abandoned(ended, self._drain_seconds)
            ended.cancel()

    async def _unless_abandoned(self, work: "asyncio.Future[Any]", timeout: float) -> None:
        """Wait for work, but no longer than that, and not when all is to be given back at once."""
        if work.done() or timeout <= 0:
            return
        abandoning = asyncio.create_task(self._abandoning.wait())
        await asyncio.wait([abandoning, work], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        abandoning.cancel()


def _check_range(what: str, value: int, low: int) -> None:
    if not low <= value <= limits.SETTLEMENTS_PER_CALL_MAX:
        raise InvalidRequest(
            f"{what} is {value}; allowed is {low} to {limits.SETTLEMENTS_PER_CALL_MAX}"
        )


async def _wait_for(tasks: "set[asyncio.Task[None]]") -> None:
    await asyncio.wait(tasks)
