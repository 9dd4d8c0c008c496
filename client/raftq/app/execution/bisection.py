"""Finds the items that make a batch function fail, by calling it again on halves of the batch."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, Generic, TypeVar

from raftq.app.errors import RetryLater, TimeLimitExceeded
from raftq.app.errors.remote_error import type_name
from raftq.app.execution.run import is_kind_of
from raftq.app.tasks.batch import WrongBatchResult

T = TypeVar("T")
_FAILURES_BEFORE_PROBING: Final = 3
"""The whole batch and both of its halves."""
_FAILURES_MAX: Final = 21
_PROBE_STEP: Final = (5**0.5 - 1) / 2
"""Multiples of the golden ratio cover a batch evenly, and match no periodic pattern of items."""


class Bisection(Generic[T]):
    """Yields the parts of a batch to call the function on. Report each call's outcome.

    If both halves fail, the cause is either bad items in each of them or an outage. The search then
    probes single items from all over the batch. One call that succeeds rules out an outage, and the
    halving continues until every bad item has failed alone. If none of the first 21 calls succeeds,
    the search gives up. A batch of n items never takes more than 2n - 1 calls.

    An outage may also start during the search. If it makes calls hang, so many of them would take
    hours. A call that exceeds its time limit therefore makes the search suspect an outage again.
    """

    def __init__(self, items: Sequence[T]) -> None:
        self._parts = deque([list(items)])
        self._suspects_outage = True
        self._failures = 0
        """The calls that have failed since the search last began to suspect an outage."""
        self._probes = 0

    def __iter__(self) -> Iterator[list[T]]:
        while self._parts:
            is_probing = self._failures >= _FAILURES_BEFORE_PROBING
            yield [self._take_probe()] if is_probing else self._parts.popleft()

    def _take_probe(self) -> T:
        """Remove one item to run alone, as a test for an outage. Probes cover all parts evenly."""
        self._probes += 1
        fraction = (self._probes * _PROBE_STEP) % 1  # Golden-ratio steps: 0.62, 0.24, 0.85, …
        position = int(fraction * sum(map(len, self._parts)))
        part_index = 0
        while position >= len(self._parts[part_index]):
            position -= len(self._parts[part_index])
            part_index += 1
        item = self._parts[part_index].pop(position)
        if not self._parts[part_index]:
            del self._parts[part_index]
        return item

    def succeeded(self) -> None:
        self._suspects_outage, self._failures = False, 0

    def repeat(self, part: list[T]) -> None:
        """Yield a part again, because its call never started."""
        self._parts.appendleft(part)

    def failed(self, part: list[T], error_type: str) -> tuple[list[T], list[T]]:
        """Return the items that fail with this error, and those that the search gives up on.

        The latter may be good items, so their failure must not be final. Both lists are empty if
        the part was split.
        """
        if error_type == type_name(WrongBatchResult) or is_kind_of(RetryLater, error_type):
            return part, []  # These concern the whole call.
        if is_kind_of(TimeLimitExceeded, error_type):
            self._suspects_outage = True
        if self._suspects_outage:
            self._failures += 1
        if len(part) > 1:
            middle = len(part) // 2
            self._parts += [part[:middle], part[middle:]]
        abandoned: list[T] = []
        if self._failures >= _FAILURES_MAX:
            abandoned = [item for part in self._parts for item in part]
            self._parts.clear()
        return part if len(part) == 1 else [], abandoned
