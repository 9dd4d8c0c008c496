"""Long polls: lease calls that wait in the leader's memory for a task to become ready.

A waiter is first in, first out on each of its queues. A task that becomes ready wakes exactly as
many waiters as it can serve; their leases are proposed in one turn of the loop and so share a log
entry. A waiter whose task is just being enqueued shares the enqueue's own entry, so it has the task
after one round of replication and not two. An empty poll never reaches the log. A repeated call,
known by its worker and request id, is never made to wait for what it was granted already, and it
takes the place of the one that waits.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable, Sequence

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import Enqueue, EnqueueParts, Requeue, RequeueItem
from raftq.protocol.errors import NotLeader, RaftqError, RateLimited
from raftq.protocol.fields import QueueName
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased, Reply


class _Waiter:
    """One lease call and what it is promised."""

    __slots__ = ("call", "deadline", "future", "request", "timer", "wait_ends_at")

    def __init__(
        self,
        call: LeaseCall,
        deadline: float,
        wait_ends_at: float,
        future: "asyncio.Future[Reply]",
    ) -> None:
        self.call = call
        self.request = (call.worker, call.request_id)
        self.deadline = deadline
        self.wait_ends_at = wait_ends_at
        self.future = future
        self.timer: asyncio.TimerHandle | None = None


class _Tries:
    """The tries of one request whose lease is in the log, but not applied yet."""

    __slots__ = ("in_flight", "unheard")

    def __init__(self) -> None:
        self.in_flight = 0
        self.unheard: Leased | None = None
        """Granted to one of them, and told to none."""


class LeaseWaiters:
    """The lease calls of one node while it leads."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._lines: dict[QueueName, deque[_Waiter]] = {}
        self._promised: dict[QueueName, int] = {}
        """Ready tasks that proposed leases will take; not to be promised twice."""
        self._proposed: dict[tuple[str, str], _Tries] = {}
        self._waiting: dict[tuple[str, str], _Waiter] = {}
        self.waiting = 0

    def lease(
        self, call: LeaseCall, deadline: float, wait_ends_at: float
    ) -> "asyncio.Future[Reply]":
        """Grant leases now, or wait for tasks until `wait_ends_at`; the future gets a `Leased`,
        empty if none came.

        Cancel the future to give up waiting.

        Raises:
            NotLeader: This node does not lead.
            RateLimited: Too many calls wait.
        """
        if not self._replica.is_leader:
            raise NotLeader("this node does not lead")
        waiter = _Waiter(call, deadline, wait_ends_at, self._loop.create_future())
        self._supersede(waiter)
        if self._was_granted(waiter):
            self._propose(waiter, [])
        elif self._can_serve(waiter):
            self._propose(waiter, self._reserve(call))
        elif self._loop.time() >= wait_ends_at:
            waiter.future.set_result(Leased([]))
        else:
            self._wait(waiter, at_front=False)
        return waiter.future

    def is_polled(self, queue: QueueName) -> bool:
        """Tell whether a call waits for a task of a queue, or is being granted one."""
        return queue in self._lines or queue in self._promised

    def _free(self, queue: QueueName, coming: int = 0) -> int:
        return self._replica.machine.ready_count(queue, coming) - self._promised.get(queue, 0)

    def _was_granted(self, waiter: _Waiter) -> bool:
        """Tell whether this call is a repetition whose leases exist or are about to."""
        machine = self._replica.machine
        return waiter.request in self._proposed or machine.remembers_request(*waiter.request)

    def _supersede(self, waiter: _Waiter) -> None:
        """End the wait of an earlier try of the same call: nobody hears its answer any more."""
        earlier = self._waiting.get(waiter.request)
        if earlier is not None:
            self._leave(earlier)
            if not earlier.future.done():
                earlier.future.set_result(Leased([]))

    def _can_serve(self, waiter: _Waiter) -> bool:
        return any(self._free(queue) > 0 for queue in waiter.call.queues)

    # ------------------------------------------------------------ waiting

    def _wait(self, waiter: _Waiter, *, at_front: bool) -> None:
        if self.waiting >= limits.WAITERS_MAX:
            waiter.future.set_exception(
                RateLimited(
                    f"{limits.WAITERS_MAX} lease calls are waiting on this node already",
                    retry_after_ms=limits.RETRY_AFTER_MS,
                )
            )
            return
        self._supersede(waiter)
        self.waiting += 1
        self._waiting[waiter.request] = waiter
        for queue in dict.fromkeys(waiter.call.queues):
            line = self._lines.setdefault(queue, deque())
            if at_front:
                line.appendleft(waiter)
            else:
                line.append(waiter)
        waiter.timer = self._loop.call_at(waiter.wait_ends_at, self._end_wait, waiter)
        waiter.future.add_done_callback(lambda _: self._leave(waiter))

    def _leave(self, waiter: _Waiter) -> None:
        """Take a waiter out of its lines, whatever ended its wait."""
        if waiter.timer is None:
            return
        waiter.timer.cancel()
        waiter.timer = None
        self.waiting -= 1
        del self._waiting[waiter.request]
        for queue in dict.fromkeys(waiter.call.queues):
            line = self._lines[queue]
            line.remove(waiter)
            if not line:
                del self._lines[queue]

    def _end_wait(self, waiter: _Waiter) -> None:
        if not waiter.future.done():
            waiter.future.set_result(Leased([]))

    def on_applied(self, applied: Applied) -> None:
        """Serve who waits for what an entry made ready, unless its lease would run out as well."""
        if applied.lapsed:
            self._forsake(applied.lapsed)
        self.on_ready(applied.ready)

    def _forsake(self, workers: Sequence[str]) -> None:
        """End the waits of workers whose leases ran out.

        They are dead or frozen: what they were granted now would run out as well. One that lives
        after all asks again.
        """
        gone = set(workers)
        for waiter in [each for each in self._waiting.values() if each.call.worker in gone]:
            self._leave(waiter)
            self._end_wait(waiter)

    # ------------------------------------------------------------ serving

    def on_ready(self, queues: Iterable[QueueName]) -> None:
        """Serve the waiters of queues that gained ready tasks."""
        for queue in queues:
            while self._free(queue) > 0 and (line := self._lines.get(queue)):
                waiter = line[0]
                self._leave(waiter)
                if not waiter.future.done():
                    self._propose(waiter, self._reserve(waiter.call))

    def on_enqueue(self, command: Enqueue | EnqueueParts) -> None:
        """Serve waiters with tasks that were proposed in this turn of the loop.

        Nothing is promised: whoever finds no task after all waits on, at the front of the line.
        """
        if not self.waiting:
            return
        for queue, tasks in _parts(command):
            if queue not in self._lines:
                continue
            left = self._free(queue, coming=sum(map(_is_ready_at_once, tasks)))
            while left > 0 and (line := self._lines.get(queue)):
                waiter = line[0]
                self._leave(waiter)
                if not waiter.future.done():
                    left -= waiter.call.count
                    self._propose(waiter, [])

    def _propose(self, waiter: _Waiter, promises: list[tuple[QueueName, int]]) -> None:
        """Propose a waiter's lease; `promises` are the tasks reserved for it."""
        try:
            proposed = self._replica.propose(waiter.call.command(), waiter.deadline)
        except RaftqError as error:
            self._release(promises)
            waiter.future.set_exception(error)
            return
        self._proposed.setdefault(waiter.request, _Tries()).in_flight += 1
        proposed.add_done_callback(lambda done: self._on_granted(waiter, promises, done))

    def _reserve(self, call: LeaseCall) -> list[tuple[QueueName, int]]:
        promises: list[tuple[QueueName, int]] = []
        missing = call.count
        for queue in call.queues:
            taken = min(max(self._free(queue), 0), missing)
            if taken:
                missing -= taken
                promises.append((queue, taken))
                self._promised[queue] = self._promised.get(queue, 0) + taken
        return promises

    def _release(self, promises: list[tuple[QueueName, int]]) -> None:
        for queue, taken in promises:
            self._promised[queue] -= taken
            if not self._promised[queue]:
                del self._promised[queue]

    def _on_granted(
        self,
        waiter: _Waiter,
        promises: list[tuple[QueueName, int]],
        proposed: "asyncio.Future[Reply]",
    ) -> None:
        self._release(promises)
        tries = self._proposed[waiter.request]
        tries.in_flight -= 1
        if not tries.in_flight:
            del self._proposed[waiter.request]
        error = proposed.exception()
        if error is None:
            self._on_reply(waiter, tries, proposed.result())
        elif not waiter.future.cancelled():
            waiter.future.set_exception(error)
        if not tries.in_flight and tries.unheard is not None:
            self._give_back(tries.unheard)
        # Reservations were generous: what is left can serve somebody who waits. That may be this
        # caller, who found nothing and stood in no line when a task came.
        self.on_ready(waiter.call.queues)

    def _on_reply(self, waiter: _Waiter, tries: _Tries, reply: Reply) -> None:
        """Answer the caller, or remember what a caller that is gone was granted.

        What is granted again may have been heard the first time: it is not taken away.
        """
        if not waiter.future.cancelled():
            tries.unheard = None
            self._answer(waiter, reply)
        elif isinstance(reply, Leased) and reply.leases and not reply.is_repeat:
            tries.unheard = reply

    def _give_back(self, granted: Leased) -> None:
        """Requeue leases whose caller is gone: their tasks need not wait for the lease's end."""
        if self._replica.is_leader:
            items = [RequeueItem(lease.token) for lease in granted.leases]
            deadline = self._loop.time() + limits.TIMEOUT_MS_DEFAULT / 1_000
            with contextlib.suppress(RaftqError):
                returned = self._replica.propose(Requeue(items), deadline)
                returned.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _answer(self, waiter: _Waiter, reply: Reply) -> None:
        assert isinstance(reply, Leased)
        if reply.leases or reply.is_repeat or self._loop.time() >= waiter.wait_ends_at:
            must_begin = self._replica.machine.must_begin
            for each in reply.leases:  # Made for this answer, and seen by nobody yet.
                structs.force_setattr(each, "must_begin", must_begin(each.token))
            waiter.future.set_result(reply)
        elif not self._replica.is_leader:
            waiter.future.set_exception(NotLeader("this node lost leadership"))
        else:
            self._wait(waiter, at_front=True)

    def fail_all(self) -> None:
        """Send every waiter elsewhere: this node does not lead any more."""
        for line in list(self._lines.values()):
            for waiter in list(line):
                if not waiter.future.done():
                    waiter.future.set_exception(NotLeader("this node lost leadership"))


def _parts(command: Enqueue | EnqueueParts) -> list[tuple[QueueName, list[NewTask]]]:
    if isinstance(command, Enqueue):
        return [(command.queue, command.tasks)]
    return [(part.queue, part.tasks) for part in command.parts]


def _is_ready_at_once(task: NewTask) -> bool:
    """Tell whether nothing that the task itself says holds it back."""
    if task.delay_ms or task.not_before_at_ms:
        return False
    options = task.options
    if options is None:
        return True
    return not (options.depends_on or options.order_key or options.confirm_within_ms)
