"""The marker of a diverged directory is written and removed durably."""

from pathlib import Path

from raftq.selftest.memory_files import Keep, MemoryFiles
from raftq.storage.divergence_marker import DivergenceMarker

DIRECTORY = Path("/data")


def test_both_changes_survive_a_power_cut():
    disk = MemoryFiles()
    DivergenceMarker(disk, DIRECTORY).write("another hash")
    disk = disk.crash(Keep.NOTHING)
    assert DivergenceMarker(disk, DIRECTORY).read() == "another hash"
    DivergenceMarker(disk, DIRECTORY).remove()
    assert DivergenceMarker(disk.crash(Keep.NOTHING), DIRECTORY).read() is None
