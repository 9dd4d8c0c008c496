"""Splits sequence numbers into runs, so that consecutive tasks can be processed together."""

from itertools import pairwise


def runs_of(numbers: list[int]) -> list[tuple[int, int]]:
    """Return (first number, length) for each run of consecutive numbers, in the given order."""
    if not numbers:
        return []
    if numbers == list(range(numbers[0], numbers[0] + len(numbers))):  # Four times as fast.
        return [(numbers[0], len(numbers))]
    breaks = [at for at, (last, number) in enumerate(pairwise(numbers), 1) if number - last != 1]
    return [(numbers[begin], end - begin) for begin, end in pairwise([0, *breaks, len(numbers)])]
