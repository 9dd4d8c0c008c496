"""Expires unused queues with ordinary commands, and protects used ones from deletion.

Only the leader sees empty polls and worker announcements, so it measures idle time in its own
memory. A new leader starts from zero, and a stalled one does not count the stall: a queue may
expire late, but never early. An idle queue is a single timer and costs nothing until it is due.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Final

import msgspec

from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.queues.timers import KeyedTimers
from raftq.core.state.effects import Applied, Granted
from raftq.protocol import limits
from raftq.protocol.commands import ChosenLease, DeleteQueue, Lease, SetQueue, Sweep
from raftq.protocol.errors import Conflict, NotReady, RaftqError
from raftq.protocol.fields import SweepAction, TaskState
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import Reply, Swept
from raftq.protocol.versions import Since
from raftq.server.admission.checks import ClientCommand, target_queues, unfinished_tasks
from raftq.server.presence.workers import Workers

_TICK_MS: Final = 500
_BATCH_COST_MAX: Final = 1_000
"""A batch is complete when its cost, in visited tasks, reaches this. Only one batch is in the log
at a time, so other writes wait for one batch at most."""
_DELETION_COST: Final = 20


class UnusedQueues:
    """The idle timers of expiring queues.

    A queue is active, idle or due. Only active queues are checked on each tick.
    """

    def __init__(self) -> None:
        self._now_ms = 0
        self._active: dict[str, None] = {}
        self._idle = KeyedTimers[str]()
        self.due: dict[str, int] = {}
        """The queues to expire, in order, each with the sequence after which cancelling resumes."""

    def use(self, queues: Iterable[str | None]) -> None:
        """Restart the idle time of queues. A queue that starts to expire must be passed here."""
        for name in queues:
            if name is not None and name not in self._active:
                self._active[name] = None
                self._idle.disarm(name)
                self.due.pop(name, None)

    def pass_time(self, machine: Machine, by_ms: int, has_worker: Callable[[str], bool]) -> None:
        """Advance the clock, start the timers of queues that became idle, and update `due`."""
        self._now_ms += by_ms

        def is_busy(name: str) -> bool:
            return has_worker(name) or machine.queue(name).counts[TaskState.LEASED] > 0

        active, self._active = self._active, {}
        for name in active:
            if name not in machine.expiring_queues:
                continue
            if is_busy(name):
                self._active[name] = None
            else:
                self._idle.arm(name, self._now_ms + machine.expiring_queues[name])
        for name in iter(partial(self._idle.pop_due, self._now_ms), None):
            if is_busy(name) or machine.schedules.of_queue(name):
                self._active[name] = None
            elif name in machine.expiring_queues:
                self.due[name] = 0


class _LastGrant(msgspec.Struct, frozen=True):
    token: int
    requested_queues: Sequence[str]


class QueueUsers:
    """The queues that live workers serve.

    There are two sources. Current workers announce their queues to the leader. Workers and
    consumers of earlier releases may not, but every lease request in the log lists the queues that
    its worker serves. Such a worker counts as live while it holds the last lease that it was
    granted, because it polls again as soon as that task has finished. Every node applies the log,
    so a new leader already knows the busy workers.

    None of this is replicated state, and a node that starts from a snapshot knows less.

    Args:
        workers: The workers that announced themselves to this node.
    """

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._last_grants: OrderedDict[str, _LastGrant] = OrderedDict()
        """By worker name, with the oldest grant first."""

    def on_applied(self, applied: Applied) -> None:
        grants = self._last_grants
        for command, reply in zip(applied.commands, applied.replies, strict=True):
            if (
                type(reply) is Granted
                and reply.leases
                and isinstance(command, (Lease, ChosenLease))
            ):
                lease = command.lease if isinstance(command, ChosenLease) else command
                grants[lease.worker] = _LastGrant(reply.leases[-1].token, lease.queues)
                grants.move_to_end(lease.worker)
                if len(grants) > limits.WORKERS_LISTED_MAX:
                    grants.popitem(last=False)

    def served_queues(self, machine: Machine) -> set[str]:
        """Return the queues of all workers that are listed or still hold their last lease."""
        served = {queue for about in self._workers.descriptions() for queue in about.queues}
        for worker, grant in list(self._last_grants.items()):
            if machine.is_lease_held(grant.token):
                served.update(grant.requested_queues)
            else:
                del self._last_grants[worker]
        return served


def cancel_command(queue: str, after: int) -> Sweep:
    return Sweep(SweepAction.CANCEL, TaskFilter(queue=queue), after)


@dataclass(slots=True)
class _PendingDeletion:
    queue: str
    cancelled: asyncio.Future[Reply] | None
    deleted: asyncio.Future[Reply]


class QueueExpiry:
    """Expires queues and checks deletions while this node is the leader.

    Args:
        replica: This node's replica.
        is_polled: Returns whether a lease call is waiting on a queue.
        workers: The workers that announced themselves to this node.
    """

    def __init__(
        self, replica: Replica, is_polled: Callable[[str], bool], workers: Workers
    ) -> None:
        self._replica = replica
        self._is_polled = is_polled
        self._users = QueueUsers(workers)
        self._loop = asyncio.get_running_loop()
        self._unused = UnusedQueues()
        self._timer: asyncio.TimerHandle | None = None
        self._batch: list[_PendingDeletion] = []
        self._workers_known_at = 0.0
        """When every live worker has had time to announce itself to this leader."""
        self._created: set[str] = set()
        """The queues created before that time. They had no workers under an earlier leader."""

    def use(self, queues: Iterable[str | None]) -> None:
        if self._timer is not None:
            self._unused.use(queues)

    def served(self) -> Callable[[str], bool]:
        """Return a test of whether a queue may have a worker. A new leader cannot know yet."""
        if self._loop.time() < self._workers_known_at:
            return lambda _: True
        served = self._users.served_queues(self._replica.machine)
        return lambda queue: queue in served or self._is_polled(queue)

    def on_proposed(self, command: ClientCommand) -> None:
        """Count a client's command as a use of the queues that it writes to."""
        if self._loop.time() < self._workers_known_at:
            has_queue = self._replica.machine.has_queue
            self._created.update(x for x in target_queues(command) if x and not has_queue(x))
        elif self._created:
            self._created.clear()
        if self._timer is not None:
            self._unused.use(target_queues(command))

    def on_applied(self, applied: Applied) -> None:
        """Record granted leases, and queues whose expiry may have changed."""
        self._users.on_applied(applied)
        if self._timer is None:
            self._start()
            return
        expiring = self._replica.machine.expiring_queues
        for command in applied.commands:
            # The next tick drops a deleted queue, whose timer might otherwise stay for a long time.
            if type(command) is SetQueue or (
                type(command) is DeleteQueue and command.queue not in expiring
            ):
                self._unused.use([command.queue])

    def on_leader_changed(self) -> None:
        """Discard all idle times, and start again if this node is the new leader."""
        self.stop()
        self._workers_known_at = self._loop.time() + limits.WORKER_LISTED_MS / 1_000
        self._created.clear()
        self._start()

    def stop(self) -> None:
        self._unused = UnusedQueues()
        self._batch = []
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def check_deletion(self, queue: str) -> None:
        """Reject a deletion that would unbind a live subscriber.

        Raises:
            Conflict: The queue has bindings and a live worker.
            NotReady: The queue has bindings, and this new leader may not know its workers yet.
        """
        machine = self._replica.machine
        if not machine.bindings.of_queue(queue):
            return
        if self._is_polled(queue) or queue in self._users.served_queues(machine):
            raise Conflict(
                f"queue {queue} is bound to topics and a running worker serves it; stop the "
                "worker first, or remove the bindings with `raftq topic unbind`"
            )
        if self._may_have_unknown_worker(queue):
            raise NotReady(f"the new leader does not know yet whether a worker serves {queue}")

    def _may_have_unknown_worker(self, queue: str) -> bool:
        return self._loop.time() < self._workers_known_at and queue not in self._created

    def _start(self) -> None:
        if self._replica.machine.expiring_queues and self._replica.is_leader:
            self._unused.use(self._replica.machine.expiring_queues)
            self._timer = self._loop.call_later(_TICK_MS / 1_000, self._tick)

    def _tick(self) -> None:
        machine = self._replica.machine
        if not (machine.expiring_queues and self._replica.is_leader):
            self.stop()
            return
        self._timer = self._loop.call_later(_TICK_MS / 1_000, self._tick)
        served = cache(partial(self._users.served_queues, machine))

        def has_worker(queue: str) -> bool:
            is_known = self._is_polled(queue) or queue in served()
            return is_known or self._may_have_unknown_worker(queue)

        self._unused.pass_time(machine, _TICK_MS, has_worker)
        if not self._batch:
            self._propose_batch()

    def _propose_batch(self) -> None:
        machine, cost = self._replica.machine, 0
        batch = self._batch = []
        deadline = self._loop.time() + limits.TIMEOUT_MS_DEFAULT / 1_000
        proposed: list[asyncio.Future[Reply]] = []
        for queue, after in self._unused.due.items():
            cancelled = None
            try:
                if unfinished_tasks(machine, queue):
                    cancelled = self._replica.propose(cancel_command(queue, after), deadline)
                    proposed.append(cancelled)
                    # Before version 6, a bulk action visits the tasks of all queues.
                    is_indexed = machine.entry_version >= Since.QUEUE_INDEX
                    cost += machine.stored_tasks(queue) if is_indexed else _BATCH_COST_MAX
                # The deletion succeeds only after the last page. It follows the page directly, so
                # no publish comes in between and the bindings can stay until the queue is gone.
                deleted = self._replica.propose(DeleteQueue(queue), deadline)
            except RaftqError:
                break  # The next batch or tick tries again.
            proposed.append(deleted)
            batch.append(_PendingDeletion(queue, cancelled, deleted))
            cost += _DELETION_COST
            if cost >= _BATCH_COST_MAX:
                break
        if proposed:
            answered = asyncio.gather(*proposed, return_exceptions=True)
            answered.add_done_callback(lambda _: self._finish_batch(batch))

    def _finish_batch(self, batch: list[_PendingDeletion]) -> None:
        if batch is not self._batch:
            return  # The leader changed.
        self._batch = []
        due, has_progressed = self._unused.due, False
        for step in batch:
            if due.pop(step.queue, None) is None or _reply(step.deleted) is not None:
                has_progressed = True  # The queue is in use again, or it is gone.
            elif isinstance(page := _reply(step.cancelled), Swept) and page.next_after is not None:
                due[step.queue] = page.next_after  # Other queues go first.
                has_progressed = True
            elif self._replica.machine.schedules.of_queue(step.queue):
                self._unused.use([step.queue])
            else:
                due[step.queue] = 0
        if has_progressed:  # Otherwise the next tick tries again.
            self._propose_batch()


def _reply(proposed: asyncio.Future[Reply] | None) -> Reply | None:
    if proposed is None or proposed.cancelled() or proposed.exception() is not None:
        return None
    return proposed.result()
