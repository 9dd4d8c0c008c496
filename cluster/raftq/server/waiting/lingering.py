"""Decides whether a lease call for a batch keeps waiting although some tasks are ready.

The decision depends only on the state machine and the time. It therefore survives a leader change
and the renewal of a long poll, and tasks that have already waited for a worker do not wait again.
"""

from raftq.core.machine import Machine
from raftq.protocol.calls import LeaseCall, WorkerLeaseCall


def linger_ms_of(call: LeaseCall) -> int:
    """Return how long ready tasks may wait for more. A call that does not wait never lingers."""
    return call.linger_ms if isinstance(call, WorkerLeaseCall) and call.wait_ms else 0


def linger_ends_at_ms(machine: Machine, call: LeaseCall, linger_ms: int) -> int | None:
    """Return when a ready task has waited for `linger_ms` or reaches its `debounce_max`.

    The result is None if no task is ready.
    """
    ready = [queue for queue in call.queues if machine.ready_count(queue)]
    times = [machine.batch_due_at_ms(queue, call.count, linger_ms) for queue in ready]
    return min([at_ms for at_ms in times if at_ms is not None], default=None)
