"""Spilled bytes without files, for the simulator and the tests of the state machine."""

from raftq.consensus.state_machine.spill_files import SpillFiles
from raftq.core.tasks.spill import Blob


class SpilledInMemory:
    """Offers only what `Spilled` does, so code that treats it as bytes fails."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def __len__(self) -> int:
        return len(self._data)

    def __bytes__(self) -> bytes:
        return self._data


class SimSpillFiles(SpillFiles):
    def _write(self, data: bytes) -> Blob:
        return SpilledInMemory(data)
