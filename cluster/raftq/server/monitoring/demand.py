"""The numbers for autoscalers, which HTTP and Prometheus report alike."""

from raftq.consensus.contract import Replica
from raftq.protocol.replies import QueueStatus


def demand(status: QueueStatus) -> int:
    """Return the number of tasks that need a worker now: the ready and the leased ones.

    The ready tasks of a paused queue do not count, because no worker could lease them.
    """
    ready = 0 if status.settings.paused else status.counts["ready"]
    return ready + status.counts["leased"]


def oldest_ready_age_ms(replica: Replica, queue: str) -> int:
    """Return how long the oldest ready task of any priority has been due, or 0 without one."""
    due_at_ms = replica.machine.oldest_due_at_ms(queue)
    return 0 if due_at_ms is None else max(replica.wall_ms - due_at_ms, 0)
