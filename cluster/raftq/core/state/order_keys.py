"""A FIFO queue of tasks for each order key. The first holds the key; the others are blocked.

A task keeps its position until it has finished.
"""

from collections import OrderedDict
from collections.abc import Iterator


class OrderKeys:
    def __init__(self) -> None:
        self._holders: dict[str, int] = {}
        self._blocked: dict[str, OrderedDict[int, None]] = {}
        """The tasks after the holder, if there are any. Many keys have only one task, and an
        `OrderedDict` takes 400 bytes."""

    def enter(self, key: str, sequence: int) -> bool:
        """Append a task unless it is already queued, and return whether it holds the key."""
        if self._holders.setdefault(key, sequence) == sequence:
            return True
        blocked = self._blocked.get(key)
        if blocked is None:
            blocked = self._blocked[key] = OrderedDict()
        blocked.setdefault(sequence)
        return False

    def leave(self, key: str, sequence: int) -> int:
        """Remove a finished task, and return the task that acquires the key as a result, or 0."""
        is_holder, blocked = self._holders.get(key) == sequence, self._blocked.get(key)
        if blocked is None:
            if is_holder:
                del self._holders[key]
            return 0
        successor = 0
        if is_holder:
            successor, _ = blocked.popitem(last=False)
            self._holders[key] = successor
        else:
            blocked.pop(sequence, None)
        if not blocked:
            del self._blocked[key]
        return successor

    def holder(self, key: str) -> int:
        return self._holders.get(key, 0)

    def count(self, key: str) -> int:
        return (key in self._holders) + len(self._blocked.get(key, ()))

    def before(self, key: str, sequence: int) -> int:
        """Return the number of tasks ahead of a task. This takes linear time."""
        blocked = enumerate(self._blocked.get(key, ()), start=1)
        return next((count for count, each in blocked if each == sequence), 0)

    def __iter__(self) -> Iterator[tuple[str, list[int]]]:
        for key in sorted(self._holders):
            yield key, [self._holders[key], *self._blocked.get(key, ())]
