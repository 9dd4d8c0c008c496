"""A running node and an offline replay stop at entries that they must not apply."""

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.state_machine.machines import entry
from tests.unit.consensus.log_events import log_events
from tests.unit.storage.test_disk_errors import sync

from raftq.consensus.raft.entry_versions import ENTRY_COMMAND
from raftq.consensus.state_machine.offline import replay_directory
from raftq.consensus.state_machine.replicated_state import ReplicatedState
from raftq.core.machine import Machine
from raftq.protocol.commands import FoundCluster
from raftq.protocol.errors import StorageError, UnsupportedFormat
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire.entries import encode_entry
from raftq.selftest.memory_files import MemoryFiles
from raftq.storage.journal import Journal

NEWER = encode_entry(ENTRY_VERSION + 1, 0, 0, [], [])


@pytest.fixture
def state():
    return ReplicatedState(SimpleNamespace(cluster_id="c1"), command_at=bytes, open_log=list)


def test_malformed_entry_is_logged_and_a_newer_one_is_fatal(state, caplog):
    assert state.apply(1, b"\xc1").rejected and log_events(caplog) == ["entry_refused"]
    with pytest.raises(StorageError, match="entry 2"):
        state.apply(2, NEWER)


def test_snapshot_of_another_cluster_is_fatal(state):
    machine = Machine()
    machine.apply(entry(FoundCluster("c2")), 1)
    with pytest.raises(UnsupportedFormat, match="c2"):
        state.install(machine, state.new_payloads(), 1)


def test_offline_replay_can_end_before_a_newer_entry():
    files, path = MemoryFiles(), Path("/data")
    journal = Journal.open(files, path / "journal")
    for index, body in enumerate([entry(FoundCluster("c1")), NEWER], 1):
        journal.append(index, 3, bytes([ENTRY_COMMAND]) + body)
    sync(journal)
    with closing(replay_directory(files, path, through=1)) as replayed:
        assert (replayed.index, replayed.term, replayed.snapshot_index) == (1, 3, 0)
        assert replayed.machine.cluster_id == "c1"
    with pytest.raises(StorageError, match="entry 2"):
        replay_directory(files, path)
