"""The limits of tasks in log entries before version 12, whose effects must never change.

Only a task's own limit key applies, and parked tasks start by priority and age.
"""

from collections.abc import Callable, Iterable

from raftq.core.limiting.limit_keys import LimitKeys
from raftq.core.tasks.task import (
    TaskRecord,
    is_parked,
    is_resuming,
    limit_key_of,
    line_number_of,
)
from raftq.protocol.options import KeyLimit
from raftq.protocol.task_limits import SetOverride


def _counted_key(task: TaskRecord) -> str | None:
    """Return a task's limit key, unless the task is in its check queue."""
    is_checked = task.extras is not None and task.extras.home.queue is not None
    return None if is_checked else limit_key_of(task)


class OldParking:
    """It has those methods of `Limiter` that the commands use, and takes the same callbacks."""

    def __init__(
        self,
        *,
        now_ms: Callable[[], int],
        unpark: Callable[[int], None],
        spend: Callable[[int], None],
    ) -> None:
        self.keys = LimitKeys()
        self._now_ms = now_ms
        self._unpark = unpark
        self._spend = spend

    def _unpark_all(self, line_numbers: Iterable[int]) -> None:
        for line_number in line_numbers:
            self._unpark(line_number)

    def limits_names_in(self, _queue: str, /) -> bool:
        return False

    def counts(self, task: TaskRecord) -> bool:
        return limit_key_of(task) is not None

    def is_set(self, key: str) -> bool:
        return self.keys.is_set(key)

    def overrides_in(self, _queue: str, /) -> list[SetOverride]:
        return []

    def is_limited(self, task: TaskRecord) -> bool:
        return self.keys.is_set(limit_key_of(task) or "")

    def has_concurrency_limit(self, task: TaskRecord) -> bool:
        return self.keys.concurrency(limit_key_of(task) or "") is not None

    def must_wait(self, task: TaskRecord, *, is_front: bool) -> bool:
        del is_front  # Any task may overtake parked ones.
        key, needs_token = _counted_key(task), not is_resuming(task)
        return not (key is None or self.keys.admits(key, self._now_ms(), needs_token=needs_token))

    def delegate_ahead_of(self, _task: TaskRecord, /) -> int:
        return 0

    def reserving_delegate(self, _task: TaskRecord, /) -> int:
        return 0

    def parking_costs_turn(self, _task: TaskRecord, /) -> bool:
        return False

    def leasable_after_delegates(self, _queue: str, /) -> int:
        return 0

    def claim_against(self, _task: TaskRecord, _in_turn: TaskRecord, /) -> None:
        return None

    def end_reservations_of(self, _queue: str, /) -> None:
        pass

    def park(self, task: TaskRecord, _claim: object = None, /) -> None:
        key, number = limit_key_of(task) or "", line_number_of(task)
        self.keys.park(key, task.queue, task.priority, number, self._now_ms())

    def remove(self, task: TaskRecord) -> None:
        if is_parked(task):
            key = limit_key_of(task) or ""
            self.keys.remove_parked(key, task.queue, task.priority, line_number_of(task))
        else:
            self._unpark_next(task)

    def hand_over(self, task: TaskRecord) -> None:
        self.remove(task)

    def _unpark_next(self, task: TaskRecord) -> None:
        if (key := limit_key_of(task)) is not None:
            self._unpark_all(self.keys.unpark_next(key, task.queue, self._now_ms()))

    def take(self, task: TaskRecord, *, needs_token: bool) -> None:
        if (key := _counted_key(task)) is not None:
            self.keys.take(key, self._now_ms(), needs_token=needs_token)
            self._unpark_next(task)

    def release(self, task: TaskRecord) -> None:
        if (key := _counted_key(task)) is not None:
            self.keys.release(key)
            self._unpark_all(self.keys.unpark(key, self._now_ms()))

    def release_without_unparking(self, _task: TaskRecord, /) -> bool:
        return False

    def set_limit(self, key: str, limit: KeyLimit) -> bool:
        """Return whether the limit changed. If so, hash that and call `after_change`."""
        return self.keys.set(key, limit, self._now_ms())

    def after_change(self, key: str) -> None:
        self._unpark_all(self.keys.unpark_free(key, self._now_ms()))

    def next_ms(self) -> int | None:
        return self.keys.wakes.next_ms()

    def advance(self) -> None:
        while (key := self.keys.wakes.pop_due(self._now_ms())) is not None:
            self._unpark_all(self.keys.unpark(key, self._now_ms()))
            self._spend(0)

    def set_back(self, by_ms: int) -> None:
        self.keys.set_back(by_ms)
