"""Deliberate violations, which prove that the checks can detect them."""

from typing import Final

from raftq.protocol.commands import Ack
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Settled, SettledTask
from raftq.selftest.chaos.faults.disks import power_cut_all
from raftq.selftest.chaos.faults.fault import FaultList, Need
from raftq.selftest.chaos.faults.processes import freeze_workers
from raftq.selftest.chaos.harness.arena import Arena, RoundPlan
from raftq.selftest.chaos.harness.node_history import open_history
from raftq.selftest.chaos.harness.shim import Sync
from raftq.selftest.history import History

_PLANTED: Final = FaultList()


@_PLANTED.add(
    "fsync-lies",
    "every fsync does nothing, then all lose power",
    Need.DISKS,
    Need.SHIM,
    rules={"lost"},
)
def lie_and_cut(arena: Arena, round_number: int) -> None:
    """Turn fsync into a no-op, then cut the power of all nodes."""
    arena.note("syncs lie from now on")
    for node in arena.nodes:
        node.required_shim.set_sync(Sync.LIES)
    arena.hold(2.0)
    power_cut_all(arena, round_number)


@_PLANTED.add("history-lies", "records are deleted from one node's disk", rules={"history-missing"})
def delete_records(arena: Arena, _round: int) -> None:
    """Delete the finished tasks from the history of a stopped node, which reports no gap."""
    node = arena.followers()[0]
    arena.hold(2.0)
    arena.note(f"{node.id} silently loses its records")
    node.stop()
    with open_history(node) as db:
        db.executescript("DELETE FROM tasks; DELETE FROM blocks;")
    node.start()


def _accept_stale_ack(history: History) -> None:
    """Rewrite the latest rejected ack as accepted, as if a node had ignored its fencing token."""
    for operation in reversed(list(history)):
        if isinstance(operation.call, Ack) and isinstance(operation.reply, Settled):
            items = operation.reply.items
            if items and all(item.state is None for item in items):
                operation.reply = Settled([SettledTask(TaskState.DONE) for _ in items])
                return
    raise AssertionError("no ack was rejected in this round; run another one")


@_PLANTED.add(
    "stale-ack",
    "the history is edited to accept a stale ack",
    plan=RoundPlan(workers_apart=True),
    rules={"stale-accepted", "double-ack", "released-accepted"},
    tamper=_accept_stale_ack,
)
def provoke_stale_acks(arena: Arena, round_number: int) -> None:
    freeze_workers(arena, round_number)


PLANTED_VIOLATIONS: Final = {fault.name: fault for fault in _PLANTED}
"""`raftq chaos --fault NAME` runs one of these, and must exit with status 1."""
