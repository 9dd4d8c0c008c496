"""Our subclasses of PySyncObj's node, transport and serializer, and the module hooks.

This module contains no Raft rules. It relies on private names of PySyncObj, so it accepts exactly
one version. docs/decisions/pysyncobj.md explains why, and `test_pysyncobj_surface.py` lists them.
"""

import time
from collections.abc import Callable
from importlib.metadata import version
from typing import BinaryIO, Final, Protocol, Self
from zlib import crc32

import pysyncobj.serializer as serializer_module
import pysyncobj.syncobj as pysyncobj_module
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.node import Node
from pysyncobj.serializer import Serializer
from pysyncobj.transport import Transport

from raftq.consensus.raft.log_entries import LogEntry
from raftq.consensus.raft.raft_log import RaftLog
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.consensus.syncobj.journal import JournalAdapter
from raftq.protocol import limits
from raftq.protocol.errors import StorageError
from raftq.storage.files import read_ahead

PYSYNCOBJ_VERSION: Final = "0.3.17"
# The original is a slow wrapper of a similar clock.
pysyncobj_module.monotonicTime = time.monotonic


class Driver(Protocol):
    """The callbacks through which PySyncObj applies entries and sends messages."""

    def apply_committed(self) -> None: ...
    def send(self, peer: str, message: dict[str, object]) -> None: ...
    def snapshot_loaded(self) -> None: ...


def check_pysyncobj() -> None:
    """Raise `StorageError` unless the pinned version of PySyncObj is installed."""
    found = version("pysyncobj")
    if found != PYSYNCOBJ_VERSION:
        raise StorageError(
            f"PySyncObj {found} is installed; raftq requires exactly {PYSYNCOBJ_VERSION}: "
            f"pip install pysyncobj=={PYSYNCOBJ_VERSION}"
        )


def install_hooks(log: RaftLog, snapshots: Snapshotter) -> None:
    """Replace the module globals that the next `SyncObj` uses for its log and its snapshots."""

    def new_serializer(*settings: object) -> ResumableSerializer:
        serializer = ResumableSerializer(*settings)
        serializer.snapshots = snapshots
        return serializer

    pysyncobj_module.createJournal = lambda _file: JournalAdapter(log)
    pysyncobj_module.createPoller = lambda _kind: _NoPoller()
    pysyncobj_module.PIPE_NOTIFIER_ENABLED = False
    pysyncobj_module.Serializer = new_serializer
    serializer_module.atomicReplace = _skip_rename


def _skip_rename(written: str, _current: str) -> None:
    """Replace PySyncObj's rename of a snapshot file, which the forked writer does itself."""
    raise FileNotFoundError(f"{written}: a snapshot of our own is renamed by its writer")


class MemberNode(Node, int):
    """A node whose hash is the same in every process.

    PySyncObj iterates over sets of nodes, and a simulation must be reproducible. The class is an
    `int` so that hashing runs no Python code, because PySyncObj looks nodes up constantly.
    """

    __hash__ = int.__hash__

    def __new__(cls, id: str) -> Self:
        return int.__new__(cls, crc32(id.encode()) or 1)

    def __ne__(self, other: object) -> bool:
        """A follower compares the sender of each message with its leader, the same object."""
        return self is not other and not self == other


class DrivenSyncObj(SyncObj):
    """A `SyncObj` whose driver applies the entries, so that nothing is ever unpickled."""

    _SyncObj__serializer: ResumableSerializer
    _SyncObj__raftLog: JournalAdapter

    def __init__(
        self,
        driver: Driver,
        node: Node,
        others: list[Node],
        conf: SyncObjConf,
        transport: Transport,
    ) -> None:
        self._driver = driver
        self._polls = True
        super().__init__(node, others, conf, nodeClass=Node, transport=transport)

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries. Returning False defers sending the new commit index."""
        if self._SyncObj__raftLastApplied < self._SyncObj__raftCommitIndex:
            self._driver.apply_committed()
        return False

    def append(self, entry: bytes, kind: int, on_outcome: Callable[[object, int], None]) -> None:
        """Append an entry and send it now, instead of at the next tick."""
        self._applyCommand(entry, on_outcome, kind)
        super()._checkCommandsToApply()

    def commit(self) -> None:
        """Tick only to commit and apply, without polling for proposals and finished snapshots."""
        self._polls = False
        try:
            self._onTick()
        finally:
            self._polls = True

    def _SyncObj__tryLogCompaction(self) -> None:
        if self._polls:
            super()._SyncObj__tryLogCompaction()

    def _checkCommandsToApply(self) -> None:
        if self._polls:
            super()._checkCommandsToApply()

    def is_leader(self) -> bool:
        return self._isLeader()

    def leader(self) -> Node | None:
        return self._getLeader()

    def position(self) -> object:
        return self._SyncObj__raftState, self._SyncObj__raftLeader, self._SyncObj__raftCurrentTerm

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self._SyncObj__raftLog.log.last_index

    def _SyncObj__getPrevLogIndexTerm(self, index: int) -> tuple[int, int] | tuple[None, None]:
        log = self._SyncObj__raftLog.log
        if log.first_index < index <= log.last_index + 1:
            return index - 1, log.term_at(index - 1)
        return None, None

    def _SyncObj__getEntries(
        self, index: int | None, count: int | None = None, _bytes_max: int | None = None
    ) -> list[LogEntry]:
        """Return entries. The log's own size limit is lower than `_bytes_max`."""
        log = self._SyncObj__raftLog.log
        if index is None or index < log.first_index:
            return []
        return log.entries(index, count)

    def record_applied(self, index: int, term: int, result: object) -> None:
        """Advance the applied index and call the entry's callbacks, as `SyncObj` does."""
        for proposed_in, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
            if proposed_in == term:
                callback(result, FAIL_REASON.SUCCESS)
            else:
                callback(None, FAIL_REASON.DISCARDED)
        self._SyncObj__raftLastApplied = index

    def skip_to(self, index: int) -> None:
        """Count the entries that a snapshot covers as committed and applied."""
        self._SyncObj__raftLastApplied = index
        self._SyncObj__raftCommitIndex = max(self._SyncObj__raftCommitIndex, index)

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        super()._SyncObj__loadDumpFile(clearJournal)
        self._driver.snapshot_loaded()

    def update_members(self, others: list[Node]) -> None:
        """Set the other voters. The progress of those that remain is kept."""
        self._SyncObj__updateClusterConfiguration(others)

    def next_index(self, node: Node) -> int:
        """Return a follower's next index, or 0 if the node is not a follower."""
        return self._SyncObj__raftNextIndex.get(node, 0)

    def end_transmission(self, node: Node) -> None:
        """Restart the snapshot transfer to a node whose connection was lost."""
        self._SyncObj__serializer.end_transmission(node)

    def send_entries(self) -> None:
        """Send each follower what it lacks, as a leader does once per heartbeat interval."""
        self._SyncObj__sendAppendEntries()


class _NoPoller:
    """A poller that does nothing, because PySyncObj's own sockets are not used."""

    def poll(self, timeout: float) -> None:
        pass


class EngineTransport(Transport):
    """A transport that passes messages to the driver. The links own the connections."""

    ready = True

    def __init__(self, driver: Driver) -> None:
        super().__init__(None, None, None)
        self._driver = driver

    def send(self, node: Node, message: dict[str, object]) -> bool:
        self._driver.send(node.id, message)
        return True

    def report_connected(self, node: Node, connected: bool) -> None:
        (self._onNodeConnected if connected else self._onNodeDisconnected)(node)

    def report_readonly(self, node: Node, connected: bool) -> None:
        (self._onReadonlyNodeConnected if connected else self._onReadonlyNodeDisconnected)(node)

    def report_message(self, node: Node | None, message: dict[str, object]) -> None:
        self._onMessageReceived(node, message)


class ResumableSerializer(Serializer):
    """A serializer whose transfers survive pauses, and which writes no files.

    PySyncObj cancels a snapshot transfer whenever it cannot send to the follower, which here
    includes congestion. A snapshot larger than the send buffer would restart forever. A transfer
    therefore ends only when it is complete or its connection is lost. `snapshotter.py` writes the
    received parts, because PySyncObj swallows disk errors.
    """

    snapshots: Snapshotter
    _Serializer__transmissions: dict[Node, dict[str, BinaryIO]]

    def getTransmissionData(self, transmissionID: Node) -> tuple[bytes, bool, bool] | None:
        """Return the next part for a follower, or None while no snapshot is available."""
        part = super().getTransmissionData(transmissionID)
        if part is False:
            raise StorageError(
                "the snapshot that a follower needs cannot be read; check the disk, then start the "
                "node again"
            )
        if transmission := self._Serializer__transmissions.get(transmissionID):
            read_ahead(transmission["file"], limits.SNAPSHOT_PART_BYTES)
        return part

    def setTransmissionData(self, data: tuple[bytes, bool, bool] | None) -> bool:
        """Store the next part from the leader. Return True once the snapshot is complete."""
        if data is None:
            return False
        part, is_first, is_last = data
        return self.snapshots.receive(part, is_first=is_first, is_last=is_last)

    def cancelTransmisstion(self, id: Node) -> None:
        """Ignore the call, which PySyncObj makes for every follower that is paused."""

    def end_transmission(self, node: Node) -> None:
        super().cancelTransmisstion(node)
