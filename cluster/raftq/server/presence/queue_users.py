"""Tracks which queues have a live worker, including workers that are too busy to poll.

There are two sources. Current workers announce their queues to the leader. Workers and consumers
of earlier releases may not, but every lease request in the log lists the queues that its worker
serves. Such a worker counts as live while it holds the last lease that it was granted, because it
polls again as soon as that task has finished. Every node applies the log, so a new leader already
knows the busy workers.

None of this is replicated state, and a node that starts from a snapshot knows less.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from raftq.core.machine import Machine
from raftq.core.state.effects import Applied, Granted
from raftq.protocol import limits
from raftq.protocol.commands import ChosenLease, Lease
from raftq.server.presence.workers import Workers


class _LastGrant(NamedTuple):
    token: int
    requested_queues: Sequence[str]


class QueueUsers:
    """The queues that live workers serve.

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
