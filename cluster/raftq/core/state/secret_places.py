"""The secret arguments that workers have marked in the calls of unfinished and dead tasks."""

from collections.abc import Iterable
from typing import Final

from raftq.protocol.history import Places, bounded_places

_TASK_BYTES: Final = 200
_PLACE_BYTES: Final = 60


class SecretPlaces:
    """The marks are kept apart from the payloads, whose checksums identify retried enqueues."""

    def __init__(self) -> None:
        self.by_sequence: dict[int, Places] = {}
        self.size_bytes = 0

    def add(self, sequence: int, places: Places) -> bool:
        """Add to the places of a task, and return whether that changed them."""
        old = self.by_sequence.get(sequence, ())
        new = self.by_sequence[sequence] = bounded_places([*old, *places])
        self.size_bytes += _size_bytes(new) - _size_bytes(old)
        return new != old

    def take(self, sequences: Iterable[int]) -> dict[int, Places]:
        """Remove and return the places of those tasks that have any."""
        taken = {x: self.by_sequence.pop(x) for x in sequences if x in self.by_sequence}
        self.size_bytes -= sum(map(_size_bytes, taken.values()))
        return taken


def _size_bytes(places: Places) -> int:
    sizes = [_PLACE_BYTES + len(str(place).encode()) for place in places]
    return _TASK_BYTES + sum(sizes) if places else 0
