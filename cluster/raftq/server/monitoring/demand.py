"""The numbers that show whether a queue has enough workers."""

from collections.abc import Iterable
from itertools import chain

from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.presentation.timeline_layout import paced
from raftq.protocol.replies import QueueStatus


def demand(status: QueueStatus, admitted_parked: int) -> int:
    """Return the number of tasks that need a worker now: the ready and the leased ones.

    Parked tasks become ready one at a time, so those that their limits admit count as ready too.
    The ready tasks of a paused queue do not count, because no worker could lease them.
    """
    ready = 0 if status.settings.paused else status.counts["ready"] + admitted_parked
    return ready + status.counts["leased"]


def oldest_ready_age_ms(replica: Replica, queue: str) -> int:
    """Return how long the oldest ready task of any priority has been due, or 0 without one."""
    due_at_ms = replica.machine.oldest_due_at_ms(queue)
    return 0 if due_at_ms is None else max(replica.wall_ms - due_at_ms, 0)


def oldest_parked_age_ms(status: QueueStatus, now_ms: int) -> int:
    """Return how long the oldest task that a limit blocks has been due, or 0 without one."""
    return max(now_ms - (status.oldest_parked_at_ms or now_ms), 0)


def stalled_since_ms(machine: Machine, queues: Iterable[str]) -> dict[str, int]:
    """Return when each queue with both ready and leased tasks last made progress.

    A new lease is progress, because a worker leases whenever an attempt ends, even by a failure or
    a wait. If the newest lease began at 10:00 but no task was ready until 10:05, it returns 10:05.
    Tasks held back by a concurrency limit count as ready; rate-limited and paused ones do not.
    """
    due_since_ms = {
        queue: machine.oldest_due_at_ms(queue) or machine.wall_now_ms
        for queue in queues
        if machine.ready_count(queue) or _is_at_limit(machine.queue(queue))
    }
    stalled: dict[str, int] = {}
    leased_tasks = chain(*machine.held_tasks().values()) if due_since_ms else ()
    for task in paced(leased_tasks, pause):
        if task.queue in due_since_ms:
            latest_ms = stalled.get(task.queue, due_since_ms[task.queue])
            stalled[task.queue] = max(latest_ms, task.leased_at_ms)
    return stalled


def _is_at_limit(status: QueueStatus) -> bool:
    limit = status.settings.concurrency
    return limit is not None and limit <= status.counts["leased"] < demand(status, 0)
