"""The sequence of fencing tokens, and the gaps in which an unobserved lease can hide.

Tokens are integers that increase in log order. A lease whose response was lost leaves a gap in the
observed tokens. Where there is no gap, no such lease exists. That proves that a task was waiting,
however many responses were lost elsewhere.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate
from math import inf


class TokenLine:
    """All observed tokens, given as (token, earliest grant time, latest grant time)."""

    def __init__(self, seen: Iterable[tuple[int, float, float]]) -> None:
        tokens = list(seen)
        self._tokens = sorted(token for token, _, _ in tokens)
        known = sorted((known_by_ms, token) for token, _, known_by_ms in tokens)
        self._known_by = [at_ms for at_ms, _ in known]
        self._floors = list(accumulate((token for _, token in known), max))
        granted = sorted((from_ms, token) for token, from_ms, _ in tokens)
        self._granted_from = [at_ms for at_ms, _ in granted]
        self._ceilings = list(accumulate((token for _, token in reversed(granted)), min))[::-1]

    def floor(self, at_ms: float) -> int:
        """Return the greatest token that was certainly granted before `at_ms`, or 0."""
        position = bisect_left(self._known_by, at_ms)
        return self._floors[position - 1] if position else 0

    def ceiling(self, at_ms: float) -> float:
        """Return the least token that was certainly granted after `at_ms`, or infinity."""
        position = bisect_right(self._granted_from, at_ms)
        return self._ceilings[position] if position < len(self._ceilings) else inf

    def may_hide_one(self, above: int, below: float) -> bool:
        """Return whether a token strictly between two others was not observed."""
        if below == inf:
            return True
        seen = bisect_left(self._tokens, below) - bisect_right(self._tokens, above)
        return seen < below - above - 1
