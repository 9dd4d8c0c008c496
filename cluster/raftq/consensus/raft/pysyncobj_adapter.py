"""Our node, transport, poller and serializer for PySyncObj, and its private names that are used.

Nothing here decides anything; `engine.py` drives it and says why. What is used of PySyncObj's
insides is here, but for four methods with one underscore that the engine calls:

- names of its modules are replaced: `createJournal`, `createPoller`, `PIPE_NOTIFIER_ENABLED`,
  `Serializer` and `atomicReplace`;
- `__applyLogEntries` is overridden, so that nothing is ever unpickled and no turn of the loop takes
  long, and `__loadDumpFile`, because it swallows what goes wrong;
- three methods that only read the log ask it by index, where PySyncObj copies parts of a list;
- other private methods and attributes are used by `Raft`.

Another version may lack them, or do something else there, so exactly one version is accepted.
"""

from importlib.metadata import version
from typing import Final, Protocol
from zlib import crc32

import pysyncobj.serializer as serializer_module
import pysyncobj.syncobj as pysyncobj_module
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.config import FAIL_REASON
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.serializer import Serializer
from pysyncobj.transport import Transport

from raftq.consensus.raft.interfaces import SnapshotHooks
from raftq.consensus.raft.log_entries import LogEntry
from raftq.consensus.raft.raft_log import RaftLog
from raftq.protocol.errors import StorageError

PYSYNCOBJ_VERSION: Final = "0.3.17"


class Driver(Protocol):
    """Who is told what PySyncObj wants to apply and to send."""

    def apply_committed(self) -> None: ...
    def send(self, peer: str, message: dict[str, object]) -> None: ...
    def snapshot_loaded(self) -> None: ...


def check_pysyncobj() -> None:
    """Refuse to run on another PySyncObj than the one that was studied.

    Raises:
        StorageError: The version differs; it may lack the private names that are used here.
    """
    found = version("pysyncobj")
    if found != PYSYNCOBJ_VERSION:
        raise StorageError(
            f"PySyncObj {found} is installed; raftq is proven on {PYSYNCOBJ_VERSION} only: "
            f"pip install pysyncobj=={PYSYNCOBJ_VERSION}"
        )


def install_hooks(log: Journal, snapshots: SnapshotHooks) -> None:
    """Set the module names that PySyncObj looks up when it is made or writes a snapshot.

    Args:
        log: What the next SyncObj uses as its journal.
        snapshots: Writes what its leaders send.
    """

    def new_serializer(*settings: object) -> LastingSerializer:
        serializer = LastingSerializer(*settings)
        serializer.snapshots = snapshots
        return serializer

    pysyncobj_module.createJournal = lambda _file: log
    pysyncobj_module.createPoller = lambda _kind: _NoPoller()
    pysyncobj_module.PIPE_NOTIFIER_ENABLED = False
    pysyncobj_module.Serializer = new_serializer
    serializer_module.atomicReplace = _leave_to_its_writer


def _leave_to_its_writer(written: str, _current: str) -> None:
    """Stand in for PySyncObj's rename of a snapshot that it believes to be written."""
    raise FileNotFoundError(f"{written}: a snapshot of our own is renamed by its writer")


class MemberNode(Node):
    """A node whose hash is the same in every process: PySyncObj walks over sets of them, and a
    simulated run must be repeatable. It looks nodes up all the time, so the hash is kept."""

    def __init__(self, id: str) -> None:
        super().__init__(id)
        self._hash = crc32(id.encode())

    def __hash__(self) -> int:
        return self._hash


class Raft(SyncObj):
    """SyncObj whose entries are applied by its driver: nothing is ever unpickled."""

    _SyncObj__serializer: "LastingSerializer"
    _SyncObj__raftLog: RaftLog

    def __init__(
        self,
        driver: Driver,
        node: Node,
        others: list[Node],
        conf: SyncObjConf,
        transport: Transport,
    ) -> None:
        self._driver = driver
        super().__init__(node, others, conf, nodeClass=Node, transport=transport)

    def _SyncObj__applyLogEntries(self) -> bool:
        """Have what is committed applied. False: the followers hear of it later."""
        if self._SyncObj__raftLastApplied < self.raftCommitIndex:
            self._driver.apply_committed()
        return False

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self._SyncObj__raftLog.last_index

    def _SyncObj__getPrevLogIndexTerm(self, index: int) -> tuple[int, int] | tuple[None, None]:
        log = self._SyncObj__raftLog
        if log.first_index < index <= log.last_index + 1:
            return index - 1, log.term_at(index - 1)
        return None, None

    def _SyncObj__getEntries(
        self, index: int | None, count: int | None = None, _bytes_max: int | None = None
    ) -> list[LogEntry]:
        """Return entries; the log's own bound on their bytes is the lower one."""
        log = self._SyncObj__raftLog
        if index is None or index < log.first_index:
            return []
        return log.entries(index, count)

    def count_applied(self, index: int, term: int, result: object) -> None:
        """Tell who proposed an entry what it came to, as SyncObj does; it is applied now."""
        for proposed_in, callback in self._SyncObj__commandsWaitingCommit.pop(index, ()):
            if proposed_in == term:
                callback(result, FAIL_REASON.SUCCESS)
            else:
                callback(None, FAIL_REASON.DISCARDED)
        self._SyncObj__raftLastApplied = index

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        super()._SyncObj__loadDumpFile(clearJournal)
        self._driver.snapshot_loaded()

    def update_members(self, others: list[Node]) -> None:
        """Count these nodes, and this one; what is known of the ones that stay is kept."""
        self._SyncObj__updateClusterConfiguration(others)

    def next_index(self, node: Node) -> int:
        """Return where the next entries for a follower begin; 0 if it is none."""
        return self._SyncObj__raftNextIndex.get(node, 0)

    def end_transmission(self, node: Node) -> None:
        """Send a snapshot that a node needs from its start: the connection is gone."""
        self._SyncObj__serializer.end_transmission(node)

    def send_entries(self) -> None:
        """Send to each follower what it lacks, as a leader does once in each heartbeat's period."""
        self._SyncObj__sendAppendEntries()


class _NoPoller:
    """PySyncObj's own sockets are not used."""

    def poll(self, timeout: float) -> None:
        """Do nothing."""

    def subscribe(self, *_args: object) -> None:
        """Do nothing."""

    def unsubscribe(self, *_args: object) -> None:
        """Do nothing."""


class EngineTransport(Transport):
    """PySyncObj's transport seam, joined to its driver."""

    ready = True

    def __init__(self, driver: Driver) -> None:
        super().__init__(None, None, None)
        self._driver = driver

    def send(self, node: Node, message: dict[str, object]) -> bool:
        """Called by PySyncObj for each message."""
        self._driver.send(node.id, message)
        return True

    def addNode(self, node: Node) -> None:
        """Do nothing: connections belong to the links."""

    def dropNode(self, node: Node) -> None:
        """Do nothing: connections belong to the links."""

    def destroy(self) -> None:
        """Do nothing: connections belong to the links."""

    def report_connected(self, node: Node, connected: bool) -> None:
        """Pass on whether a peer that counts can be reached."""
        (self._onNodeConnected if connected else self._onNodeDisconnected)(node)

    def report_readonly(self, node: Node, connected: bool) -> None:
        """Pass on whether a peer that does not count can be reached."""
        (self._onReadonlyNodeConnected if connected else self._onReadonlyNodeDisconnected)(node)

    def report_message(self, node: Node | None, message: dict[str, object]) -> None:
        """Pass on a message."""
        self._onMessageReceived(node, message)


class LastingSerializer(Serializer):
    """PySyncObj's serializer, without its giving up, and without its writing.

    PySyncObj gives a snapshot's transmission up whenever it may not send to the follower. Here that
    is also so while too many bytes wait for it: a snapshot that is larger than what may wait would
    begin again and again, and never arrive. So a transmission ends with its connection, or when it
    is done. What arrives is written by `snapshotter.py`: PySyncObj swallows every error of the disk
    on the way.
    """

    snapshots: SnapshotHooks
    """Writes what arrives."""

    def getTransmissionData(self, transmissionID: Node) -> tuple[bytes, bool, bool] | None:
        """Return the next part for a follower, None while there is no snapshot to be had.

        Raises:
            StorageError: It cannot be read; this node must stop.
        """
        part = super().getTransmissionData(transmissionID)
        if part is False:
            raise StorageError(
                "the snapshot that a follower needs cannot be read; check the disk, then start the "
                "node again"
            )
        return part

    def setTransmissionData(self, data: tuple[bytes, bool, bool] | None) -> bool:
        """Take the next part from the leader; True when all of the snapshot is in place."""
        if data is None:
            return False
        part, is_first, is_last = data
        return self.snapshots.receive(part, is_first=is_first, is_last=is_last)

    def cancelTransmisstion(self, id: Node) -> None:
        """Do nothing: PySyncObj calls it for each follower that it may not send to just now."""

    def end_transmission(self, node: Node) -> None:
        """Begin with the start of the snapshot when it is sent to a node again."""
        super().cancelTransmisstion(node)
