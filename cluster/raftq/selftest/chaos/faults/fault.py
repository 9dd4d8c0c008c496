"""The definition of a chaos fault."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum

from raftq.selftest.chaos.harness.arena import Arena, RoundPlan


class Need(StrEnum):
    """What a fault requires of the host."""

    NETWORK = "network namespaces"
    DISKS = "loop-mounted disks"
    SHIM = "a C compiler"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that `act` injects under load. The round heals whatever `act` leaves broken."""

    name: str
    summary: str
    act: Callable[[Arena, int], None]
    """Called with the arena and the round number, which selects a variant."""
    needs: frozenset[Need] = frozenset()
    plan: RoundPlan = field(default_factory=RoundPlan)
    recovery_ms: float = 10_000.0
    """After healing, a command must be committed within this time."""
    wall_error_ms: float = 50.0
    """The tolerated error of wall time. Nodes report their clocks with each heartbeat."""
