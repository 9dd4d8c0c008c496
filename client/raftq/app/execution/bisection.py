"""Finds the items that make a batch function fail, by calling it again on halves of the batch."""

from collections.abc import Iterator, Sequence
from typing import Final, Generic, TypeVar

from raftq.app.errors import RetryLater
from raftq.app.errors.remote_error import type_name
from raftq.app.execution.run import is_kind_of
from raftq.app.tasks.batch import WrongBatchResult

T = TypeVar("T")
_FAILURES_PER_LEVEL: Final = 3


class Bisection(Generic[T]):
    """Yields the parts of a batch to call the function on. Report each call's outcome.

    A batch whose every call fails has probably met an outage rather than bad items. The search
    therefore stops after three consecutive failures per level of halving, which is 21 calls for 100
    items. A batch of n items never takes more than 2n - 1 calls.
    """

    def __init__(self, items: Sequence[T]) -> None:
        self._parts = [list(items)]
        self._budget = _FAILURES_PER_LEVEL * max((len(items) - 1).bit_length(), 1)
        self._failures = 0

    def __iter__(self) -> Iterator[list[T]]:
        while self._parts:
            yield self._parts.pop()

    def succeeded(self) -> None:
        self._failures = 0

    def repeat(self, part: list[T]) -> None:
        """Yield a part again, because its call never started."""
        self._parts.append(part)

    def failed(self, part: list[T], error_type: str) -> tuple[list[T], list[T]]:
        """Return the items that fail with this error, and those that the search gives up on.

        The latter may be good items, so their failure must not be final. Both lists are empty if
        the part was split.
        """
        if error_type == type_name(WrongBatchResult) or is_kind_of(RetryLater, error_type):
            return part, []  # These concern the whole call.
        self._failures += 1
        if len(part) > 1:
            middle = len(part) // 2
            self._parts += [part[middle:], part[:middle]]
        abandoned: list[T] = []
        if self._failures >= self._budget:
            abandoned = [item for each in self for item in each]
        return part if len(part) == 1 else [], abandoned
