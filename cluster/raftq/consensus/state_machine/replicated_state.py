"""One member's state machine: applies entries, installs snapshots and checks the cluster id."""

import logging
from collections.abc import Callable

from raftq.consensus.background.pausable import pause
from raftq.consensus.state_machine.hash_history import HashHistory
from raftq.consensus.state_machine.payload_store import PayloadStore
from raftq.consensus.state_machine.spill_files import SpillFiles
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.core.tasks.spill import Blob
from raftq.protocol.errors import StorageError, UnsupportedFormat
from raftq.storage.data_dir import DataDir

_log = logging.getLogger(__name__)


class ReplicatedState:
    """Holds the state machine. `PayloadStore` explains `command_at` and `open_log`."""

    def __init__(
        self,
        identity: DataDir,
        *,
        command_at: Callable[[int], bytes],
        open_log: Callable[[], list[int]],
        on_install: Callable[[], None] = lambda: None,
    ) -> None:
        self._identity = identity
        self._command_at = command_at
        self._open_log = open_log
        self._on_install = on_install
        """Called when `machine` and `base_index` have changed."""

        self.payloads = self.new_payloads()
        self.spill_files: SpillFiles | None = None
        self.machine = Machine(self.payloads, pause, self.spill)
        self.base_index = 0
        """The index of the snapshot from which the state machine was loaded."""
        self.hashes = HashHistory()

    def apply(self, index: int, entry: bytes) -> Applied:
        """Apply one log entry.

        Raises:
            StorageError: A newer version wrote the entry. Continuing would make this replica
                diverge.
            UnsupportedFormat: The entry belongs to a different cluster than the data directory.
        """
        applied = self.machine.apply(entry, index)
        rejected = applied.rejected
        if rejected is not None and rejected.code == "unsupported_version":
            raise StorageError(
                f"log entry {index} was written by a newer version of raftq "
                f"({rejected.message}); upgrade this node",
                index=index,
            )
        self.hashes.record(index, self.machine.state_hash)
        if rejected is not None:
            _log.error("entry_refused", extra={"index": index, "reason": rejected.message})
        if applied.errors:
            _log.error("commands_failed", extra={"index": index, "commands": applied.errors})
        if self._identity.cluster_id is None:
            self.check_identity()
        return applied

    def spill(self, data: bytes) -> Blob:
        return data if self.spill_files is None else self.spill_files.store(data)

    def new_payloads(self) -> PayloadStore:
        """Return an empty payload store for a state machine that is about to be loaded."""
        return PayloadStore(self._command_at, self._open_log)

    def install(self, machine: Machine, payloads: PayloadStore, index: int) -> None:
        """Replace the state machine with one loaded from the snapshot at `index`."""
        self.payloads.close()
        self.machine, self.payloads = machine, payloads
        self.base_index = index
        self._on_install()
        self.hashes.restart(index, machine.state_hash)
        self.check_identity()

    def check_identity(self) -> None:
        """Record the cluster id, or raise `UnsupportedFormat` if the directory has another one."""
        applied_id, known = self.machine.cluster_id, self._identity.cluster_id
        if applied_id is None or applied_id == known:
            return
        if known is not None:
            raise UnsupportedFormat(
                f"this data directory belongs to cluster {known}, its log to cluster {applied_id}: "
                "files of two clusters were mixed; restore the right ones"
            )
        self._identity.record_cluster_id(applied_id)
