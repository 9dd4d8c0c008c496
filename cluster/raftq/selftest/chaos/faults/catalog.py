"""The faults by name."""

from typing import Final

from raftq.selftest.chaos.faults import (
    backups,
    clocks,
    connections,
    disks,
    members,
    mixed,
    networks,
    processes,
)
from raftq.selftest.chaos.faults.fault import Fault

_GROUPS: Final = (processes, networks, connections, disks, members, clocks, backups, mixed)
FAULTS: Final[dict[str, Fault]] = {fault.name: fault for group in _GROUPS for fault in group.FAULTS}

SHORT: Final = ("kill-leader", "partition-leader", "power-cut-all", "freeze-workers")
"""One fault of each kind, for `--short`."""
