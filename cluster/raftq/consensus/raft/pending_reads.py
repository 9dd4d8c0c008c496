"""Reads that wait for a quorum to confirm leadership (read index, Raft dissertation 6.4)."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class _Read:
    round: int
    index: int
    done: Callable[[bool], None]


class PendingReads:
    def __init__(self) -> None:
        self._reads: deque[_Read] = deque()

    def __bool__(self) -> bool:
        return bool(self._reads)

    def add(self, round_: int, index: int, done: Callable[[bool], None]) -> None:
        """Wait for a heartbeat round that starts after the read, and for `index` to be applied."""
        self._reads.append(_Read(round_, index, done))

    def finish(self, confirmed_round: int, applied_index: int) -> None:
        """Finish the reads whose round a majority has answered."""
        while self._reads and self._reads[0].round <= confirmed_round:
            if self._reads[0].index > applied_index:
                return
            self._reads.popleft().done(True)

    def fail(self) -> None:
        while self._reads:
            self._reads.popleft().done(False)
