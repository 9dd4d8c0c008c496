"""Sorts a set of subtasks, whose own order depends on memory addresses and differs in a replay."""

from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary


class SubtaskOrder:
    """Orders the subtasks of one run by when each called its first operation."""

    def __init__(self) -> None:
        self._first_call_numbers: Final = WeakKeyDictionary[object, int]()

    def on_called(self, subtask: object, call_number: int) -> None:
        """Remember the number of a subtask's call, if that is the subtask's first call."""
        self._first_call_numbers.setdefault(subtask, call_number)

    def sort_if_set(self, awaitables: Iterable[Any]) -> list[Any]:
        """Return awaitables as a list, in an order that every replay repeats.

        A set is sorted by when each subtask called its first operation, and subtasks that have
        called none come first. Any other iterable keeps its own order.
        """
        if isinstance(awaitables, set | frozenset):
            return sorted(awaitables, key=lambda subtask: self._first_call_numbers.get(subtask, -1))
        return list(awaitables)
