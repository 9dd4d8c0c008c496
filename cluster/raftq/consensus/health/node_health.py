"""Decides whether this node is able to vote and lead.

A disk can stall: an fsync neither completes nor fails, while the leader's heartbeats prevent an
election. It can be full, and an elected node can fail to start serving. In each case the node must
yield to another.
"""

import logging
from collections.abc import Callable
from typing import Final

_log: Final = logging.getLogger(__name__)

_STALL_TIMEOUTS: Final = 1.5
"""Election timeouts after which an fsync counts as stalled, so that a leader yields within two. A
disk that always takes half a timeout is merely slow."""
_TAKEOVER_TIMEOUTS: Final = 6.0
"""Election timeouts within which an elected leader must make progress towards serving."""
_INELIGIBLE_TIMEOUTS: Final = 60.0
"""Election timeouts during which a node that failed to start serving does not campaign."""


class NodeHealth:
    """Monitors this node's disk, and its progress after an election."""

    def __init__(
        self,
        timeout: float,
        *,
        sync_waited: Callable[[], float],
        clock: Callable[[], float],
        journal_lacks_space: Callable[[], bool] = lambda: False,
        vote_lacks_space: Callable[[], bool] = lambda: False,
    ) -> None:
        self._sync_waited = sync_waited
        """Returns the duration of the running fsync so far in seconds, or 0."""
        self._clock = clock
        self._timeout = timeout
        """The election timeout in seconds."""
        self._journal_lacks_space = journal_lacks_space
        """Returns whether the journal waits for space."""
        self._vote_lacks_space = vote_lacks_space
        """Returns whether a vote would need space; see `VoteFile.has_copy`."""

        self._ineligible_until = 0.0
        self._waits_since: float | None = None
        """When an elected leader that is not serving yet last made progress."""
        self._applied_index = 0
        self._was_stalled = False
        self._was_full = False

    @property
    def is_stalled(self) -> bool:
        return self._sync_waited() >= _STALL_TIMEOUTS * self._timeout

    @property
    def is_full(self) -> bool:
        return self._journal_lacks_space() or self._vote_lacks_space()

    @property
    def can_persist(self) -> bool:
        """Whether a vote or term can be stored. A stalled disk would block the event loop."""
        return not self.is_stalled and not self._vote_lacks_space()

    @property
    def can_append(self) -> bool:
        """Whether new log entries become durable."""
        return self.can_persist and not self._journal_lacks_space()

    @property
    def may_lead(self) -> bool:
        return self.can_append and self._clock() >= self._ineligible_until

    @property
    def problem(self) -> str:
        """A description of the problem for an operator, or an empty string."""
        if self.can_append:
            return ""
        if not self.is_stalled:
            return (
                "its disk is full, so it stores no log entries: enlarge the volume of the data "
                "directory; the node resumes automatically when there is space"
            )
        return (
            "its disk does not answer: check the volume of the data directory; the node resumes "
            "automatically when the disk recovers"
        )

    def tick(self) -> str:
        """Log when the disk stalls or is full, and when it recovers. Return `problem`."""
        if self.is_full != self._was_full:
            self._was_full = not self._was_full
            if self._was_full:
                _log.error("disk_has_no_space", extra={"reason": self.problem})
            else:
                _log.warning("disk_has_space_again")
        is_stalled = self.is_stalled
        if is_stalled != self._was_stalled:
            self._was_stalled = is_stalled
            if is_stalled:
                waited = round(self._sync_waited(), 1)
                _log.error("disk_hangs", extra={"seconds": waited, "reason": self.problem})
            else:
                _log.warning("disk_answers_again")
        return self.problem if is_stalled or self._was_full else ""

    def is_making_progress(self, applied_index: int) -> bool:
        """Return whether an elected leader that is not serving yet is still making progress.

        If it is not, this node refrains from campaigning for a while.
        """
        now = self._clock()
        if self._waits_since is None or applied_index > self._applied_index:
            self._waits_since, self._applied_index = now, applied_index
        if now - self._waits_since < _TAKEOVER_TIMEOUTS * self._timeout:
            return True
        if now >= self._ineligible_until:
            _log.error("cannot_begin_to_lead", extra={"applied_index": applied_index})
            self._ineligible_until = now + _INELIGIBLE_TIMEOUTS * self._timeout
        return False

    def end_takeover(self) -> None:
        """Stop timing the takeover, because this node or another one is serving."""
        self._waits_since = None
