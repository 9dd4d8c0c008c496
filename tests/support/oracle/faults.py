"""The faults of testing mode, and the plans that choose where they happen.

A plan is called at each point that a healthy run reaches, and returns a fault or None.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Literal, NamedTuple

from tests.support.oracle.programs import mix


class Fault(StrEnum):
    CRASH = "crash"
    """Nothing that the run does from here on reaches the cluster or a service."""
    SHUTDOWN = "shutdown"
    """The worker marks the result as unwanted, interrupts the function and requeues the task."""
    LOST_LEASE = "lost lease"
    """The cluster ends the lease. Just before a commit, only its rejection reveals that."""
    LOST_REPLY = "lost reply"
    """A request is sent twice. Before a commit, the first copy arrives after the next commit."""


class Point(NamedTuple):
    side: Literal["before", "after"]
    kind: Literal["effect", "commit", "settlement"]
    """A settlement is the commit that ends a lease, when the function is no longer running."""
    name: str

    @property
    def faults(self):
        """The faults that can happen here."""
        impossible = {"effect": Fault.LOST_REPLY, "settlement": Fault.SHUTDOWN}.get(self.kind)
        return [fault for fault in Fault if fault is not impossible]


@dataclass
class NoFaults:
    points: list[Point] = field(default_factory=list, repr=False)

    def __call__(self, point):
        self.points.append(point)


@dataclass
class OneFault:
    """Injects a fault at the point with this index."""

    fault: Fault
    index: int
    _reached: int = field(default=0, repr=False)

    def __call__(self, point):
        self._reached += 1
        is_due = self._reached == self.index + 1 and self.fault in point.faults
        return self.fault if is_due else None


@dataclass
class ManyFaults:
    """Injects a random fault at one in `spacing` points, the first time that each is reached."""

    seed: int
    spacing: int = 1
    _reached: set[Point] = field(default_factory=set, repr=False)

    def __call__(self, point):
        if point in self._reached:
            return None
        self._reached.add(point)
        number, remainder = divmod(mix(mix(self.seed, point)), self.spacing)
        return None if remainder else point.faults[number % len(point.faults)]
