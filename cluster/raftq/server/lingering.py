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
    """Return when the oldest ready task has waited for `linger_ms`, or None if none is ready."""
    ready = [queue for queue in call.queues if machine.ready_count(queue)]
    times = [at_ms for queue in ready if (at_ms := machine.oldest_due_at_ms(queue)) is not None]
    return min(times) + linger_ms if times else None
