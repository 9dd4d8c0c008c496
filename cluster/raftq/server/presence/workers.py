"""The workers that recently announced themselves to this leader, and the stacks they reported.

The list is not replicated, so an idle worker writes nothing to the log. A new leader receives all
announcements within `WORKER_ANNOUNCE_MS`. The workers' leases are in the state machine.
"""

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from heapq import nsmallest
from typing import Final, NamedTuple

from raftq.core.tasks.task import LEASED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.calls import AnnounceWorker
from raftq.protocol.options import WorkerDescription
from raftq.protocol.replies import Done, HeldTask, WorkerStatus
from raftq.protocol.stacks import SAMPLE_MS, LiveStack, ReportStacks, SampledAttempt, SharedStack

STACK_BYTES_MAX: Final = 16 * limits.MIB
"""Beyond this, the oldest reports are evicted."""
_STACKS_KEPT_MS: Final = 3 * SAMPLE_MS
_ROW_BYTES: Final = 500


class Workers:
    """The live workers. `now_ms` must be a monotonic clock."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._announced: OrderedDict[str, tuple[int, WorkerDescription]] = OrderedDict()
        """The time and content of each worker's last announcement, oldest first."""
        self.stacks = ReportedStacks(now_ms)

    def announce(self, call: AnnounceWorker) -> Done:
        """Record an announcement. The reply reports whether the worker joined or left."""
        self._expire()
        was_listed = self._announced.pop(call.worker, None) is not None
        if not call.is_leaving:
            self._announced[call.worker] = self._now_ms(), call.about
            if len(self._announced) > limits.WORKERS_LISTED_MAX:
                self._announced.popitem(last=False)
        return Done(was_listed == call.is_leaving)

    def descriptions(self) -> list[WorkerDescription]:
        self._expire()
        return [about for _, about in self._announced.values()]

    def statuses(
        self, held: Mapping[str, list[HeldTask]], after: str | None
    ) -> Iterator[WorkerStatus]:
        """Yield the workers that are live or hold leases, in name order, starting after `after`."""
        self._expire()
        for worker in sorted(name for name in {*self._announced, *held} if name > (after or "")):
            at_ms, about = self._announced.get(worker, (None, None))
            silent_ms = None if at_ms is None else self._now_ms() - at_ms
            tasks = held.get(worker, [])
            count = limits.TASKS_LISTED_PER_WORKER_MAX
            oldest = nsmallest(count, tasks, key=lambda task: task.leased_at_ms)
            yield WorkerStatus(worker, about, silent_ms, len(tasks), oldest)

    def _expire(self) -> None:
        oldest_ms = self._now_ms() - limits.WORKER_LISTED_MS
        while self._announced and next(iter(self._announced.values()))[0] < oldest_ms:
            self._announced.popitem(last=False)


class _Report(NamedTuple):
    at_ms: int
    size_bytes: int
    by_token: dict[int, tuple[SharedStack, SampledAttempt]]


class ReportedStacks:
    """The stacks that workers recently reported. A new leader soon receives them too.

    `now_ms` must be a monotonic clock.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._reports: OrderedDict[str, _Report] = OrderedDict()
        """By worker, oldest first."""
        self._size_bytes = 0

    def replace(self, call: ReportStacks) -> Done:
        if replaced := self._reports.pop(call.worker, None):
            self._size_bytes -= replaced.size_bytes
        by_token = {row.token: (stack, row) for stack in call.stacks for row in stack.attempts}
        size_bytes = _ROW_BYTES + sum(map(_size_bytes, call.stacks))
        self._reports[call.worker] = _Report(self._now_ms(), size_bytes, by_token)
        self._size_bytes += size_bytes
        self._evict()
        return Done(True)

    def sample_of(self, task: TaskRecord) -> tuple[SharedStack, SampledAttempt] | None:
        """Return the sample of a task's current attempt, if its worker has reported one."""
        self._evict()
        if task.state is not LEASED or task.lease is None:
            return None
        report = self._reports.get(task.lease.worker)
        sample = None if report is None else report.by_token.get(task.token)
        if sample is None:
            return None
        _, attempt = sample
        # The worker was authorized only for `attempt.queue`, so ignore a sample for another queue.
        return sample if attempt.queue == task.queue else None

    def live_stack(self, task: TaskRecord | None) -> LiveStack | None:
        if task is None or (sample := self.sample_of(task)) is None:
            return None
        stack, attempt = sample
        return LiveStack(attempt.steps, stack.place, stack.text, attempt.unchanged_ms)

    def _evict(self) -> None:
        oldest_ms = self._now_ms() - _STACKS_KEPT_MS
        while self._reports and (
            self._size_bytes > STACK_BYTES_MAX
            or next(iter(self._reports.values())).at_ms < oldest_ms
        ):
            self._size_bytes -= self._reports.popitem(last=False)[1].size_bytes


def _size_bytes(stack: SharedStack) -> int:
    strings = [stack.place, stack.text, *(step for row in stack.attempts for step in row.steps)]
    return _ROW_BYTES * (1 + len(stack.attempts)) + sum(map(sys.getsizeof, strings))
