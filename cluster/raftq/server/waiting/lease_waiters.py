"""Long polling: lease calls that wait in the leader's memory for a task to become ready.

Each queue serves its waiters in FIFO order. When tasks become ready, only as many waiters wake as
can be served. Their leases are proposed in the same event-loop iteration and share a log entry. If
a task is being enqueued, the waiter's lease joins the enqueue's own entry, which takes one round of
replication instead of two. An empty poll never reaches the log.

A call for a batch *lingers*: it stays in its place, and later waiters may pass it, until its batch
is full or old enough.

A retry is recognized by its worker and request id. It replaces the earlier call if that is still
waiting, and it never waits for leases that were already granted.
"""

import asyncio
import contextlib
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from msgspec import Struct, structs

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import (
    LeaseCall,
    ReplayLeaseCall,
    WatchCall,
    WorkerLeaseCall,
    is_prefetch_only,
)
from raftq.protocol.commands import (
    ChosenLease,
    Command,
    Enqueue,
    EnqueueParts,
    Requeue,
    RequeueItem,
)
from raftq.protocol.errors import NotLeader, RaftqError, RateLimited
from raftq.protocol.fields import QueueName
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased, Reply
from raftq.protocol.versions import Since
from raftq.server.admission.lease_gate import LeaseGate
from raftq.server.admission.working_room import WorkingRoom
from raftq.server.history.local import History
from raftq.server.waiting.keyed_waiters import KeyedWaiters, complete
from raftq.server.waiting.wait_timers import WaitTimers

_WAKE_NEXT_SECONDS: Final = 0.05
_TIMER_SLACK_SECONDS: Final = 0.002
"""Wall time has whole milliseconds, which must not move a timer on every enqueue."""


class _Waiter(Struct, eq=False):
    call: LeaseCall
    request: tuple[str, str]
    deadline: float
    wait_ends_at: float
    future: asyncio.Future[Reply]
    linger_ms: int
    timeout_id: int = 0
    on_done: Callable[[object], None] | None = None
    """The future's callback, which is set only while the call waits in its queues."""


class _Proposals(Struct):
    """The proposals for one request id that have not been applied yet."""

    in_flight: int = 0
    undelivered: Leased | None = None
    """Leases that were granted to one of the proposals but returned to no caller."""


class LeaseWaiters:
    def __init__(
        self,
        replica: Replica,
        memory_left: Callable[[int], int] = lambda _: sys.maxsize,
        history: History | None = None,
        room: WorkingRoom | None = None,
    ) -> None:
        room = self._room = room or WorkingRoom(memory_left=memory_left)
        self.gate = LeaseGate(
            replica, room, history, memory_left=memory_left, on_ready=self.on_ready
        )
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._waiters_by_queue: dict[QueueName, deque[_Waiter]] = {}
        self._reserved: dict[QueueName, int] = {}
        """The number of ready tasks per queue that proposed leases are going to take."""
        self._proposed: dict[tuple[str, str], _Proposals] = {}
        self._waiting: dict[tuple[str, str], _Waiter] = {}
        self._timeouts = WaitTimers()
        self._linger_timers: dict[QueueName, asyncio.TimerHandle] = {}
        self._watchers = Watchers(self._free, self._is_servable)
        self.waiting = 0

    def lease(self, call: LeaseCall, deadline: float, wait_ends_at: float) -> asyncio.Future[Reply]:
        """Grant leases now, or wait for tasks until `wait_ends_at`.

        The future resolves to a `Leased`, which is empty if no task arrived. Cancel it to stop
        waiting.

        Raises:
            NotLeader: This node is not the leader.
            RateLimited: Too many calls are waiting.
        """
        if not self._replica.is_leader:
            raise NotLeader("this node is not the leader")
        self.gate.check()
        if type(call) is WatchCall:
            return self._watchers.watch(call, wait_ends_at)
        may_grant, linger_ms = True, linger_ms_of(call)
        if is_prefetch_only(call):
            wait_ends_at = self._loop.time()
        is_upgrading = self._replica.machine.entry_version < Since.WORKER_LEASES
        if is_upgrading and isinstance(call, WorkerLeaseCall):
            # Some nodes cannot apply a `WorkerLease` yet, so nothing is prefetched.
            may_grant = call.start_count > 0
            call = call.without_prefetch()
        request, future = (call.worker, call.request_id), self._loop.create_future()
        waiter = _Waiter(call, request, deadline, wait_ends_at, future, linger_ms)
        if waiter.request in self._waiting:
            self._supersede(waiter)
        if self._was_granted(waiter):
            self._propose(waiter, [])
        elif (
            may_grant
            and self._can_serve(call)
            and not (linger_ms and self._lingers(call, linger_ms))
        ):
            self._propose(waiter, self._reserve(call))
        elif self._loop.time() >= wait_ends_at:
            waiter.future.set_result(Leased([]))
        else:
            self._wait(waiter, at_front=False)
        return waiter.future

    def is_polled(self, queue: QueueName) -> bool:
        """Return whether a call is waiting on a queue or is being granted one of its tasks."""
        polled = self._waiters_by_queue, self._reserved, self._watchers.by_key
        return any(queue in queues for queues in polled)

    def _free(self, queue: QueueName, coming: int = 0) -> int:
        count = self._replica.machine.ready_count(queue, coming)
        if count and self.gate.is_active:
            count = min(count, self.gate.allowance(queue))
        return count - self._reserved.get(queue, 0)

    def _was_granted(self, waiter: _Waiter) -> bool:
        """Return whether this call is a retry whose leases are granted or proposed."""
        machine = self._replica.machine
        return waiter.request in self._proposed or machine.remembers_request(*waiter.request)

    def _supersede(self, waiter: _Waiter) -> None:
        """End the wait of the call that this one retries, whose response would not be read."""
        earlier = self._waiting[waiter.request]
        self._remove(earlier)
        complete(earlier.future, Leased([]))

    def _can_serve(self, call: LeaseCall) -> bool:
        return any(self._free(queue) > 0 for queue in call.queues)

    def _is_servable(self, call: LeaseCall) -> bool:
        linger_ms = linger_ms_of(call)
        return self._can_serve(call) and not (linger_ms and self._lingers(call, linger_ms))

    def _lingers(self, call: LeaseCall, linger_ms: int) -> bool:
        """Return whether a call waits for more tasks, and if so, check again when its time ends."""
        if sum(max(self._free(queue), 0) for queue in set(call.queues)) >= call.count:
            return False
        if any(queue in self._reserved for queue in call.queues):
            return True  # The oldest tasks are about to be leased, and that triggers a new check.
        ends_at_ms = linger_ends_at_ms(self._replica.machine, call, linger_ms)
        left_ms = 0 if ends_at_ms is None else ends_at_ms - self._replica.wall_ms
        if left_ms <= 0:
            return False
        check_at = self._loop.time() + min(left_ms, linger_ms) / 1_000
        for queue in call.queues:
            timer = self._linger_timers.get(queue)
            if timer is None or check_at < timer.when() - _TIMER_SLACK_SECONDS:
                if timer is not None:
                    timer.cancel()
                self._linger_timers[queue] = self._loop.call_at(check_at, self._end_linger, queue)
        return True

    def _end_linger(self, queue: QueueName) -> None:
        del self._linger_timers[queue]
        self.on_ready([queue])

    def _first_not_lingering(self, waiters: Iterable[_Waiter]) -> _Waiter | None:
        due = (x for x in waiters if not (x.linger_ms and self._lingers(x.call, x.linger_ms)))
        return next(due, None)

    def _wait(self, waiter: _Waiter, *, at_front: bool) -> None:
        if self.waiting >= limits.WAITERS_MAX:
            waiter.future.set_exception(
                RateLimited(
                    f"{limits.WAITERS_MAX} lease calls are already waiting on this node",
                    retry_after_ms=limits.RETRY_AFTER_MS,
                )
            )
            return
        if waiter.request in self._waiting:
            self._supersede(waiter)
        self.waiting += 1
        self._waiting[waiter.request] = waiter
        for queue in dict.fromkeys(waiter.call.queues):
            waiters = self._waiters_by_queue.setdefault(queue, deque())
            if at_front:
                waiters.appendleft(waiter)
            else:
                waiters.append(waiter)
        end_wait = partial(complete, waiter.future, Leased([]))
        waiter.timeout_id = self._timeouts.start(waiter.wait_ends_at, end_wait)
        waiter.on_done = lambda _: self._remove(waiter)
        waiter.future.add_done_callback(waiter.on_done)

    def _remove(self, waiter: _Waiter) -> None:
        if waiter.on_done is None:
            return
        self._timeouts.cancel(waiter.timeout_id)
        waiter.future.remove_done_callback(waiter.on_done)
        waiter.on_done = None
        self.waiting -= 1
        del self._waiting[waiter.request]
        for queue in dict.fromkeys(waiter.call.queues):
            waiters = self._waiters_by_queue[queue]
            waiters.remove(waiter)
            if not waiters:
                del self._waiters_by_queue[queue]

    def on_applied(self, applied: Applied) -> None:
        """Serve the waiters of queues with newly ready tasks, except unresponsive workers."""
        if applied.lapsed:
            self._drop_waiters_of(applied.lapsed)
        if self.gate.is_active:
            self._room.on_applied(self._replica.machine, applied)
        if applied.ready:
            self.on_ready(applied.ready)

    def _drop_waiters_of(self, workers: Sequence[str]) -> None:
        """End the waits of workers whose leases expired.

        Such a worker is probably dead or frozen, so a new lease would expire too. If it is alive,
        it polls again.
        """
        gone = set(workers)
        for waiter in [other for other in self._waiting.values() if other.call.worker in gone]:
            self._remove(waiter)
            complete(waiter.future, Leased([]))

    def on_ready(self, queues: Iterable[QueueName]) -> None:
        for queue in queues:
            while (waiters := self._waiters_by_queue.get(queue)) and self._free(queue) > 0:
                waiter = self._first_not_lingering(waiters) if waiters[0].linger_ms else waiters[0]
                if waiter is None:
                    break
                self._remove(waiter)
                if not waiter.future.done():
                    self._propose(waiter, self._reserve(waiter.call))
            if queue in self._watchers.by_key:
                self._watchers.on_ready(queue)

    def on_enqueue(self, command: Enqueue | EnqueueParts) -> None:
        """Propose leases for tasks whose enqueue was proposed in this event-loop iteration.

        Nothing is reserved. A waiter that gets no task returns to the front of its queues.
        """
        if not self.waiting or self.gate.is_active:
            return
        parts = [command] if isinstance(command, Enqueue) else command.parts
        for part in parts:
            queue = part.queue
            if queue not in self._waiters_by_queue:
                continue
            left = self._free(queue, coming=sum(map(_is_ready_immediately, part.tasks)))
            while left > 0 and (waiters := self._waiters_by_queue.get(queue)):
                waiter = waiters[0]
                if waiter.linger_ms and left < waiter.call.count:
                    break
                self._remove(waiter)
                if not waiter.future.done():
                    left -= waiter.call.count
                    self._propose(waiter, [])

    def _propose(self, waiter: _Waiter, reservations: list[tuple[QueueName, int]]) -> None:
        call = waiter.call
        # This is decided as late as possible, because the upgrade may finish while a call waits.
        if (
            type(call) is ReplayLeaseCall
            and self._replica.machine.entry_version < Since.STEP_FAILURES
        ):
            call = call.without_failures()
        command: Command = call.command()
        if reservations and self.gate.is_active:
            queue, count = reservations[0]
            command = lease = _narrowed(call, queue, count).command()
            # Earlier proposals are going to take the first of these.
            if sequences := self.gate.chosen(queue)[: self._reserved[queue]]:
                command = ChosenLease(lease, sequences)
        try:
            proposed = self._replica.propose(command, waiter.deadline)
        except RaftqError as error:
            self._release(reservations)
            waiter.future.set_exception(error.with_traceback(None))  # Avoid a reference cycle.
            return
        self._proposed.setdefault(waiter.request, _Proposals()).in_flight += 1
        proposed.add_done_callback(partial(self._on_granted, waiter, reservations))

    def _reserve(self, call: LeaseCall) -> list[tuple[QueueName, int]]:
        reservations: list[tuple[QueueName, int]] = []
        missing = call.count
        for queue in call.queues:
            taken = min(max(self._free(queue), 0), missing)
            if taken:
                missing -= taken
                reservations.append((queue, taken))
                self._reserved[queue] = self._reserved.get(queue, 0) + taken
        return reservations

    def _release(self, reservations: list[tuple[QueueName, int]]) -> None:
        for queue, taken in reservations:
            self._reserved[queue] -= taken
            if not self._reserved[queue]:
                del self._reserved[queue]

    def _on_granted(
        self,
        waiter: _Waiter,
        reservations: list[tuple[QueueName, int]],
        proposed: asyncio.Future[Reply],
    ) -> None:
        if reservations:
            self._release(reservations)
        proposals = self._proposed[waiter.request]
        proposals.in_flight -= 1
        if not proposals.in_flight:
            del self._proposed[waiter.request]
        error = proposed.exception()
        if error is None:
            self._on_reply(waiter, proposals, proposed.result())
        elif not waiter.future.cancelled():
            waiter.future.set_exception(error)
        if not proposals.in_flight and proposals.undelivered is not None:
            self._requeue(proposals.undelivered)
        # The lease may have taken fewer tasks than were reserved, so serve the waiters again. They
        # may include this caller, which was not waiting on any queue when a task arrived.
        self.on_ready(waiter.call.queues)

    def _on_reply(self, waiter: _Waiter, proposals: _Proposals, reply: Reply) -> None:
        """Respond to the caller, or record the leases that a disconnected caller was granted.

        Leases in the reply to a retry are never requeued, because the first reply may have arrived.
        """
        if not waiter.future.cancelled():
            proposals.undelivered = None
            self._answer(waiter, reply)
        elif isinstance(reply, Leased) and reply.leases and not reply.is_repeat:
            proposals.undelivered = reply

    def _requeue(self, granted: Leased) -> None:
        """Requeue the leases of a disconnected caller, instead of waiting for them to expire."""
        if self._replica.is_leader:
            items = [RequeueItem(lease.token) for lease in granted.leases]
            deadline = self._loop.time() + limits.TIMEOUT_MS_DEFAULT / 1_000
            with contextlib.suppress(RaftqError):
                returned = self._replica.propose(Requeue(items), deadline)
                returned.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _answer(self, waiter: _Waiter, reply: Reply) -> None:
        assert isinstance(reply, Leased)
        if reply.leases or reply.is_repeat or self._loop.time() >= waiter.wait_ends_at:
            isolates = isinstance(waiter.call, WorkerLeaseCall)
            self._replica.machine.add_worker_hints(reply, isolates=isolates)
            waiter.future.set_result(reply)
        elif not self._replica.is_leader:
            waiter.future.set_exception(NotLeader("this node lost leadership"))
        else:
            # A call that has passed over a task with steps must let the next one try, or it would
            # pass over that task forever.
            takes_all = type(waiter.call) is ReplayLeaseCall and waiter.call.takes_steps
            self._wait(waiter, at_front=takes_all or not self._replica.machine.durable_bytes)

    def fail_all(self) -> None:
        """Fail every waiter with `NotLeader`, so that it is retried on the new leader."""
        watches = [future for futures in self._watchers.by_key.values() for future in futures]
        leases = [waiter.future for waiter in self._waiting.values()]
        for future in (*watches, *leases):
            if not future.done():
                future.set_exception(NotLeader("this node lost leadership"))


class Watchers(KeyedWaiters[str, LeaseCall]):
    """The calls on the leader that wait until tasks could be leased, by queue; see `WatchCall`.

    Waiting lease calls are served first. Of the watchers, only as many are woken as the remaining
    tasks can occupy. If those do not come for the tasks, the next ones are woken a moment later.

    Args:
        free: Returns the number of a queue's tasks that a lease call could take now.
        is_servable: Returns whether a lease call like this one would be granted now.
    """

    def __init__(
        self, free: Callable[[str], int], is_servable: Callable[[LeaseCall], bool]
    ) -> None:
        super().__init__("watch calls are already waiting")
        self._free = free
        self._is_servable = is_servable
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def watch(self, call: LeaseCall, wait_ends_at: float) -> asyncio.Future[Reply]:
        future: asyncio.Future[Reply] = self._loop.create_future()
        if self._is_servable(call) or self._loop.time() >= wait_ends_at:
            complete(future, Leased([]))
            return future
        self._register(future, call.queues, call)
        timer = self._loop.call_at(wait_ends_at, complete, future, Leased([]))
        future.add_done_callback(lambda _: self._unregister(future, call.queues, timer))
        return future

    def on_ready(self, queue: str) -> None:
        left = self._free(queue)
        if left <= 0:
            return
        for future, call in self.by_key.get(queue, {}).items():
            if left <= 0:
                if queue not in self._timers:
                    self._timers[queue] = self._loop.call_later(
                        _WAKE_NEXT_SECONDS, self._wake_next, queue
                    )
                return
            if future.done() or self._is_servable(call):
                left -= call.count
                complete(future, Leased([]))

    def _wake_next(self, queue: str) -> None:
        del self._timers[queue]
        self.on_ready(queue)


def _narrowed(call: LeaseCall, queue: QueueName, count: int) -> LeaseCall:
    """Return a call that takes no more than `count` tasks, all from one queue."""
    if isinstance(call, WorkerLeaseCall):
        call = structs.replace(call, prefetch=max(count - call.start_count, 0))
    return structs.replace(call, queues=[queue], count=count)


def _is_ready_immediately(task: NewTask) -> bool:
    if task.delay_ms or task.not_before_at_ms:
        return False
    options = task.options
    if options is None:
        return True
    return not (options.depends_on or options.order_key or options.confirm_within_ms)


def linger_ms_of(call: LeaseCall) -> int:
    """Return how long ready tasks may wait for more. A call that does not wait never lingers."""
    return call.linger_ms if isinstance(call, WorkerLeaseCall) and call.wait_ms else 0


def linger_ends_at_ms(machine: Machine, call: LeaseCall, linger_ms: int) -> int | None:
    """Return when a ready task has waited for `linger_ms` or reaches its `debounce_max`.

    The decision depends only on the state machine and the time. It therefore survives a leader
    change and the renewal of a long poll, and tasks that have already waited for a worker do not
    wait again.

    The result is None if no task is ready.
    """
    ready = [queue for queue in call.queues if machine.ready_count(queue)]
    times = [machine.batch_due_at_ms(queue, call.count, linger_ms) for queue in ready]
    return min([at_ms for at_ms in times if at_ms is not None], default=None)
