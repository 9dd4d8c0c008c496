"""Delayed children, backup children and long reads, and what they leave behind."""

import asyncio
import os
import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.integration.consensus.test_forked_child import until_ended
from tests.support.asyncs import in_virtual_time, turns
from tests.support.state_machine.machines import task_id
from tests.unit.core.test_dump import varied

from raftq.consensus.background.forked_child import DelayedChild, ForkedChild
from raftq.consensus.background.long_reads import LongReads
from raftq.consensus.background.pausable import pause
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Enqueue
from raftq.protocol.errors import DiskFull
from raftq.protocol.options import NewTask
from raftq.server import backups
from raftq.server.backups import BackupChild
from raftq.storage.backups import BackupMeta, encode_backup

META = BackupMeta(9, 2, "0" * 16, "c1", "n1", 0, "1.0")


@pytest.fixture
def pipe_ends(monkeypatch):
    """The open ends of the pipes that the test has created, all of which it must close."""
    ends, pipe, close = [], os.pipe, os.close

    def recording_pipe():
        ends.extend(pair := pipe())
        return pair

    def recording_close(descriptor):
        close(descriptor)
        if descriptor in ends:
            ends.remove(descriptor)

    monkeypatch.setattr(os, "pipe", recording_pipe)
    monkeypatch.setattr(os, "close", recording_close)
    yield ends
    assert not ends


def test_child_has_a_low_priority_and_does_not_run_the_signal_handlers_of_its_parent():
    niceness, child = os.nice(0), ForkedChild()

    def job():
        assert os.nice(0) >= min(niceness + 10, 19)
        assert signal.getsignal(signal.SIGINT) == signal.SIG_IGN
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL

    handler = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        child.start(job)
    finally:
        signal.signal(signal.SIGTERM, handler)
    assert until_ended(child)


@pytest.mark.parametrize("event", ["release", "parent dies", "stop"])
def test_delayed_child_runs_its_job_only_if_it_is_released(event, tmp_path, pipe_ends):
    releases = []
    child = DelayedChild(releases.append)
    child.start((tmp_path / "done").touch)
    assert child.poll() is None
    if event == "stop":
        child.stop()
    if event == "parent dies":
        os.close(*pipe_ends)
    else:
        releases.pop()()
    assert until_ended(child) == (tmp_path / "done").exists() == (event == "release")


@pytest.mark.usefixtures("pipe_ends")
def test_failed_fork_leaks_no_pipe(monkeypatch):
    monkeypatch.setattr(os, "fork", Mock(side_effect=BlockingIOError))
    with pytest.raises(BlockingIOError):
        DelayedChild(Mock()).start(Mock())
    with pytest.raises(BlockingIOError):
        BackupChild(Machine(), META)


def test_backup_holds_the_state_as_of_its_start(pipe_ends):
    driver = varied()
    expected = b"".join(
        encode_backup(META, dump_chunks(driver.machine), driver.machine.format_version)
    )
    child = BackupChild(driver.machine, META)
    driver.enqueue(999)
    assert pipe_ends == [child.output]
    with open(pipe_ends.pop(), "rb") as output:
        assert output.read() == expected
    assert until_ended(child)


@pytest.mark.parametrize("is_read", [True, False])
def test_a_spooled_backup_equals_a_forked_one_and_ends_with_its_reader(tmp_path, is_read):
    driver = varied()
    driver.one(Enqueue("q", [NewTask(task_id(998), bytes(200_000))]))  # It exceeds a pipe's buffer.
    expected = b"".join(
        encode_backup(META, dump_chunks(driver.machine), driver.machine.format_version)
    )
    spooled = backups.SpooledBackup(driver.machine, META, tmp_path)
    driver.enqueue(999)
    with open(spooled.output, "rb") as output:
        assert not is_read or output.read() == expected
    assert until_ended(spooled) is is_read
    assert not list(tmp_path.iterdir())


def test_a_spooled_backup_leaves_the_reserve_of_the_journal(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "JOURNAL_RESERVE_BYTES", 2**62)
    with pytest.raises(DiskFull, match="free some space, or add memory"):
        backups.SpooledBackup(Machine(), META, tmp_path)


def test_killed_backup_has_failed(monkeypatch):
    monkeypatch.setattr(backups, "dump_chunks", lambda _: signal.pause())
    child = BackupChild(Machine(), META)
    child.kill()
    assert not until_ended(child)
    os.close(child.output)


@in_virtual_time
async def test_long_read_runs_only_between_entries_and_a_cancelled_one_is_not_resumed():
    between_entries, steps = asyncio.Event(), []
    reads = LongReads(SimpleNamespace(machine="state", between_entries=between_entries.wait))

    def read(_machine):
        for step in range(2):
            steps.append(step)
            asyncio.get_running_loop().call_soon(between_entries.clear)
            pause()

    reading = asyncio.create_task(reads.run(read))
    for expected in ([], [0]):
        await turns()
        assert steps == expected
        between_entries.set()
    reading.cancel()
    assert await reads.run(str.upper) == "STATE" and steps == [0]
