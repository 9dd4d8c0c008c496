"""Retention of finished tasks with their results and errors, and the ids of evicted tasks.

An evicted task leaves a tombstone, so that retried requests still get the right response.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush, nsmallest
from itertools import chain, islice, takewhile
from typing import Final

from raftq.core.tasks import packed_outcomes
from raftq.core.tasks.task import TaskRecord
from raftq.protocol import limits

_ATTEMPT_BYTES: Final = 250
"""The memory of an attempt, in addition to its error."""


class KeptOutcomes:
    """Done, cancelled and expired tasks, bounded by age, count and the size of results and errors.

    Tasks with the default retention are in a FIFO queue, and those with a custom TTL are in a heap.
    The count limit never evicts a recent outcome: at full speed it is reached within seconds, and a
    retried enqueue would then run its task again. The count and size limits evict from the FIFO
    queue first.

    The FIFO queue has three parts. Tasks are added and evicted as objects at its ends, and most of
    them are in the packed blocks in between.
    """

    def __init__(self, blocks: packed_outcomes.PackedOutcomes) -> None:
        self._oldest: deque[TaskRecord] = deque()
        """Empty only if the whole FIFO queue is."""
        self._blocks = blocks
        self._newest: list[TaskRecord] = []
        self._block_size = packed_outcomes.OUTCOMES_PER_BLOCK
        self._pack_at = self._block_size + packed_outcomes.NEWEST_AS_OBJECTS
        self.can_pack = False
        """Whether enough new tasks have accumulated for `pack_block`."""
        self._timed: list[tuple[int, int, TaskRecord]] = []
        """A heap of (eviction time, sequence, task)."""
        self.result_bytes = 0

    def __len__(self) -> int:
        return len(self._oldest) + self._blocks.retained + len(self._newest) + len(self._timed)

    def usual(self) -> Iterator[tuple[int, int | None]]:
        """Yield (sequence, `retained_since_ms`) for the FIFO queue, oldest first."""
        yield from ((task.sequence, task.retained_since_ms) for task in self._oldest)
        yield from self._blocks.retentions()
        yield from ((task.sequence, task.retained_since_ms) for task in self._newest)

    def timed(self) -> Iterator[tuple[int, TaskRecord]]:
        """Yield (eviction time, task) for the tasks with a custom TTL, earliest first."""
        return ((at_ms, task) for at_ms, _, task in sorted(self._timed, key=lambda row: row[:2]))

    def add(
        self,
        tasks: Iterable[TaskRecord],
        keep_ms: int = limits.RESULT_RETENTION_MS,
        since_ms: int | None = None,
    ) -> None:
        """Retain unneeded tasks for `keep_ms` after they finished. `since_ms` is the lease time."""
        is_usual = keep_ms == limits.RESULT_RETENTION_MS
        for task in tasks:
            task.is_kept = True
            task.retained_since_ms = since_ms
            if task.result is not None:
                self.result_bytes += len(task.result)
            if task.progress or task.history:
                self.result_bytes += detail_bytes(task)
            if is_usual:
                self._newest.append(task)
            else:
                heappush(self._timed, (task.finished_at_ms + keep_ms, task.sequence, task))
        self.can_pack = len(self._newest) >= self._pack_at
        if not self._oldest:
            self._refill()

    def pack_block(self) -> None:
        """Pack one block. A reference to one of its tasks then refers to a copy."""
        self._blocks.push(self._take_block())

    def _take_block(self) -> list[TaskRecord]:
        tasks = self._newest[: self._block_size]
        del self._newest[: self._block_size]
        self.can_pack = len(self._newest) >= self._pack_at
        return tasks

    def _refill(self) -> None:
        """Move the next tasks to the front of the FIFO queue, if that is empty."""
        while self._blocks.retained and not self._oldest:
            self._oldest.extend(self._blocks.pop())
        if self._newest and not self._oldest:
            self._oldest.extend(self._take_block())

    def restore_timed(self, at_ms: int, task: TaskRecord) -> None:
        self.result_bytes += outcome_bytes(task)
        heappush(self._timed, (at_ms, task.sequence, task))

    def remove(self, task: TaskRecord) -> None:
        """Stop retaining one task, which must be an object. This scans all outcomes."""
        self.result_bytes -= outcome_bytes(task)
        if task in self._oldest:
            self._oldest.remove(task)
            self._refill()
        elif task in self._newest:
            self._newest.remove(task)
            self.can_pack = len(self._newest) >= self._pack_at
        elif not self._blocks.remove(task):
            self._timed = [row for row in self._timed if row[2] is not task]
            heapify(self._timed)

    def set_back(self, to_ms: int, by_ms: int) -> None:
        """Shift the eviction of tasks that finished after `to_ms`, before shifting the tasks."""
        self._timed = [
            (max(at_ms - by_ms, 0) if task.finished_at_ms > to_ms else at_ms, sequence, task)
            for at_ms, sequence, task in self._timed
        ]
        heapify(self._timed)

    def next_ms(self) -> int | None:
        if not self._oldest:
            return self._timed[0][0] if self._timed else None
        usual_ms = self._oldest[0].finished_at_ms + limits.RESULT_RETENTION_MS
        return min(usual_ms, self._timed[0][0]) if self._timed else usual_ms

    def pop_old(self, wall_now_ms: int, count_max: int, kept_max: int) -> list[TaskRecord]:
        """Remove and return up to `count_max` outcomes that exceed one of the bounds."""
        kept, timed = self._oldest, self._timed
        excess = len(kept) + self._blocks.retained + len(self._newest) + len(timed) - kept_max
        popped: list[TaskRecord] = []
        while len(popped) < count_max and (kept or timed):
            if timed and timed[0][0] <= wall_now_ms:
                task = heappop(timed)[2]
            else:
                task = kept[0] if kept else timed[0][2]
                age_ms = wall_now_ms - task.finished_at_ms
                is_one_too_many = len(popped) < excess
                if not (
                    (kept and age_ms >= limits.RESULT_RETENTION_MS)
                    or (is_one_too_many and age_ms >= limits.RETRY_MEMORY_MS)
                    or self.result_bytes > limits.RESULT_BYTES_KEPT_MAX
                ):
                    break
                _ = kept.popleft() if kept else heappop(timed)
                if not kept:
                    self._refill()
            self.result_bytes -= outcome_bytes(task)
            popped.append(task)
        return popped

    def pop_finished(
        self, after_ms: Callable[[str], int], until_ms: int, count_max: int
    ) -> list[TaskRecord]:
        """Remove and return up to `count_max` outcomes that finished after their queue's time.

        Earlier ones are skipped and keep their order, so they still expire on time. Those that
        finished after `until_ms` stay, and the first of them ends the search of the FIFO queue.
        """
        popped = self._pop_from_fifo(after_ms, until_ms, count_max)
        if len(popped) < count_max:
            due = [x for x in self._timed if after_ms(x[2].queue) < x[2].finished_at_ms <= until_ms]
            if timed := {x: task for _, x, task in nsmallest(count_max - len(popped), due)}:
                self._timed = [row for row in self._timed if row[1] not in timed]
                heapify(self._timed)
                popped += timed.values()
        self.result_bytes -= sum(map(outcome_bytes, popped))
        return popped

    def _pop_from_fifo(
        self, after_ms: Callable[[str], int], until_ms: int, count_max: int
    ) -> list[TaskRecord]:
        def outside_blocks(tasks: Iterable[TaskRecord]) -> Iterator[tuple[int, int, int]]:
            later = (task for task in tasks if task.finished_at_ms > after_ms(task.queue))
            return ((0, task.sequence, task.finished_at_ms) for task in later)

        in_blocks = self._blocks.finished_after(after_ms)
        rows = chain(outside_blocks(self._oldest), in_blocks, outside_blocks(self._newest))
        old_rows = islice(takewhile(lambda row: row[2] <= until_ms, rows), count_max)
        block_of = {sequence: block for block, sequence, _ in old_rows}
        popped = [task for task in self._oldest if task.sequence in block_of]
        for block in dict.fromkeys(filter(None, block_of.values())):
            popped += self._blocks.take(block, block_of)
        popped += [task for task in self._newest if task.sequence in block_of]
        self._oldest = deque(task for task in self._oldest if task.sequence not in block_of)
        self._newest = [task for task in self._newest if task.sequence not in block_of]
        self.can_pack = len(self._newest) >= self._pack_at
        self._refill()
        return popped


def attempt_bytes(task: TaskRecord) -> int:
    """Return the memory that a task's unsuccessful attempts take."""
    return sum([_ATTEMPT_BYTES + len(attempt.error) for attempt in task.history or ()])


def outcome_bytes(task: TaskRecord) -> int:
    """Return a task's retained size, including its errors, which can be as large as a result."""
    size = 0 if task.result is None else len(task.result)
    return size + detail_bytes(task) if task.progress or task.history else size


def detail_bytes(task: TaskRecord) -> int:
    """Return the size of a task's progress and errors."""
    return len(task.progress or b"") + sum([len(attempt.error) for attempt in task.history or ()])


GENERATION: Final = limits.FORGOTTEN_KEPT_MAX // 2


class EvictedIds:
    """The ids of recently evicted tasks, which distinguish them from tasks that never existed.

    Only the random half of each UUIDv7 is stored, in one of two generations. When the young
    generation is full, the old one is dropped, so at least the newest `GENERATION` ids are known.
    """

    def __init__(self) -> None:
        self._young: set[int] = set()
        self._old: set[int] = set()

    def add(self, task_ids: Sequence[bytes]) -> None:
        numbers = [int.from_bytes(task_id[8:]) for task_id in task_ids]
        while numbers:
            if len(self._young) >= GENERATION:
                self._young, self._old = set(), self._young
            free = GENERATION - len(self._young)
            self._young.update(numbers[:free])
            del numbers[:free]

    def __bool__(self) -> bool:
        return bool(self._young or self._old)

    def __contains__(self, task_id: bytes) -> bool:
        number = int.from_bytes(task_id[8:])
        return number in self._young or number in self._old

    def rows(self) -> tuple[list[int], list[int]]:
        return sorted(self._young), sorted(self._old)

    def restore(self, young: list[int], old: list[int]) -> None:
        self._young.update(young)
        self._old.update(old)
