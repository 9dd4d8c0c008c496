"""Disks that lose power, are slow, fail and fill up."""

from typing import Final

from raftq.protocol import limits
from raftq.selftest.chaos.faults.fault import FaultList, Need
from raftq.selftest.chaos.faults.processes import empty_disk
from raftq.selftest.chaos.harness.arena import Arena, RoundPlan
from raftq.selftest.chaos.harness.node_history import is_history_complete
from raftq.selftest.chaos.harness.nodes import ChaosNode
from raftq.selftest.chaos.harness.shim import Sync

_WAIT_SECONDS: Final = 30.0
FAULTS: Final = FaultList()


@FAULTS.add("power-cut", "one node loses power, and all unsynced writes", Need.DISKS)
def power_cut(arena: Arena, round_number: int) -> None:
    node = arena.target(round_number)
    arena.note(f"{node.id} loses power")
    node.power_off()
    arena.hold(arena.random.uniform(0.5, 2.0))
    node.power_on()


@FAULTS.add("power-cut-all", "every node loses power at once", Need.DISKS)
def power_cut_all(arena: Arena, _round: int) -> None:
    arena.note("every node loses power")
    for node in arena.nodes:
        node.pause()
    for node in arena.nodes:
        node.power_off()
    arena.hold(arena.random.uniform(0.0, 0.5))
    for node in arena.nodes:
        node.power_on()


@FAULTS.add(
    "power-cut-compacted",
    "after snapshots, every node loses power, and then one its disk",
    Need.DISKS,
    plan=RoundPlan(snapshot_entries=150),
)
def lose_compacted_logs(arena: Arena, round_number: int) -> None:
    """Cut the power and wipe a disk when the log can no longer rebuild the history."""
    snapshots = [node.directory / "snapshots" / "current.snapshot" for node in arena.nodes]
    written = arena.wait_for(lambda: all(each.exists() for each in snapshots), _WAIT_SECONDS)
    arena.expect(written, "not-hit", f"a node wrote no snapshot within {_WAIT_SECONDS:g} s")
    for fault in (power_cut_all, empty_disk):
        fault(arena, round_number)
        is_whole = arena.wait_for(
            lambda: all(map(is_history_complete, arena.nodes)), _WAIT_SECONDS, poll=0.2
        )
        arena.expect(is_whole, "history-gap", f"a history has a gap after {fault.__name__}")


@FAULTS.add("slow-fsync", "each fsync takes 500 ms more", Need.SHIM)
def slow_syncs(arena: Arena, round_number: int) -> None:
    leader, *followers = arena.leader(), *arena.followers()
    victims = ([leader], followers[:1], [leader, followers[0]])[round_number % 3]
    arena.note(f"syncs are slow on {', '.join(node.id for node in victims)}")
    for node in victims:
        node.required_shim.slow_syncs(0.5)
    arena.hold(5.0)


@FAULTS.add("hung-disk", "the syncs of one node never return", Need.SHIM)
def hung_disk(arena: Arena, round_number: int) -> None:
    """Make fsync hang on one node, which must step down if it leads, and report the problem."""
    node = arena.target(round_number)
    arena.note(f"the disk of {node.id} hangs")
    node.required_shim.set_sync(Sync.HANGS)
    stepped_down = arena.wait_for(lambda: arena.cluster.leader() not in (None, node), 5.0)
    arena.expect(stepped_down, "stubborn", f"{node.id} still leads although its disk hangs")

    def reports_disk() -> bool:
        answer = node.get("/readyz")
        return answer is not None and answer[0] == 503 and b"disk" in answer[1]

    arena.expect(arena.wait_for(reports_disk, 3.0), "unsaid", f"{node.id} does not report its disk")
    arena.hold(3.0)
    node.required_shim.set_sync(Sync.HONEST)
    arena.hold(1.0)


@FAULTS.add("failing-fsync", "fsync fails on one node, and loses the writes", Need.SHIM)
def failing_syncs(arena: Arena, round_number: int) -> None:
    """Make fsync fail on one node, which must exit. With a loop disk, unsynced data is lost."""
    node = arena.target(round_number)
    arena.note(f"syncs fail on {node.id}")
    arena.may_exit.add(node.id)
    node.required_shim.set_sync(Sync.FAILS)
    ended = arena.wait_for(lambda: not node.is_running, 5.0)
    arena.note(f"{node.id} has exited: {ended}")
    arena.expect(ended, "went-on", f"{node.id} keeps running after a failed sync")
    node.required_shim.heal()
    if node.disk is not None:
        node.power_off()
        node.power_on()
    else:
        node.start()
    arena.hold(1.0)


def _fill(arena: Arena, victims: list[ChaosNode], round_number: int) -> None:
    """Leave less than the reserve, then nothing. Every third round fills the disk at once, so that
    writes are in flight when it is full."""
    names = ", ".join(node.id for node in victims)
    if round_number % 3 != 2:
        _leave(victims, limits.DISK_RESERVE_BYTES // 2)
        arena.note(f"less than the reserve is left on {names}")
        arena.hold(3.0)
    _leave(victims, 0)
    arena.note(f"nothing is left on {names}")
    arena.hold(4.5)
    stopped = [node.id for node in victims if not node.is_running]
    arena.expect(not stopped, "starved", f"a full disk has stopped {', '.join(stopped)}")


def _leave(victims: list[ChaosNode], left_bytes: int) -> None:
    for node in victims:
        assert node.disk is not None
        node.disk.fill(left_bytes)


@FAULTS.add("disk-full", "the disk of one node fills up", Need.DISKS)
def disk_full(arena: Arena, round_number: int) -> None:
    _fill(arena, [arena.target(round_number)], round_number)


@FAULTS.add("disk-full-majority", "the disks of two of three nodes fill up", Need.DISKS)
def disk_full_majority(arena: Arena, round_number: int) -> None:
    leader, *followers = arena.leader(), *arena.followers()
    victims = followers if round_number % 2 else [leader, followers[0]]
    _fill(arena, victims, round_number)
