"""Unique keys. A task holds its key until it finishes, or for a time that its enqueue specified."""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush

from msgspec import Struct

from raftq.protocol.fields import TaskState


class Holder(Struct, gc=False, eq=False):
    """The task that holds a key.

    Attributes:
        until_ms: The wall time until which it holds the key, or 0 for until it finishes.
        state: Its final state once it has finished, because the task itself may be evicted.
    """

    sequence: int
    task_id: bytes
    until_ms: int = 0
    state: TaskState | None = None


class UniqueKeys:
    def __init__(self) -> None:
        self._holders: dict[str, Holder] = {}
        self.ends: list[tuple[int, str]] = []
        """A heap of (expiry, key). It may hold obsolete entries, but not at the front."""

    def get(self, key: str) -> Holder | None:
        return self._holders.get(key)

    def take(self, key: str, holder: Holder) -> None:
        """Assign a key to a task, replacing any previous holder."""
        self._holders[key] = holder
        if holder.until_ms:
            heappush(self.ends, (holder.until_ms, key))
            if len(self.ends) > 2 * len(self._holders) + 1_000:
                self._rebuild()
        self._discard_obsolete()

    def _rebuild(self) -> None:
        holders = self._holders.items()
        self.ends = [(holder.until_ms, key) for key, holder in holders if holder.until_ms]
        heapify(self.ends)

    def note_finished(
        self, key: str, sequence: int, state: TaskState, *, is_provisional: bool = False
    ) -> None:
        """Release the key of a finished task, unless a confirmed task holds it for a fixed time."""
        holder = self._holders.get(key)
        if holder is None or holder.sequence != sequence:
            return
        if not holder.until_ms:
            del self._holders[key]
        elif is_provisional:
            self.release(key)
        else:
            holder.state = state

    def release(self, key: str) -> None:
        del self._holders[key]
        self._discard_obsolete()

    def reacquire(self, key: str, sequence: int, task_id: bytes) -> bool:
        """Reacquire the key for a retried dead task. Return False if another task holds it."""
        holder = self._holders.get(key)
        if holder is None:
            self.take(key, Holder(sequence, task_id))
            return True
        if holder.sequence == sequence:
            holder.state = None
            return True
        return False

    def set_back(self, by_ms: int, after_sequence: int) -> None:
        """Adjust to wall time being set back: tasks after `after_sequence` keep their time left."""
        for holder in self._holders.values():
            if holder.until_ms and holder.sequence > after_sequence:
                holder.until_ms -= by_ms
        self._rebuild()

    def next_ms(self) -> int | None:
        return self.ends[0][0] if self.ends else None

    def _discard_obsolete(self) -> None:
        """Drop obsolete entries at the front, for which a leader would propose a log entry."""
        while self.ends:
            until_ms, key = self.ends[0]
            holder = self._holders.get(key)
            if holder is not None and holder.until_ms == until_ms:
                return
            heappop(self.ends)

    def release_expired(self, wall_now_ms: int) -> list[str]:
        freed: list[str] = []
        while self.ends and self.ends[0][0] <= wall_now_ms:
            at_ms, key = heappop(self.ends)
            holder = self._holders.get(key)
            if holder is not None and holder.until_ms == at_ms:
                del self._holders[key]
                freed.append(key)
        self._discard_obsolete()
        return freed

    def __iter__(self) -> Iterator[tuple[str, Holder]]:
        for key in sorted(self._holders):
            yield key, self._holders[key]
