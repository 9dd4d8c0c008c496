"""The parameters and results of the checks."""

from dataclasses import dataclass, field
from math import inf

from raftq.selftest.history import RecordedCall


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated guarantee, with the calls that show it."""

    rule: str
    message: str
    operations: list[RecordedCall] = field(default_factory=list[RecordedCall])

    def __str__(self) -> str:
        return "\n    ".join([f"{self.rule}: {self.message}", *map(str, self.operations)])


@dataclass(frozen=True, slots=True)
class Bounds:
    """The injected clock errors and the recovery deadline.

    A clock error that is not declared here causes false alarms.
    """

    wall_error_ms: float = 0.0
    """The greatest difference between two wall clocks, or between two readings of one clock minus
    the elapsed time. It includes skew, drift and steps. From one hour (the retention of outcomes)
    upwards, any finished task may be reported as evicted."""
    lease_drift: float = 0.0
    """The fraction by which a node's monotonic clock may run faster than the harness's."""
    healed_at_ms: float | None = None
    """When the last fault ended; None if the run was never healed."""
    recovery_ms: float = inf
    """How soon after that a command must succeed."""
    quick_ms: float = 5.0
    """A faster call was not retried, because the backoff before a retry is longer than this."""
    other_queues: frozenset[str] = frozenset()
    """Queues that are used by clients whose calls are not in the history."""
    call_life_ms: float = inf
    """No copy of a call stays in the cluster or the network for longer than this."""
