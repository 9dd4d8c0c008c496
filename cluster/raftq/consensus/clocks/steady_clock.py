"""This node's wall clock, with forward jumps held back.

A forward jump starts scheduled tasks and expires others, which cannot be undone. A running process
detects a jump because its uptime does not jump. It then follows its uptime until the clock returns,
or has kept its new time for `HOLD_MS`. A starting process trusts its clock, because it cannot know
how long it was stopped. Source: docs/decisions/cluster-time.md.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftq.protocol import limits

_log: Final = logging.getLogger(__name__)

JUMP_MS: Final = 10_000
"""A smaller step counts as a correction, and a smaller error in wall time causes no warning."""
HOLD_MS: Final = 15 * limits.MINUTE_MS


class SteadyClock:
    """Compares the host's wall clock with the uptime. It must be read frequently.

    `cluster_ms` returns the cluster's wall time. A jump to that time is harmless, and is accepted.
    """

    def __init__(
        self, wall_ms: Callable[[], int], uptime: Callable[[], float], cluster_ms: Callable[[], int]
    ) -> None:
        self._wall_ms = wall_ms
        self._uptime = uptime
        self._cluster_ms = cluster_ms
        self._offset_ms = wall_ms() - int(uptime() * 1_000)
        """The wall clock minus the uptime, when the clock was last trusted."""
        self._jumped_at_ms: int | None = None
        self.held_jump_ms = 0
        """How far the host's clock was ahead of the last reading."""

    def read(self) -> int:
        """Return the time, milliseconds since 1970."""
        wall_ms = self._wall_ms()
        uptime_ms = int(self._uptime() * 1_000)
        jump_ms = wall_ms - uptime_ms - self._offset_ms
        held_jump_ms = 0
        if abs(jump_ms) > JUMP_MS and self._distrusts_jump(wall_ms, uptime_ms):
            # A backward jump passes but keeps the offset, so that its reversal is not a jump.
            held_jump_ms = max(jump_ms, 0)
        else:
            self._offset_ms, self._jumped_at_ms = wall_ms - uptime_ms, None
        if held_jump_ms and not self.held_jump_ms:
            _log.warning("clock_jump_refused", extra={"seconds": round(held_jump_ms / 1_000)})
        elif self.held_jump_ms and not held_jump_ms:
            _log.warning("clock_believed_again", extra={"moved_seconds": round(jump_ms / 1_000)})
        self.held_jump_ms = held_jump_ms
        return wall_ms - held_jump_ms

    def _distrusts_jump(self, wall_ms: int, uptime_ms: int) -> bool:
        if abs(wall_ms - self._cluster_ms()) <= JUMP_MS:
            return False
        if self._jumped_at_ms is None:
            self._jumped_at_ms = uptime_ms
        return uptime_ms - self._jumped_at_ms < HOLD_MS
