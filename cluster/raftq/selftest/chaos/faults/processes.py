"""Nodes and workers that are killed, frozen and restarted."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftq.selftest.chaos.faults.fault import FaultList, Need
from raftq.selftest.chaos.harness.arena import Arena, RoundPlan
from raftq.selftest.chaos.harness.node_history import history_processes
from raftq.selftest.chaos.harness.nodes import ChaosNode

_COMPACTION_SECONDS: Final = 3.0
"""The leader compacts its log within this time after it writes a snapshot."""
_WAIT_SECONDS: Final = 20.0
_FREEZE_SECONDS: Final = (5.0, 12.0, 30.0)
_WITH_VICTIM: Final = RoundPlan(workers_apart=True)
_COMPACTING: Final = RoundPlan(snapshot_entries=150)
FAULTS: Final = FaultList()


def kill_for(arena: Arena, victims: list[ChaosNode], *, seconds: float) -> None:
    arena.note(f"killing {', '.join(node.id for node in victims)}")
    for node in victims:
        node.kill_at_once()
    arena.hold(seconds)
    for node in victims:
        node.start()


@FAULTS.add("secured", "kill-leader with TLS and API tokens", plan=RoundPlan(is_secured=True))
@FAULTS.add("kill-leader", "SIGKILL of the leader, twice")
def kill_leader(arena: Arena, _round: int) -> None:
    for _ in range(2):
        kill_for(arena, [arena.leader()], seconds=arena.random.uniform(0.3, 2.0))
        arena.hold(1.5)


@FAULTS.add("kill-follower", "SIGKILL of each follower in turn")
def kill_follower(arena: Arena, _round: int) -> None:
    for node in arena.followers():
        kill_for(arena, [node], seconds=arena.random.uniform(0.5, 1.5))
        arena.cluster.wait_ready()


@FAULTS.add("kill-majority", "SIGKILL of two of three nodes at once")
def kill_majority(arena: Arena, round_number: int) -> None:
    followers = arena.followers()
    count = len(arena.nodes) // 2 + 1
    victims = followers[:count]
    if round_number % 2 == 0:
        victims = [arena.leader(), *followers][:count]
    kill_for(arena, victims, seconds=arena.random.uniform(0.5, 2.0))


@FAULTS.add("kill-all", "SIGKILL of every node at once")
def kill_all(arena: Arena, _round: int) -> None:
    kill_for(arena, list(arena.nodes), seconds=arena.random.uniform(0.0, 1.0))


# It needs Linux, as namespaces do.
@FAULTS.add("kill-history", "SIGKILL and SIGSTOP of every history process", Need.NETWORK)
def kill_history(arena: Arena, _round: int) -> None:
    """Hit all nodes together, so that no peer can supply what the others have lost."""
    for signal_number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
        is_running = arena.wait_for(lambda: all(map(history_processes, arena.nodes)), _WAIT_SECONDS)
        arena.expect(is_running, "not-hit", "a node has no history process")
        arena.note(f"every history process gets {signal_number.name}")
        for node in arena.nodes:
            for process in history_processes(node):
                with suppress(ProcessLookupError):
                    os.kill(process, signal_number)
        arena.hold(arena.random.uniform(1.5, 3.0))


def freeze_for(arena: Arena, node: ChaosNode, seconds: float) -> None:
    arena.note(f"freezing {node.id} for {seconds:g} s")
    node.pause()
    arena.hold(seconds)
    node.resume()


@FAULTS.add("freeze-leader", "SIGSTOP of the leader for 5, 12 and 30 s")
def freeze_leader(arena: Arena, round_number: int) -> None:
    freeze_for(arena, arena.leader(), _FREEZE_SECONDS[round_number % 3])


@FAULTS.add("freeze-follower", "SIGSTOP of a follower for 5, 12 and 30 s")
def freeze_follower(arena: Arena, round_number: int) -> None:
    freeze_for(arena, arena.followers()[0], _FREEZE_SECONDS[round_number % 3])


@FAULTS.add("rolling-restart", "SIGTERM and start of each node in turn")
def rolling_restart(arena: Arena, _round: int) -> None:
    for node in arena.nodes:
        arena.note(f"restarting {node.id}")
        node.send(signal.SIGTERM)
        code = node.wait_exit()
        arena.expect(code == 0, "unclean-stop", f"{node.id} exited with {code}")
        node.start()
        arena.cluster.wait_ready()


@FAULTS.add("empty-disk", "a follower comes back with an empty disk")
def empty_disk(arena: Arena, _round: int) -> None:
    node = arena.followers()[0]
    arena.note(f"{node.id} loses its disk")
    node.kill_at_once()
    arena.hold(1.0)
    node.wipe()
    node.start()
    arena.cluster.wait_ready()


@FAULTS.add(
    "kill-in-compaction", "SIGKILL of a node that writes a snapshot", Need.SHIM, plan=_COMPACTING
)
def kill_in_compaction(arena: Arena, round_number: int) -> None:
    """Kill a node while it writes a snapshot, alone or with the process that writes."""
    _kill_when(arena, "current.snapshot.new", arena.nodes, round_number, "writes a snapshot")


@FAULTS.add(
    "kill-in-install", "SIGKILL of a node that receives a snapshot", Need.SHIM, plan=_COMPACTING
)
def kill_in_install(arena: Arena, round_number: int) -> None:
    node = arena.followers()[0]
    arena.note(f"{node.id} stays away until it needs a snapshot")
    node.kill_at_once()
    snapshot = arena.leader().directory / "snapshots" / "current.snapshot"
    before = _identity(snapshot)
    written = arena.wait_for(lambda: _identity(snapshot) != before, _WAIT_SECONDS)
    arena.expect(written, "not-hit", f"no snapshot was written within {_WAIT_SECONDS:g} s")
    arena.hold(_COMPACTION_SECONDS)
    node.start()
    _kill_when(arena, "current.snapshot.1.tmp", [node], round_number, "receives a snapshot")


def _identity(path: Path) -> int:
    """Return the file's inode, which changes when it is replaced, or 0 if it is missing."""
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return 0


def _kill_when(
    arena: Arena, name: str, nodes: list[ChaosNode], round_number: int, what: str
) -> None:
    """Kill the first node in whose snapshot directory a file called `name` appears."""
    for node in nodes:
        node.required_shim.slow_syncs(0.05)  # Keep the file around for long enough to be seen.
    found: list[ChaosNode] = []

    def shows_up() -> bool:
        found.extend(node for node in nodes if (node.directory / "snapshots" / name).exists())
        return bool(found)

    if not arena.wait_for(shows_up, _WAIT_SECONDS, poll=0.001):
        arena.expect(False, "not-hit", f"no node {what} within {_WAIT_SECONDS:g} s")
        return
    node = found[0]
    arena.hold(arena.random.uniform(0.0, 0.04))
    arena.note(f"{node.id} is killed while it {what}")
    if round_number % 2:
        node.kill_alone()
    else:
        node.kill_at_once()
    for other in nodes:
        other.required_shim.heal()
    node.start()
    arena.hold(1.0)


@FAULTS.add("kill-workers", "SIGKILL of workers in mid-task", plan=_WITH_VICTIM)
def kill_workers(arena: Arena, _round: int) -> None:
    victim = arena.client("victim")
    for life in range(2, 5):
        arena.hold(arena.random.uniform(0.5, 1.5))
        arena.note(f"{victim.name} is killed")
        victim.kill()
        victim = arena.start_client(f"victim{life}", "worker,worker,runner", arena.nodes[-1])
    arena.hold(1.0)


@FAULTS.add("freeze-workers", "SIGSTOP of workers past their leases", plan=_WITH_VICTIM)
def freeze_workers(arena: Arena, _round: int) -> None:
    """Freeze workers until their leases expire, so that they send stale acks."""
    victim = arena.client("victim")
    for _ in range(3):
        arena.note(f"{victim.name} is frozen")
        victim.pause()
        arena.hold(arena.plan.load.lease * arena.random.uniform(1.2, 2.0))
        victim.resume()
        arena.hold(0.8)
