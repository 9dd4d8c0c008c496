"""A backup of a node whose files are damaged."""

import asyncio
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous
from tests.support.fork_server import Program
from tests.support.state_machine.machines import entry, task_id

from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.core.tasks.payloads import PayloadsInMemory
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.options import NewTask
from raftq.server.backups import Backup, BackupChild, BackupFailed
from raftq.storage.backups import BackupMeta, encode_backup

META = BackupMeta(9, 1, "", "", "n1", 0, "1.0")


def test_wrong_counts_are_found_even_without_the_asserts_of_python(tmp_path: Path) -> None:
    machine = Machine(PayloadsInMemory())
    machine.apply(entry(Enqueue("q", [NewTask(task_id(1), b"payload")])), 1)
    machine._table.queues["q"].enqueued += 1
    meta = BackupMeta(1, 1, machine.state_hash, machine.cluster_id or "", "n1", 0, "1.0")
    backup = tmp_path / "wrong.backup"
    backup.write_bytes(b"".join(encode_backup(meta, dump_chunks(machine), machine.format_version)))
    for optimize in ("", "1"):
        ended = Program.run(
            [sys.executable, "-m", "raftq.node.verify", str(backup)],
            env={**os.environ, "PYTHONOPTIMIZE": optimize}, capture_output=True, text=True,
        )  # fmt: skip
        assert (ended.returncode, ended.stdout) == (1, "") and "lost a task" in ended.stderr


class Damaged(PayloadsInMemory):
    """Payloads of which none can be read."""

    def payload(self, sequence: int, task_id: bytes, payload_crc: int) -> bytes:
        raise CorruptRecord("a byte is wrong")


async def read_all(backup: Backup) -> Sequence[bytes]:
    pieces: list[bytes] = []
    while piece := await backup.read():
        pieces.append(piece)
    return pieces


@asynchronous
async def test_a_failed_backup_does_not_block_the_next_one() -> None:
    machine = Machine(Damaged())
    machine.apply(entry(Enqueue("q", [NewTask(task_id(1), b"payload")])), 1)
    ended: list[bool] = []
    ends_at = asyncio.get_running_loop().time() + 20
    backup = Backup(META, BackupChild(machine, META), ends_at, lambda: ended.append(True))
    with pytest.raises(BackupFailed):
        await read_all(backup)
    await backup.end()
    assert ended == [True]
