"""Separates steps of the cluster's wall time from time that has passed.

When clocks that were behind are corrected, wall time follows them in one step. The leader logs that
step as `StepTime`, ahead of the first entry with the new time, so that it shortens no duration.

A leader detects a step by comparing wall time with its uptime. That does not work across an
election or a restart, where a step looks like downtime. But nodes hold a jump of their clocks back
for a while (`steady_clock.py`), and during that time the leader logs the step as expected. The next
leader then knows how much of the gap in the log is a step.
Source: docs/decisions/cluster-time.md.
"""

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from raftq.consensus.clocks.steady_clock import JUMP_MS

_log: Final = logging.getLogger(__name__)

_TOLERANCE_MS: Final = 2_000
"""A smaller change of the expected step is measurement noise, and is not worth a log entry."""


class ClockStep(NamedTuple):
    """What a leader must log before its next entry."""

    by_ms: int
    expected_ms: int
    """How far the voters' clocks are still ahead afterwards."""


class ClockSteps:
    """Detects steps during one leadership."""

    def __init__(
        self,
        *,
        uptime: Callable[[], float],
        carried_ms: Callable[[], int],
        held_back_ms: Callable[[], int],
    ) -> None:
        self._uptime = uptime
        """Seconds of a clock that is never set."""
        self._carried_ms = carried_ms
        """Returns the wall time of the newest applied entry, advanced by the uptime."""
        self._held_back_ms = held_back_ms
        """Returns how far the voters' clocks are ahead of the cluster's wall time."""

        self._offset_ms: int | None = None
        """Wall time minus uptime, without any step that is not logged yet."""
        self._logged_expected_ms = 0

    def reset(self) -> None:
        self._offset_ms = None

    def due(self, wall_ms: int, applied_expected_ms: int) -> ClockStep | None:
        """Return the step to log before an entry with this wall time, if there is one.

        Args:
            wall_ms: The cluster's wall time.
            applied_expected_ms: The step that the state machine expects.
        """
        offset_ms = wall_ms - int(self._uptime() * 1_000)
        held_back_ms = self._held_back_ms()
        expected_ms = held_back_ms if held_back_ms > JUMP_MS else 0
        if self._offset_ms is None:
            # What is no longer held back was either followed, which leaves a gap in the log, or
            # the clocks have returned, which leaves none.
            missed_ms = min(applied_expected_ms - expected_ms, wall_ms - self._carried_ms())
            self._offset_ms = offset_ms - max(missed_ms, 0)
            self._logged_expected_ms = applied_expected_ms
        if (by_ms := offset_ms - self._offset_ms) > JUMP_MS:
            return ClockStep(by_ms, expected_ms)
        if abs(expected_ms - self._logged_expected_ms) > _TOLERANCE_MS:
            return ClockStep(0, expected_ms)
        return None

    def take(self, wall_ms: int, applied_expected_ms: int) -> ClockStep | None:
        """Return the same as `due`, for an entry that is now proposed with this wall time."""
        step = self.due(wall_ms, applied_expected_ms)
        self._offset_ms = wall_ms - int(self._uptime() * 1_000)
        if step is not None:
            self._logged_expected_ms = step.expected_ms
            if step.by_ms:
                _log.warning("time_stepped_forward", extra={"seconds": step.by_ms // 1_000})
        return step
