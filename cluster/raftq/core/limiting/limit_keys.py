"""The limit keys of `OldParking`, which applies to log entries before version 12.

A limit is checked only when a task is about to be leased. If its key has no free slot or token, the
task is *parked*: it leaves its line, so that it does not block the tasks behind it, and waits here
in a heap per key and queue. Unparking makes it ready again, and the next lease checks it again.

No parked task is stranded, because of this invariant: *while a key admits a task, every queue with
parked tasks of that key also has a ready one*. Parking cannot break it, because the key admits
nothing at that moment. The caller restores it in the two other cases, by making the unparked tasks
ready:

- The key starts to admit tasks because a lease ended (`release`, then `unpark`), a token became
  available (`wakes.pop_due`, then `unpark`), or the limit changed (`set`, then `unpark_free`). A
  timer is armed whenever tasks are parked and there is no token.
- A ready task of the key leaves its line, because it is leased (`take`) or for any other reason.
  The caller then calls `unpark_next`.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from raftq.core.queues.number_heap import NumberHeap
from raftq.core.queues.timers import KeyedTimers
from raftq.core.queues.token_bucket import Bucket, bucket_of
from raftq.core.tasks.id_table import SEQUENCE_BITS, SEQUENCE_MAX
from raftq.protocol import limits
from raftq.protocol.options import KeyLimit
from raftq.protocol.replies import LimitStatus
from raftq.protocol.task_limits import NO_LIMIT


class LimitRow(NamedTuple):
    """A key's limit as stored in a dump. Its leased and parked tasks are derived on load."""

    key: str
    limit: KeyLimit
    level: int
    """The level of the token bucket, or 0 if the limit has no rate."""
    level_at_ms: int
    wake_ms: int


class _KeyState:
    __slots__ = ("bucket", "leased", "limit", "parked")

    def __init__(self) -> None:
        self.limit = NO_LIMIT
        self.leased = 0
        self.bucket: Bucket | None = None
        self.parked: dict[str, NumberHeap] = {}
        """A non-empty heap per queue of (priority, sequence), packed into one integer."""

    def admits(self, now_ms: int, *, needs_token: bool = True) -> bool:
        limit = self.limit
        if limit.concurrency is not None and self.leased >= limit.concurrency:
            return False
        if not needs_token or self.bucket is None or limit.rate is None:
            return True
        return self.bucket.admits(limit.rate, now_ms)

    def free(self, now_ms: int, at_most: int) -> int:
        limit = self.limit
        if limit.concurrency is not None:
            at_most = min(at_most, limit.concurrency - self.leased)
        if self.bucket is not None and limit.rate is not None:
            at_most = min(at_most, self.bucket.tokens(limit.rate, now_ms))
        return max(0, at_most)

    def unpark_first(self, queue: str) -> int:
        parked = self.parked[queue]
        sequence = parked.pop() & SEQUENCE_MAX
        if not parked:
            del self.parked[queue]
        return sequence


class LimitKeys:
    """All limit keys that have a limit or are in use. All timestamps are wall time."""

    def __init__(self) -> None:
        self._keys: dict[str, _KeyState] = {}
        self.wakes = KeyedTimers[str]()
        """When the keys whose parked tasks wait for a token get their next one. Call `unpark` for
        each key that is due."""
        self._limit_count = 0

    def admits(self, key: str, now_ms: int, *, needs_token: bool = True) -> bool:
        state = self._keys.get(key)
        return state is None or state.admits(now_ms, needs_token=needs_token)

    def concurrency(self, key: str) -> int | None:
        state = self._keys.get(key)
        return None if state is None else state.limit.concurrency

    def take(self, key: str, now_ms: int, *, needs_token: bool = True) -> None:
        """Count a new lease, which the key must admit. Call `unpark_next` afterwards."""
        state = self._state(key)
        state.leased += 1
        if needs_token and state.bucket is not None and state.limit.rate is not None:
            state.bucket.take(state.limit.rate, now_ms)
            self._arm(key, state, now_ms)

    def release(self, key: str) -> None:
        """Count the end of a lease. Call `unpark` afterwards."""
        state = self._keys[key]
        assert state.leased, f"more leases of {key} end than began"
        state.leased -= 1
        self._clean_up(key, state)

    def count_leased(self, key: str) -> None:
        """Count a leased task from a dump, without taking a token."""
        self._state(key).leased += 1

    def _state(self, key: str) -> _KeyState:
        state = self._keys.get(key)
        if state is None:
            state = self._keys[key] = _KeyState()
        return state

    def _clean_up(self, key: str, state: _KeyState) -> None:
        if state.parked:
            return
        if self.wakes.heap:
            self.wakes.disarm(key)
        if not state.leased and state.limit == NO_LIMIT:
            del self._keys[key]

    def park(self, key: str, queue: str, priority: int, sequence: int, now_ms: int) -> None:
        state = self._state(key)
        parked = state.parked.get(queue)
        if parked is None:
            parked = state.parked[queue] = NumberHeap()
        parked.push(priority << SEQUENCE_BITS | sequence)
        self._arm(key, state, now_ms)

    def remove_parked(self, key: str, queue: str, priority: int, sequence: int) -> None:
        state = self._keys[key]
        parked = state.parked[queue]
        parked.remove(priority << SEQUENCE_BITS | sequence)
        if not parked:
            del state.parked[queue]
            self._clean_up(key, state)

    def unpark_free(self, key: str, now_ms: int) -> list[int]:
        """Remove and return, from each queue, as many parked tasks as the key admits now.

        The limit per queue is `PARKED_PER_COMMAND_MAX`. The rest are unparked as these are leased.
        """
        return self.unpark(key, now_ms, limits.PARKED_PER_COMMAND_MAX)

    def unpark(self, key: str, now_ms: int, at_most: int = 1) -> list[int]:
        """Unpark the first tasks of each queue, in order of their names, if the key admits any."""
        state = self._keys.get(key)
        if state is None or not state.parked:
            return []
        count = state.free(now_ms, at_most)
        unparked = [
            state.unpark_first(queue)
            for queue in sorted(state.parked)
            for _ in range(min(count, len(state.parked[queue])))
        ]
        self._clean_up(key, state)
        return unparked

    def unpark_next(self, key: str, queue: str, now_ms: int) -> list[int]:
        """Remove and return the first parked task of a queue, if the key admits it.

        It replaces a ready task that was leased, cancelled, expired, rescheduled or moved.
        """
        state = self._keys.get(key)
        if state is None or queue not in state.parked or not state.admits(now_ms):
            return []
        unparked = [state.unpark_first(queue)]
        self._clean_up(key, state)
        return unparked

    def _arm(self, key: str, state: _KeyState, now_ms: int) -> None:
        """Arm the timer for the next token if parked tasks wait for one, or else disarm it."""
        wake_ms = None
        if state.parked and state.bucket is not None and state.limit.rate is not None:
            next_ms = state.bucket.next_ms(state.limit.rate, now_ms)
            wake_ms = next_ms if next_ms > now_ms else None
        self.wakes.set(key, wake_ms)

    def set_back(self, by_ms: int) -> None:
        """Adjust to wall time being set back, keeping the time until each next token."""
        for key, state in self._keys.items():
            if state.bucket is not None:
                state.bucket.set_back(by_ms)
            if wake_ms := self.wakes.get(key):
                self.wakes.set(key, (wake_ms - by_ms) or None)

    def set(self, key: str, limit: KeyLimit, now_ms: int) -> bool:
        """Set a limit, or remove it with `NO_LIMIT`, and return whether it changed.

        Call `unpark_free` afterwards.
        """
        state = self._state(key)
        old, state.limit = state.limit, limit
        self._limit_count += (limit != NO_LIMIT) - (old != NO_LIMIT)
        state.bucket = bucket_of(state.bucket, old.rate, limit.rate, now_ms)
        self._arm(key, state, now_ms)
        self._clean_up(key, state)
        return limit != old

    def is_set(self, key: str) -> bool:
        state = self._keys.get(key)
        return state is not None and state.limit != NO_LIMIT

    @property
    def is_full(self) -> bool:
        return self._limit_count >= limits.LIMITS_MAX

    @property
    def has_parked_tasks(self) -> bool:
        return any(state.parked for state in self._keys.values())

    def status(self, key: str) -> LimitStatus:
        state = self._keys.get(key) or _KeyState()
        parked = sum(len(heap) for heap in state.parked.values())
        return LimitStatus(key, state.limit, state.leased, parked)

    def statuses(self) -> list[LimitStatus]:
        return [self.status(key) for key in sorted(self._keys)]

    def rows(self) -> Iterator[LimitRow]:
        for key in sorted(self._keys):
            state = self._keys[key]
            if state.limit != NO_LIMIT:
                bucket = state.bucket or Bucket(0, 0)
                yield LimitRow(
                    key, state.limit, bucket.level, bucket.at_ms, self.wakes.get(key) or 0
                )

    def restore(self, rows: Iterable[LimitRow]) -> None:
        """Restore the rows of a dump, after the leased and parked tasks."""
        for row in rows:
            state = self._state(row.key)
            state.limit = row.limit
            if row.limit.rate is not None:
                state.bucket = Bucket(row.level, row.level_at_ms)
            self.wakes.set(row.key, row.wake_ms or None)
            self._limit_count += 1
