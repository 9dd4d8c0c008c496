"""Decides when a peer link is dead, from the bytes that the other process sends.

Each node promises its peers that it will not be silent for longer than a *silence limit*, and sends
`Keepalive` when it has nothing else to send. It does so below Raft, and therefore also while it
receives a large frame or installs a snapshot. A link that breaks the promise is replaced. Our own
writes prove nothing, because a proxy can accept bytes that it never delivers.
"""

import math
from dataclasses import dataclass
from typing import Final

_CHECK_SECONDS: Final = 1
"""A quiet link carries a keepalive at every second check."""
_SILENCE_SECONDS_MIN: Final = 6
_SILENT_ELECTION_TIMEOUTS: Final = 4
"""Closing the link to a leader starts an election, which must not preempt the election timeout."""
_STALL_SECONDS_MAX: Final = 60
_STALL_MEMORY_SECONDS: Final = 600


class KeepaliveSchedule:
    """When this node checks its links, and the silence limit that it promises.

    The limit covers twice the node's longest recent stall. A node that blocks repeatedly, for
    example on a slow disk, would otherwise lose its link and its partial snapshot each time.
    """

    def __init__(self) -> None:
        self.election_timeout = 0.0
        self.may_block = False
        """Whether the node is installing a snapshot, during which a single step can take long."""
        self._due_at: float | None = None
        self._stall_seconds = 0.0
        self._stalled_at = -math.inf

    def start_check(self, now: float) -> bool:
        """Return whether a check is due, and if so, schedule the next one."""
        if self._due_at is not None and now < self._due_at:
            return False
        self._record_stall(now)
        self._due_at = now + _CHECK_SECONDS
        return True

    def silence_limit_seconds(self, now: float) -> int:
        self._record_stall(now)  # After a stall, a hello can precede the overdue check.
        for_elections = _SILENT_ELECTION_TIMEOUTS * self.election_timeout
        for_stalls = 2 * (self._stall_seconds + _CHECK_SECONDS)
        minimum = _STALL_SECONDS_MAX if self.may_block else _SILENCE_SECONDS_MIN
        return math.ceil(max(minimum, for_elections, for_stalls))

    def _record_stall(self, now: float) -> None:
        seconds = 0.0 if self._due_at is None else min(now - self._due_at, _STALL_SECONDS_MAX)
        if seconds >= self._stall_seconds or now > self._stalled_at + _STALL_MEMORY_SECONDS:
            self._stall_seconds, self._stalled_at = seconds, now


@dataclass(slots=True)
class LinkActivity:
    """The traffic of one link.

    Silence is counted in checks instead of time, so that a node does not mistake its own stall for
    the silence of its peers.
    """

    peer_limit_seconds: int
    """The peer's silence limit, or 0 if its release has no keepalives."""
    announced_limit_seconds: int = 0
    """The limit in this node's latest keepalive."""
    has_sent: bool = False
    """Whether a frame was sent since the previous check."""
    silent_checks: int = 0

    @property
    def is_dead(self) -> bool:
        return self.silent_checks * _CHECK_SECONDS > self.peer_limit_seconds
