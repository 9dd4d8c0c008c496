"""Reads the deadline that `raftq backup take --keep` renews after each saved backup."""

import re

from raftq.consensus.contract import Replica
from raftq.protocol.values import BACKUP_DEADLINE_KEY


def backup_overdue_ms(replica: Replica) -> int:
    """Return for how long a scheduled backup has been overdue, or 0 if none is."""
    kept = replica.machine.values.by_key.get(BACKUP_DEADLINE_KEY)
    if kept is None or not re.fullmatch(rb"\d{1,18}", kept.value):
        return 0
    return max(replica.wall_ms - kept.written_at_ms - int(kept.value), 0)
