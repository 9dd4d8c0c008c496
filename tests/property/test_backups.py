"""Any state survives a backup unchanged, and starts a new cluster without losing a task."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.play import Play

from raftq.consensus.state_machine.payload_store import PayloadStore, dump_chunks
from raftq.core.machine import Machine
from raftq.node.restore import restore
from raftq.node.verify import load_backup
from raftq.protocol.commands import FoundCluster
from raftq.protocol.fields import FINISHED_STATES, TaskState
from raftq.protocol.options import TaskFilter
from raftq.storage.backups import BackupMeta, write_backup
from raftq.storage.data_dir import DataDir
from raftq.storage.files import RealFiles
from raftq.storage.snapshots import SnapshotStore
from raftq.storage.vote import VoteFile

FILES = RealFiles()
CLUSTER = {"n1": ("127.0.0.1", 1), "n2": ("127.0.0.1", 2)}


@st.composite
def machines(draw: st.DrawFn) -> Machine:
    """Generate state machines that have applied some entries."""
    play = Play()
    play.apply(FoundCluster("old"))
    steps = st.tuples(st.integers(0, 1_500), draw(some.mixes))
    for passed_ms, command in draw(st.lists(steps, max_size=40)):
        play.apply_drawn([command], lease_ms=passed_ms, wall_ms=passed_ms)
    return play.machine


def _totals(machine: Machine) -> Iterator[tuple[str, int, int, int]]:
    """Yield each queue's counts of enqueued, finished and unfinished tasks."""
    for name in machine.queues():
        queue = machine.queue(name)
        over = sum(queue.counts[state] for state in FINISHED_STATES)
        yield name, queue.enqueued, over, sum(queue.counts.values()) - over


@settings(deadline=None, max_examples=examples(50))  # Each one syncs real files.
@given(machines())
def test_any_state_survives_backup_and_restore(machine: Machine) -> None:
    with TemporaryDirectory() as directory:
        check(machine, Path(directory))


def check(machine: Machine, directory: Path) -> None:
    meta = BackupMeta(99, 4, machine.state_hash, "old", "n3", 0, "0.1.0")
    write_backup(FILES, directory / "a.backup", meta, dump_chunks(machine))
    found, loaded = load_backup(FILES, directory / "a.backup")
    assert found == meta
    assert loaded.content_hash() == machine.content_hash()

    directories = {node: directory / node for node in CLUSTER}
    restore(FILES, meta, loaded, directories, CLUSTER, f"{1:032x}")
    restored = [_start(node, directories[node]) for node in CLUSTER]
    assert len({each.content_hash() for each in restored}) == 1
    for each in restored:
        each.check_invariants()
        assert each.state_hash == machine.state_hash
        for task in machine.search(TaskFilter()):
            assert each.steps(task.id) == machine.steps(task.id)
        assert list(_totals(each)) == list(_totals(machine))
        assert all(each.queue(name).counts[TaskState.LEASED] == 0 for name in each.queues())


def _start(node: str, directory: Path) -> Machine:
    """Load and verify the state machine as a starting node would."""
    data_dir = DataDir.open(directory, node_id=node, members=list(CLUSTER))
    try:
        assert data_dir.cluster_id == f"{1:032x}" and not data_dir.is_on_probation
        data_dir.check_members(CLUSTER)
        vote = VoteFile.open(FILES, data_dir.vote_path)
        loaded = SnapshotStore(FILES, data_dir.snapshot_directory).load()
        assert loaded is not None
        meta = loaded.meta
        assert (meta.last_index, meta.last_term) == (99 + 2**32, vote.term)
        assert (meta.previous_index, meta.previous_term) == (98 + 2**32, vote.term)
        assert vote.voted_for is None
        payloads = PayloadStore(lambda index: pytest.fail(f"there is no entry {index}"))
        machine = Machine.load(loaded.chunks, payloads)
        payloads.begin_with(loaded.keyed, machine.last_sequence)
        return machine
    finally:
        data_dir.close()
