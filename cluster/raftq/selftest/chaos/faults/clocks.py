"""Wall clocks that are wrong by a day.

One wrong clock in three must have no effect, because wall time is the median of the voters' clocks.
The checks therefore make no allowance for it: a scheduled task that starts early, or never, is a
violation.
"""

from typing import Final

from raftq.selftest.chaos.faults.fault import FaultList, Need
from raftq.selftest.chaos.faults.processes import kill_for
from raftq.selftest.chaos.harness.arena import Arena

_DAY_SECONDS: Final = 86_400.0
FAULTS: Final = FaultList()


def _step(seconds: float, arena: Arena, round_number: int) -> None:
    """Step the leader's clock, or step a follower's clock and then kill the leader."""
    leader = arena.leader()
    node = leader if round_number % 2 == 0 else arena.followers()[0]
    for offset in (seconds, 0.0, seconds):
        arena.note(f"the clock of {node.id} is off by {offset:g} s")
        node.required_shim.step_clock(offset)
        arena.hold(2.0)
    if leader is not node:
        kill_for(arena, [leader], seconds=2.5)
        arena.hold(1.0)


@FAULTS.add("clock-ahead", "the wall clock of one node steps a day ahead", Need.SHIM)
def clock_ahead(arena: Arena, round_number: int) -> None:
    _step(_DAY_SECONDS, arena, round_number)


# After a failover, time continues from what the new leader had applied.
@FAULTS.add(
    "clock-behind", "the wall clock of one node steps a day back", Need.SHIM, wall_error_ms=400.0
)
def clock_behind(arena: Arena, round_number: int) -> None:
    _step(-_DAY_SECONDS, arena, round_number)
