"""The situations that a run must reach to count as passed."""

from enum import StrEnum


class Goal(StrEnum):
    """The code that causes or observes a situation reports it with `World.reach`."""

    FAULT = "any fault"
    """The simulated hosts, disks and network report this when they inject one."""
    FAILED_SYNC = "a failed sync"
    DAMAGED_FILE = "a damaged or missing file"
    SNAPSHOT_TRANSFER = "a snapshot transfer"
    DELAYED_ACK = "a delayed ack"
    DEAD_CONNECTION = "a write to a dead connection"
    SCRIPTED_FAULT = "its scripted fault"
    """A scenario reports this itself, if its decisive step depends on timing."""
