"""Estimates the memory of the state, and divides it by what holds it."""

from enum import Enum, auto
from typing import Final, NamedTuple

from raftq.core.limiting.limiter import Limiter
from raftq.core.state.table import Table
from raftq.core.state.values import RESULT_OVERHEAD_BYTES
from raftq.core.tasks.task import DEAD

_ROW_BYTES: Final = 80
"""A packed task, with its entry in the id table."""
_UNPACKED_BYTES: Final = 700
"""What a task takes in addition while it is an object."""
TASK_BYTES: Final = _ROW_BYTES + _UNPACKED_BYTES
_TOKEN_BYTES: Final = 100
_TOMBSTONE_BYTES: Final = 60
_TENANT_BYTES: Final = 400
"""The meter of a fair key with its timer, or a meter with the gate of a key that has no limit."""
_OVERTAKEN_BYTES: Final = 400
"""The record of an overtaken task, with its entry in a waitlist."""


class MemoryHolder(Enum):
    DEAD_TASKS = auto()
    RETRYING_TASKS = auto()
    STEPS = auto()
    """This includes the signals and feeds of unfinished tasks."""
    OUTCOMES = auto()
    VALUES = auto()
    TOMBSTONES = auto()
    BACKLOG = auto()
    """All other unfinished tasks."""


class Holding(NamedTuple):
    items: int
    size_bytes: int


def held_bytes(table: Table) -> int:
    """Return the memory that running tasks can add to or free. This takes constant time."""
    tasks = table.tasks
    return (
        _ROW_BYTES * len(tasks)
        + _UNPACKED_BYTES * len(tasks.objects)
        + _TOKEN_BYTES * (len(table.by_token) + len(table.slotless_tokens))
        + _tombstone_bytes(table)
        + table.live_attempt_bytes
        + table.secret_places.size_bytes
        + _step_bytes(table)
        + _result_bytes(table)
        + _value_bytes(table)
        + _limiter_bytes(table)
    )


def holdings(table: Table) -> dict[MemoryHolder, Holding]:
    """Divide `held_bytes` among its holders. This visits every queue."""
    dead = sum([queue.counts[DEAD] for queue in table.queues.values()])
    retrying = table.retrying.by_queue.total()
    failed_task_bytes = TASK_BYTES + table.live_attempt_bytes // max(dead + retrying, 1)
    outcomes, tombstones = len(table.tasks) - table.live_tasks, len(table.tasks.tombstones)
    unpacked_outcomes = outcomes - len(table.tasks.packed_outcomes)
    outcome_bytes = _ROW_BYTES * outcomes + _UNPACKED_BYTES * unpacked_outcomes
    by_holder = {
        MemoryHolder.DEAD_TASKS: Holding(dead, dead * failed_task_bytes),
        MemoryHolder.RETRYING_TASKS: Holding(retrying, retrying * failed_task_bytes),
        MemoryHolder.STEPS: Holding(table.waiting.by_queue.total(), _step_bytes(table)),
        MemoryHolder.OUTCOMES: Holding(outcomes, outcome_bytes + _result_bytes(table)),
        MemoryHolder.VALUES: Holding(len(table.values.by_key), _value_bytes(table)),
        MemoryHolder.TOMBSTONES: Holding(tombstones, _tombstone_bytes(table)),
    }
    other_bytes = held_bytes(table) - sum([holding.size_bytes for holding in by_holder.values()])
    by_holder[MemoryHolder.BACKLOG] = Holding(
        table.live_tasks - dead - retrying, max(other_bytes, 0)
    )
    return by_holder


def _tombstone_bytes(table: Table) -> int:
    tombstones = table.tasks.tombstones
    return _TOMBSTONE_BYTES * len(tombstones) - tombstones.spilled_bytes


def _limiter_bytes(table: Table) -> int:
    """Count what leases add. Lanes are omitted like the ready lines whose memory they take over.

    Otherwise, parking a backlog would use up a full node's room, and none of it could start.
    """
    if not isinstance(limiter := table.limiter, Limiter):
        return 0
    overtaken_count = len(limiter.reservations.overtaken)
    return _TENANT_BYTES * limiter.tenant_count + _OVERTAKEN_BYTES * overtaken_count


def _step_bytes(table: Table) -> int:
    return table.durable.size_bytes - table.durable.pinned_bytes + table.feeds.live_bytes


def _result_bytes(table: Table) -> int:
    return table.outcome_bytes - table.spilled_result_bytes + table.feeds.retained_bytes


def _value_bytes(table: Table) -> int:
    values = table.values
    overhead_bytes = RESULT_OVERHEAD_BYTES * len(values.by_key) + values.released.size_bytes
    return values.size_bytes - values.spilled_bytes + overhead_bytes
