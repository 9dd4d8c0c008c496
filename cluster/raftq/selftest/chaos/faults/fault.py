"""The definition of a chaos fault, and whether this host supports it."""

from collections.abc import Callable, Set
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeAlias

from raftq.selftest.chaos.harness.arena import Arena, RoundPlan
from raftq.selftest.chaos.harness.shim import compiler
from raftq.selftest.history import History

Act: TypeAlias = Callable[[Arena, int], None]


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
    act: Act
    """Called with the arena and the round number, which selects a variant."""
    needs: frozenset[Need] = frozenset()
    plan: RoundPlan = field(default_factory=RoundPlan)
    recovery_ms: float = 10_000.0
    """After healing, a command must be committed within this time."""
    wall_error_ms: float = 50.0
    """The tolerated error of wall time. Nodes report their clocks with each heartbeat."""
    rules: Set[str] = frozenset()
    """For a planted violation, at least one of these must be reported."""
    tamper: Callable[[History], None] = lambda _history: None
    """Edits the history before it is checked, to plant a violation."""


class FaultList(list[Fault]):
    """The faults of one module, in the order in which they run."""

    def add(self, name: str, summary: str, *needs: Need, **options: Any) -> Callable[[Act], Act]:
        """Decorate the function that injects a fault. `options` are the other fields of `Fault`."""

        def register(act: Act) -> Act:
            self.append(Fault(name, summary, act, frozenset(needs), **options))
            return act

        return register


def missing_equipment(why_not_isolated: str | None) -> dict[Need, str]:
    missing: dict[Need, str] = {}
    if why_not_isolated is not None:
        missing[Need.NETWORK] = missing[Need.DISKS] = why_not_isolated
    if compiler() is None:
        missing[Need.SHIM] = "there is no C compiler (cc, gcc or clang)"
    return missing


def why_left_out(fault: Fault, missing: dict[Need, str]) -> str | None:
    reasons = [
        f"needs {need}: {missing[need]}" for need in Need if need in fault.needs & missing.keys()
    ]
    return "; ".join(reasons) or None
