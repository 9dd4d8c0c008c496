"""Limits leases while memory is short, so that started tasks finish before more of them start.

A waiting task is small, and grows once it records steps, emits items or fails. It is unknown in
advance which tasks will grow, so each queue gets a *window*: a task takes a place in it with its
lease, and keeps that place for as long as it holds such state. Plain tasks flow through the window,
while tasks that record steps and then sleep fill it.

A task that wakes up joins the end of its queue, where the tasks that are held back would block it
forever. The gate therefore scans for such tasks, and for those that a durable task waits for, and
has them leased first by a `ChosenLease`. Its own state is not replicated; see
docs/decisions/admission-control.md.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final, Literal, NamedTuple

from raftq.consensus.contract import Replica
from raftq.core.tasks.task import LEASED, READY, TaskRecord, has_progressed
from raftq.protocol import limits
from raftq.protocol.commands import WAITING, Requeue, RequeueItem
from raftq.protocol.errors import RaftqError
from raftq.protocol.versions import Since
from raftq.server.history.local import History

_ROUND_SECONDS: Final = 0.25
_BUSY_ROUND_SECONDS: Final = 0.02
_SCAN_TASKS: Final = 500
_SCAN_PAUSE_SECONDS: Final = 0.002
_TASK_GROWTH_FACTOR: Final = 8
"""The tasks in a window must fit into memory at this multiple of their usual size."""
_NO_OP: Final = Requeue([RequeueItem(limits.TOKEN_MAX)])


class _Allowance(NamedTuple):
    """What may be leased at a log index: the chosen tasks, or without any, tasks at the front."""

    applied_index: int
    tasks: int
    chosen: list[int]


@dataclass(eq=False, repr=False)
class LeaseGate:
    """Decides how many tasks of a queue the leader may lease."""

    _replica: Replica
    _memory_left: Callable[[int], int]
    """Returns the bytes that are free below a percentage of the memory limit."""
    _on_ready: Callable[[Iterable[str]], None]
    """Serves the lease calls that wait on some queues."""
    _history: History | None

    def __post_init__(self) -> None:
        self.is_active = False
        self._windows: defaultdict[str, dict[int, str]] = defaultdict(dict)
        """By queue and sequence number, each task's kind of place: awaited, started or fresh."""
        self._places: dict[str, Counter[str]] = {}  # By queue, the places taken of each kind.
        self._task_bytes: dict[str, int] = {}
        """By queue, a moving average of the size of its durable tasks."""
        self._allowances: dict[str, _Allowance] = {}
        self._candidates: dict[str, list[int]] = {}
        """By queue, the sequence numbers of the awaited and started tasks from the last scan."""
        self._runner: asyncio.Task[None] | None = None

    def check(self) -> None:
        """Measure the memory, and start the background work if it is short."""
        is_short = self._is_above(limits.MEMORY_SHORT_PERCENT)
        self.is_active = is_short and self._is_above(limits.MEMORY_WINDOW_PERCENT)
        if is_short and (self._runner is None or self._runner.done()):
            self._runner = asyncio.create_task(self._run())

    def stop(self) -> None:
        if self._runner is not None:
            self._runner.cancel()

    def allowance(self, queue: str) -> int:
        """Return how many tasks of a queue may be leased while the gate is active."""
        tasks = self._allowance(queue).tasks  # The next round serves this queue again.
        # There is little memory for the history's backlog, and a gap would stop the evictions.
        return 0 if self._history is not None and self._history.is_catching_up() else tasks

    def chosen(self, queue: str) -> list[int]:
        """Return the sequence numbers of those tasks, or none if they are the queue's front."""
        return self._allowance(queue).chosen

    def _allowance(self, queue: str) -> _Allowance:
        """Fill the free places of a queue's window, at most once for each log entry."""
        machine, index = self._replica.machine, self._replica.applied_index
        cached = self._allowances.get(queue)
        if cached is not None and cached.applied_index == index:
            return cached
        window = self._windows[queue]
        for sequence in list(window):
            if not self._keeps_place(machine.record_at(sequence)):
                del window[sequence]
        self._places[queue] = Counter(window.values())
        chosen = [
            task.sequence
            for task in map(machine.record_at, self._candidates.get(queue, ()))
            if task and task.state is READY and task.queue == queue and self._admit(task)
        ]
        front = machine.next_tasks(queue, limits.LEASE_WINDOW_TASKS)
        count = len(chosen) or len(list(takewhile(self._admit, front)))
        self._allowances[queue] = _Allowance(index, count, chosen)
        return self._allowances[queue]

    def _is_above(self, percent: int) -> bool:
        is_full = 100 * self._replica.machine.durable_bytes > percent * limits.DURABLE_BYTES_MAX
        return is_full or self._memory_left(percent) < 0

    def _window_size(self, queue: str) -> int:
        """Return how many tasks of each kind a queue's window admits, given the free memory."""
        is_very_short = self._is_above(limits.MEMORY_FLOOR_PERCENT)
        tasks_max = limits.FLOOR_WINDOW_TASKS if is_very_short else limits.LEASE_WINDOW_TASKS
        if mean_bytes := self._task_bytes.get(queue):
            free_bytes = self._memory_left(limits.MEMORY_FULL_PERCENT)
            tasks_that_fit = free_bytes // (_TASK_GROWTH_FACTOR * mean_bytes)
            return min(tasks_max, max(tasks_that_fit, limits.FINISHING_LEASES_MAX))
        return tasks_max

    def _kind(self, task: TaskRecord) -> Literal["awaited", "started", "fresh"]:
        """Each kind has its own places, because a parent keeps its place while its children run."""
        if self._replica.machine.is_awaited(task.id):
            return "awaited"
        return "started" if self._has_started(task) else "fresh"

    def _has_started(self, task: TaskRecord) -> bool:
        has_feed = task.sequence in self._replica.machine.feeds.by_sequence
        return bool(has_feed or task.history or task.progress or has_progressed(task))

    def _keeps_place(self, task: TaskRecord | None) -> bool:
        """Return whether a task stays in its window: it runs, or has started and will resume."""
        if task is None:
            return False
        if task.state not in WAITING:
            return task.state is LEASED
        wait = task.durable and task.durable.wait
        # If A waits for B and B waits for C, then B and C compete for the "awaited" places. B
        # releases its place, or tasks like B could fill them all and deadlock, as no C could run.
        is_waiting_child = wait and wait.tasks and self._replica.machine.is_awaited(task.id)
        return self._has_started(task) and not is_waiting_child

    def _has_memory_for(self, task: TaskRecord) -> bool:
        """Return whether memory allows a lease. Fresh (never started) tasks are stopped first."""
        kind = self._kind(task)
        if kind == "awaited" or has_progressed(task):
            return True  # It must run before its own steps, or those of its parent, can be freed.
        percent = limits.MEMORY_FRESH_PERCENT if kind == "fresh" else limits.MEMORY_FULL_PERCENT
        return self._memory_left(percent) >= 0

    def _needs_place(self, task: TaskRecord) -> bool:
        if task.sequence in self._windows[task.queue]:
            return False
        return not self._has_started(task) or self._is_above(limits.MEMORY_FLOOR_PERCENT)

    def _admit(self, task: TaskRecord) -> bool:
        """Return whether a task may be leased, and give it a place if it needs one."""
        if not self._has_memory_for(task):
            return False
        if self._needs_place(task):
            kind, places = self._kind(task), self._places[task.queue]
            if places[kind] >= self._window_size(task.queue):
                return False
            self._windows[task.queue][task.sequence] = kind
            places[kind] += 1
        return True

    async def _run(self) -> None:
        replica = self._replica
        while replica.is_leader and self._is_above(limits.MEMORY_SHORT_PERCENT):
            last_token = replica.machine.last_token
            with suppress(RaftqError):  # The next round repeats what has failed.
                await self._evict_outcomes()
                if self.is_active or (replica.machine.durable_bytes and not self._task_bytes):
                    await self._scan()
            self._serve_again()
            await asyncio.sleep(_BUSY_ROUND_SECONDS)
            if not self._candidates or replica.machine.last_token == last_token:
                await asyncio.sleep(_ROUND_SECONDS)
        for state in (self._windows, self._places, self._task_bytes, self._candidates):
            state.clear()
        self._serve_again()

    async def _evict_outcomes(self) -> None:
        """Evict finished tasks from memory: even unexpired ones, if the history has copies.

        Otherwise propose a no-op. Expired tasks are evicted only when a log entry is applied, and
        a leader that rejects every request for lack of memory appends none.
        """
        is_short = self._memory_left(limits.MEMORY_SHORT_PERCENT) < 0
        eviction = self._history.early_eviction() if is_short and self._history else None
        deadline = asyncio.get_running_loop().time() + limits.TIMEOUT_MS_DEFAULT / 1_000
        await self._replica.propose(eviction or _NO_OP, deadline)

    def _is_upgraded(self) -> bool:
        return self._replica.machine.entry_version >= Since.MEMORY_COMMANDS

    def _serve_again(self) -> None:
        self.check()
        queues, self._allowances = self._allowances, {}
        self._on_ready(queues)

    async def _scan(self) -> None:
        """Measure the durable tasks, and find a window of each kind that may pass the backlog."""
        await self._replica.between_entries()
        found: defaultdict[str, dict[int, None]] = defaultdict(dict)
        counts: Counter[tuple[str, str]] = Counter()
        tasks = self._replica.machine.active_tasks()
        while part := list(islice(tasks, _SCAN_TASKS)):
            for task in filter(None, part):
                queue = task.queue
                if task.durable is not None:
                    size_bytes = task.durable.size_bytes
                    mean_bytes = self._task_bytes.get(queue, size_bytes)
                    self._task_bytes[queue] = (15 * mean_bytes + size_bytes) // 16
                if task.state is not READY or (kind := self._kind(task)) == "fresh":
                    continue
                has_place = task.sequence in self._windows[queue]
                is_wanted = has_place or counts[queue, kind] < limits.LEASE_WINDOW_TASKS
                if is_wanted and self._has_memory_for(task):
                    found[queue][task.sequence] = None
                    counts[queue, kind] += 1
            await asyncio.sleep(_SCAN_PAUSE_SECONDS)
            await self._replica.between_entries()
        if self._is_upgraded():
            self._candidates = {queue: list(sequences) for queue, sequences in found.items()}
