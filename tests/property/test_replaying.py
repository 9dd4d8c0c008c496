"""Replaying a stopped node's files gives the state that the node had, for any log."""

from pathlib import Path
from typing import Final, get_args

from hypothesis import strategies as st
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import given_sample

from raftq.consensus.raft.entry_versions import ENTRY_COMMAND
from raftq.consensus.state_machine.offline import replay_directory
from raftq.consensus.state_machine.payload_store import dump_chunks
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.node.recover import recover
from raftq.node.verify import load_backup
from raftq.protocol.commands import Command, FoundCluster
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.data_dir import JOURNAL_NAME, SNAPSHOTS_NAME, new_identity
from raftq.storage.journal import Journal
from raftq.storage.snapshots import SnapshotMeta, SnapshotStore

DATA: Final = Path("/data")
BACKUP: Final = Path("/saved/a.backup")
TERM: Final = 3
NO_OP: Final = bytes([1])
KINDS: Final[tuple[type[Command], ...]] = get_args(Command)
steps_ms = st.sampled_from([0, 0, 1, 400, 1_000, 5_000])


class Node(Machine):
    """A state machine that logs its entries before applying them, as a running node does."""

    def __init__(self) -> None:
        super().__init__()
        self.files = MemoryFiles()
        self._journal = Journal.open(self.files, DATA / JOURNAL_NAME, segment_bytes=2_000)
        self._snapshots = SnapshotStore(self.files, DATA / SNAPSHOTS_NAME)

    def apply(self, raw: bytes, index: int) -> Applied:
        self.append(index, bytes([ENTRY_COMMAND]) + raw)
        return super().apply(raw, index)

    def append(self, index: int, command: bytes) -> None:
        """Put an entry of any kind into the log."""
        self._journal.append(index, TERM, command)
        while (job := self._journal.begin_sync()) is not None:
            job.run()
            self._journal.finish_sync(job)

    def write_snapshot(self, index: int) -> None:
        """Write a snapshot of the state as it is now."""
        meta = SnapshotMeta(
            index, TERM, index - 1, TERM, NO_OP, NO_OP, self.state_hash, ["n1"], self.cluster_id
        )
        self._snapshots.write(meta, dump_chunks(self))


def test_every_command_can_be_drawn() -> None:
    assert set(some.KINDS) == set(KINDS)


@given_sample(st.data(), sample=24, total=80)
def test_replaying_the_log_reproduces_the_state(data: st.DataObject) -> None:
    node = Node()
    play = Play(node)
    play.apply(FoundCluster("old"))
    begin_with = data.draw(st.integers(0, len(KINDS)), label="entries before the snapshot")
    for number, kind in enumerate(data.draw(st.permutations(KINDS), label="order")):
        if number == begin_with:
            node.write_snapshot(play.index)
        if data.draw(st.booleans(), label="new leader"):
            play.index += 1
            node.append(play.index, NO_OP)
        drawn = [data.draw(some.KINDS[kind])]
        play.apply_drawn(drawn, lease_ms=data.draw(steps_ms), wall_ms=data.draw(steps_ms))

    state = replay_directory(node.files, DATA)
    assert (state.index, state.term) == (play.index, TERM)
    check(state.machine, node)
    recover(node.files, new_identity("n1", {"n1": "n1:7621"}), state, BACKUP)
    check(load_backup(node.files, BACKUP)[1], node)


def check(found: Machine, node: Machine) -> None:
    """Fail unless two machines are in the same state."""
    assert found.state_hash == node.state_hash
    assert list(found.dump()) == list(node.dump())
    found.check_invariants()
