"""Runs a scenario on a node, and saves its data directory, a backup and the expected state."""

import asyncio
import shutil
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
from tests.support.real_nodes.replicas import Group, until

from raftq.consensus.replica.raft_replica import RaftReplica
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.replies import CommandReply
from raftq.server.backups import backup_meta
from raftq.storage.backups import write_backup
from raftq.storage.files import RealFiles

Propose = Callable[..., Awaitable[CommandReply]]
Story = Callable[[Propose], Awaitable[None]]

NODE: Final = "n1"
FORGOTTEN: Final = 51
"""The scenario's task whose outcome is evicted first."""
_LEFT_OUT: Final = ("lock",)


def task_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def payload(number: int) -> bytes:
    return b"payload of task %d" % number


class Fixture(msgspec.Struct):
    """The state as the version that wrote the files saw it."""

    state_hash: str
    index: int
    snapshot_index: int
    tasks: list[dict[str, object]]
    """Their statuses, in the order of their numbers."""
    queues: dict[str, dict[str, int]]


async def write(directory: Path, before: Story, after: Story) -> None:
    """Run a scenario with a snapshot in the middle, and save the resulting files."""
    directory.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as room:
        group = Group(Path(room), 1)
        try:
            await group.start()
            replica = group.members[NODE].running
            await until(lambda: replica.machine.cluster_id is not None, "the cluster's id")
            await before(group.propose)
            snapshot_index = replica.view().applied_index
            replica.engine.request_snapshot()
            await until(lambda: replica.snapshotter.written_total == 1, "a snapshot")
            await after(group.propose)
            await until(
                lambda: replica.machine.was_forgotten(task_id(FORGOTTEN)),
                "a task is forgotten",
                2 * limits.RETRY_MEMORY_MS / 1_000,
            )
            _write_backup(directory / "state.backup", replica)
            expected = _expected(replica.machine, replica.view().applied_index, snapshot_index)
            (directory / "expected.json").write_bytes(msgspec.json.encode(expected) + b"\n")
        finally:
            await group.stop()
        kept = shutil.ignore_patterns(*_LEFT_OUT)
        shutil.copytree(group.members[NODE].directory, directory / NODE, ignore=kept)


def _write_backup(path: Path, replica: RaftReplica) -> None:
    machine, view = replica.machine, replica.view()
    meta = backup_meta(machine, view, taken_at_ms=machine.wall_now_ms, raftq_version="0")
    write_backup(RealFiles(), path, meta, dump_chunks(machine), machine.format_version)


def _expected(machine: Machine, index: int, snapshot_index: int) -> Fixture:
    tasks: list[dict[str, object]] = []
    number = 0
    while len(tasks) < machine.last_sequence and number < 10_000:
        number += 1
        status = machine.task(task_id(number))
        if status is not None:
            tasks.append(msgspec.to_builtins(msgspec.structs.asdict(status)))
    queues = {name: dict(machine.queue(name).counts) for name in machine.queues()}
    return Fixture(machine.state_hash, index, snapshot_index, tasks, queues)


def run(directory: Path, before: Story, after: Story) -> None:
    asyncio.run(write(directory, before, after))
