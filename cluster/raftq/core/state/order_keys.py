"""A FIFO queue of tasks for each order key. The first holds the key; the others are blocked.

A task keeps its position until it has finished.
"""

from collections import OrderedDict
from collections.abc import Iterator


class OrderKeys:
    def __init__(self) -> None:
        self._lines: dict[str, OrderedDict[int, None]] = {}

    def enter(self, key: str, sequence: int) -> bool:
        """Append a task unless it is already queued, and return whether it holds the key."""
        line = self._lines.setdefault(key, OrderedDict())
        line.setdefault(sequence)
        return next(iter(line)) == sequence

    def leave(self, key: str, sequence: int) -> int:
        """Remove a finished task, and return the task that acquires the key as a result, or 0."""
        line = self._lines.get(key)
        if line is None or sequence not in line:
            return 0
        was_holder = next(iter(line)) == sequence
        del line[sequence]
        if not line:
            del self._lines[key]
            return 0
        return next(iter(line)) if was_holder else 0

    def holder(self, key: str) -> int:
        line = self._lines.get(key)
        return next(iter(line)) if line else 0

    def count(self, key: str) -> int:
        return len(self._lines.get(key, ()))

    def before(self, key: str, sequence: int) -> int:
        """Return the number of tasks ahead of a task. This takes linear time."""
        line = self._lines.get(key) or OrderedDict[int, None]()
        return next((count for count, each in enumerate(line) if each == sequence), 0)

    def __iter__(self) -> Iterator[tuple[str, list[int]]]:
        for key in sorted(self._lines):
            yield key, list(self._lines[key])

    def restore(self, key: str, sequences: list[int]) -> None:
        self._lines.setdefault(key, OrderedDict()).update(dict.fromkeys(sequences))
