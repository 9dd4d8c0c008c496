"""Which tasks were given a timestamp to start at, as opposed to a delay.

A step of the clocks moves the end of a delay but not a timestamp. Packed rows have no spare bit for
that distinction and there may be millions of such tasks, so it is kept as one bit per sequence
number.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

_BLOCK_BITS: Final = 512
_CHECKED_PER_NEW_BLOCK: Final = 2
"""More than one, so that obsolete blocks are dropped faster than new ones are added."""


class FixedStarts:
    """A set of sequences. Those of tasks that no longer wait are dropped lazily."""

    def __init__(self) -> None:
        self._blocks: dict[int, int] = {}
        """Bit masks by block number, in the order in which they are next checked."""

    def __contains__(self, sequence: int) -> bool:
        number, bit = divmod(sequence, _BLOCK_BITS)
        return bool(self._blocks.get(number, 0) >> bit & 1)

    def add(self, sequence: int, is_waiting: Callable[[int], bool]) -> None:
        """Add a sequence; `is_waiting` returns whether an earlier one is still needed."""
        number, bit = divmod(sequence, _BLOCK_BITS)
        if number not in self._blocks:
            for oldest in list(islice(self._blocks, _CHECKED_PER_NEW_BLOCK)):
                mask = self._blocks.pop(oldest)
                if any(map(is_waiting, _sequences(oldest, mask))):
                    self._blocks[oldest] = mask
        self._blocks[number] = self._blocks.get(number, 0) | 1 << bit

    def discard(self, sequence: int) -> None:
        number, bit = divmod(sequence, _BLOCK_BITS)
        if number in self._blocks:
            self._blocks[number] &= ~(1 << bit)

    def rows(self) -> Iterator[tuple[int, bytes]]:
        for number, mask in self._blocks.items():
            yield number, mask.to_bytes(_BLOCK_BITS // 8)

    def restore(self, rows: Iterable[tuple[int, bytes]]) -> None:
        self._blocks.update((number, int.from_bytes(mask)) for number, mask in rows)


def _sequences(number: int, mask: int) -> Iterator[int]:
    return (number * _BLOCK_BITS + bit for bit in range(mask.bit_length()) if mask >> bit & 1)
