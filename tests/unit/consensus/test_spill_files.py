"""A node that is short of memory keeps large bytes in files, and answers as before."""

import asyncio
import errno
import os
import time
from unittest.mock import Mock

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.fake_replica import FakeReplica
from tests.support.state_machine.machines import Driver, task_id

from raftq.consensus.background.forked_child import ForkedChild
from raftq.consensus.state_machine.spill_files import SpillFiles
from raftq.core.machine import Machine
from raftq.core.tasks import tombstones
from raftq.node.resource_watch import DiskWatch
from raftq.protocol import limits
from raftq.protocol.calls import ResultCall, TaskCall
from raftq.protocol.commands import Ack, AckItem, Enqueue, EnqueuePart, EnqueueParts, Lease
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.history import Erase
from raftq.protocol.limits import KIB, MIB
from raftq.protocol.options import NewTask, TaskFilter, TaskOptions
from raftq.protocol.values import DeleteValues, SetValue, ValuesCall
from raftq.protocol.versions import Since
from raftq.server.history.local import History
from raftq.server.queries import Queries

LARGE = bytes(range(256)) * 40


class Node(Driver):
    def __init__(self, directory):
        self.is_short, self.spare_bytes, self.damages = True, 100 * MIB, []
        self.spill = SpillFiles(
            directory=directory / "spill",
            memory_is_short=lambda: self.is_short,
            spare_disk_bytes=lambda: self.spare_bytes,
            on_damage=self.damages.append,
        )
        self.spill.remove_all()
        super().__init__(Machine(spill=self.spill.store))

    def finish(self, count, result):
        self.enqueue(*range(1, count + 1))
        self.one(Ack([AckItem(lease.token, result) for lease in self.lease(count)]))

    def files(self):
        asyncio.run(self.spill.remove_unused())
        return sorted(self.spill.directory.glob("*"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(tombstones, "PER_CHUNK", 25)
    return Node(tmp_path)


@pytest.mark.parametrize(
    "obstacle", ["", "ample memory", "full disk", "failed write", "failed measurement", "old node"]
)
def test_results_and_values_are_spilled_only_if_that_is_needed_and_possible(
    node, obstacle, monkeypatch
):
    node.is_short = obstacle != "ample memory"
    node.spare_bytes = KIB if obstacle == "full disk" else MIB
    if obstacle == "failed write":
        node.spill.directory.touch()
    if obstacle == "failed measurement":
        node.spill.memory_is_short = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
    if obstacle == "old node":
        monkeypatch.setattr(Since, "SPILLING", Since.SPILLING + 1)
    node.finish(1, LARGE)
    node.apply(SetValue("large", 0, LARGE), SetValue("small", 0, bytes(KIB - 1)))
    assert node.machine.task(task_id(1)).result == LARGE
    assert bytes(node.machine.values.by_key["large"].value) == LARGE
    assert len(node.files()) == (0 if obstacle else 2)
    assert node.machine.held_bytes // len(LARGE) == (2 if obstacle else 0)


@pytest.mark.parametrize(
    ("inodes", "free_inodes", "files"), [(65_536, 60_000, 1), (65_536, 500, 0), (0, 0, 1)]
)
def test_the_last_inodes_are_left_to_the_journal(node, monkeypatch, inodes, free_inodes, files):
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_files=inodes, f_favail=free_inodes))
    node.finish(1, LARGE)
    assert node.machine.task(task_id(1)).result == LARGE and len(node.files()) == files


@pytest.mark.parametrize("is_short", [False, True])
def test_a_result_that_a_child_needs_counts_where_it_is(node, is_short):
    node.is_short = is_short
    node.enqueue(1)
    node.one(Enqueue("q", [NewTask(task_id(2), b"", options=TaskOptions(depends_on=[task_id(1)]))]))
    node.finish(1, LARGE)
    assert (node.machine.held_bytes < len(LARGE)) is is_short
    assert node.machine.snapshot_bytes > len(LARGE)
    disk = DiskWatch(None, free_bytes=lambda: 200 * MIB, clock=float, state=lambda: node.machine)
    assert disk.spare_bytes() - disk.spillable_bytes() == len(LARGE)


def test_an_erasure_a_deletion_and_a_restart_remove_files(node, tmp_path):
    node.finish(2, LARGE)
    node.one(SetValue("k", 0, LARGE))
    node.apply(Erase(task_id(1)), DeleteValues(["k"]))
    assert len(node.files()) == 1
    assert not Node(tmp_path).files()


def test_spilled_ids_are_recognized_for_their_whole_time(node):
    node.finish(110, None)
    node.pass_wall_ms(limits.RESULT_RETENTION_MS)
    assert len(node.files()) == 3
    node.pass_lease_ms(limits.TOMBSTONE_MS - 1)
    assert {task.state for task in node.enqueue(*range(1, 111)).tasks} == {"done"}
    node.pass_lease_ms(1)
    assert not (node.files() or node.machine.held_bytes)


@pytest.mark.parametrize(
    "damage", [os.unlink, lambda x: os.truncate(x, 9), lambda x: x.write_bytes(LARGE)]
)
def test_a_damaged_file_stops_the_node_instead_of_rejecting_a_command(node, damage):
    node.finish(50, None)
    node.pass_wall_ms(limits.RESULT_RETENTION_MS)
    damage(*node.files())
    node.checks_invariants = False
    with pytest.raises(MemoryError):
        node.one(EnqueueParts([EnqueuePart("q", [NewTask(task_id(50), b"payload")])]))
    assert [type(error) for error in node.damages] == [CorruptRecord]


def outcome_of(child):
    deadline = time.monotonic() + 30
    while (has_succeeded := child.poll()) is None and time.monotonic() < deadline:
        time.sleep(0.01)
    return has_succeeded


def test_a_forked_child_keeps_only_the_files_of_its_copy(node):
    node.one(SetValue("k", 0, LARGE))
    child, (reader, writer) = ForkedChild(), os.pipe()
    child.start(lambda: os.read(reader, 1) and node.machine.content_hash(), [reader])
    inherited = node.files()
    node.apply(SetValue("k", 0, LARGE), DeleteValues(["k"]))
    remaining = node.files()
    os.write(writer, b"\0")
    for descriptor in (reader, writer):
        os.close(descriptor)
    assert outcome_of(child) and remaining == inherited and not node.files()


def test_a_forked_child_reports_a_lost_file(node):
    node.one(SetValue("k", 0, LARGE))
    os.unlink(*node.files())
    child = ForkedChild()
    child.start(node.machine.content_hash)
    with pytest.raises(CorruptRecord):
        outcome_of(child)


def test_a_page_of_tasks_loads_no_more_results_than_a_reply_holds(node, monkeypatch):
    monkeypatch.setattr(limits, "LEASE_REPLY_BYTES_MAX", 2 * len(LARGE))
    node.finish(5, LARGE)
    first = node.machine.tasks_page(TaskFilter(), 0, 100)
    second = node.machine.tasks_page(TaskFilter(), first.next_after, 100)
    assert (len(first.tasks), len(second.tasks)) == (3, 2)


@pytest.mark.parametrize("call", [TaskCall(task_id(1)), ValuesCall(["k"])])
@pytest.mark.parametrize("is_short", [False, True])
@in_virtual_time
async def test_a_burst_of_reads_is_paced_only_if_they_load_files(node, call, is_short):
    replica, node.is_short = FakeReplica(spill=node.spill.store), is_short
    replica.apply([Enqueue("q", [NewTask(task_id(1), b"")]), Lease(["q"], 1, 1_000, "w", "r")])
    replica.apply([Ack([AckItem(1, LARGE)]), SetValue("k", 0, LARGE)])
    queries = Queries(replica, History(replica, None))
    assert (queries.final_outcome(ResultCall(task_id(1), wait_ms=1)) is None) is is_short
    reads = [asyncio.create_task(queries.here(call)) for _ in range(100)]
    await reads[0]
    assert (sum(read.done() for read in reads) < 10) is is_short
    assert await asyncio.gather(*reads) == [reads[0].result()] * 100
