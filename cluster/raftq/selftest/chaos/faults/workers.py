"""Workers that die or freeze in the middle of their tasks."""

from typing import Final

from raftq.selftest.chaos.faults.fault import Fault
from raftq.selftest.chaos.harness.arena import Arena, RoundPlan

_WITH_VICTIM: Final = RoundPlan(workers_apart=True)


def kill_workers(arena: Arena, _round: int) -> None:
    victim = arena.client("victim")
    for life in range(2, 5):
        arena.hold(arena.random.uniform(0.5, 1.5))
        arena.note(f"{victim.name} is killed")
        victim.kill()
        victim = arena.start_client(f"victim{life}", "worker,worker,runner", arena.nodes[-1])
    arena.hold(1.0)


def freeze_workers(arena: Arena, _round: int) -> None:
    """Freeze workers until their leases expire, so that they send stale acks."""
    victim = arena.client("victim")
    for _ in range(3):
        arena.note(f"{victim.name} is frozen")
        victim.pause()
        arena.hold(arena.plan.load.lease * arena.random.uniform(1.2, 2.0))
        victim.resume()
        arena.hold(0.8)


FAULTS: Final = (
    Fault("kill-workers", "SIGKILL of workers in mid-task", kill_workers, plan=_WITH_VICTIM),
    Fault(
        "freeze-workers", "SIGSTOP of workers past their leases", freeze_workers, plan=_WITH_VICTIM
    ),
)
