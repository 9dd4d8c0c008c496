"""The disk follows live tasks: bytes after many cycles, never times."""

from pathlib import Path

import pytest
from tests.support.real_nodes.replicas import Group, run_group, until
from tests.support.state_machine.machines import LEASE_MS, task_id

from raftq.protocol.commands import Ack, AckItem, Enqueue, Lease
from raftq.protocol.limits import MIB
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Leased

CYCLES = 40
TASKS_PER_CYCLE = 8
PAYLOAD = bytes(MIB // 4)
KEPT_MAX_BYTES = 40 * MIB
"""The entries since the last snapshot, and what of them shares a segment with newer ones."""


def _disk_bytes(directory: Path) -> int:
    return sum(each.stat().st_blocks * 512 for each in directory.rglob("*") if each.is_file())


@pytest.mark.slow
def test_the_disk_does_not_grow_with_tasks_that_are_done(tmp_path: Path) -> None:
    async def body(group: Group) -> None:
        await group.leader()
        for cycle in range(CYCLES):
            first = cycle * TASKS_PER_CYCLE + 1
            new = [NewTask(task_id(first + each), PAYLOAD) for each in range(TASKS_PER_CYCLE)]
            await group.propose(Enqueue("q", new))
            leased = await group.propose(Lease(["q"], TASKS_PER_CYCLE, LEASE_MS, "w", f"r{cycle}"))
            assert isinstance(leased, Leased) and len(leased.leases) == TASKS_PER_CYCLE
            await group.propose(Ack([AckItem(each.token) for each in leased.leases]))
        passed_bytes = CYCLES * TASKS_PER_CYCLE * len(PAYLOAD)
        assert passed_bytes >= 2 * KEPT_MAX_BYTES
        directories = [member.directory for member in group.members.values()]
        await until(
            lambda: all(_disk_bytes(directory) <= KEPT_MAX_BYTES for directory in directories),
            "the disks to be freed",
        )

    run_group(tmp_path, body, size=2, snapshot_bytes=4 * MIB)
