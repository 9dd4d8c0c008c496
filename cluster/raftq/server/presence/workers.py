"""The workers that recently announced themselves to this leader.

The list is not replicated, so an idle worker writes nothing to the log. A new leader receives all
announcements within `WORKER_ANNOUNCE_MS`. The workers' leases are in the state machine.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from heapq import nsmallest

from raftq.protocol import limits
from raftq.protocol.calls import AnnounceWorker
from raftq.protocol.options import WorkerDescription
from raftq.protocol.replies import Done, HeldTask, WorkerStatus
from raftq.server.presence.stacks import ReportedStacks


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
