"""Runs every check on the records of one run."""

from collections.abc import Iterable

from raftq.core.machine import Machine
from raftq.selftest.checks import (
    conservation,
    deliveries,
    durability,
    existence,
    idempotency,
    leases,
    liveness,
    node_histories,
    nodes,
    order,
    reads,
    schedules,
)
from raftq.selftest.checks.timeline import Timeline
from raftq.selftest.checks.violations import Bounds, Violation
from raftq.selftest.history import RecordedCall
from raftq.selftest.observations import ClusterObservations


def check_all(
    history: Iterable[RecordedCall],
    observations: ClusterObservations | None = None,
    bounds: Bounds | None = None,
) -> list[Violation]:
    """Return all violations in a run.

    Args:
        history: All calls of all clients, in order of invocation.
        observations: What was observed inside the nodes, if anything.
        bounds: The injected clock errors and the recovery deadline.
    """
    observations = ClusterObservations() if observations is None else observations
    bounds = Bounds() if bounds is None else bounds
    return [*check_nodes(observations), *check_clients(history, observations, bounds)]


def check_nodes(observations: ClusterObservations) -> list[Violation]:
    return [
        *nodes.check_leaders(observations),
        *nodes.check_logs(observations),
        *nodes.check_completeness(observations),
        *nodes.check_applied(observations),
        *nodes.check_progress(observations),
    ]


def check_clients(
    history: Iterable[RecordedCall], observations: ClusterObservations, bounds: Bounds
) -> list[Violation]:
    """Check the clients' history, and compare it with the final states."""
    timeline = Timeline(history, bounds)
    machines = {node: Machine.load(chunks) for node, chunks in observations.machines.items()}
    indexes = observations.machine_indexes
    newest = max(machines, key=lambda node: indexes.get(node, 0), default=None)
    final = None if newest is None else machines[newest]
    return [
        *durability.check_lost(timeline, final, newest, is_drained=observations.is_drained),
        *durability.check_done(timeline),
        *durability.check_outcomes(timeline, final),
        *durability.check_terminal(timeline),
        *leases.check_exclusion(timeline),
        *leases.check_lengths(timeline),
        *leases.check_rejections(timeline),
        *leases.check_expirations(timeline, observations),
        *leases.check_tokens(timeline),
        *leases.check_stale(timeline),
        *deliveries.check_delays(timeline),
        *idempotency.check_enqueues(timeline),
        *idempotency.check_requests(timeline),
        *idempotency.check_acks(timeline),
        *existence.check_existence(timeline),
        *existence.check_batches(timeline, final, newest),
        *deliveries.check_attempts(timeline),
        *order.check_order(timeline),
        *order.check_empty_answers(timeline),
        *reads.check_reads(timeline),
        *reads.check_queue_reads(timeline),
        *conservation.check_machines(machines),
        *conservation.check_totals(timeline, final, newest),
        *schedules.check_ticks(final),
        *node_histories.check_histories(timeline, machines, observations.histories),
        *liveness.check_recovery(timeline),
    ]
