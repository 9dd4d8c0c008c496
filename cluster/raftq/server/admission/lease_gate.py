"""Limits leases while memory is short, so that started tasks finish before more of them start.

A waiting task is small, and grows once it records steps, emits items or fails. It is unknown in
advance which tasks will grow, so each queue gets a *window*: a task takes a place in it with its
lease, and keeps that place for as long as it holds such state. Plain tasks flow through the window,
while tasks that record steps and then sleep fill it.

A task that wakes up joins the end of its queue, where the tasks that are held back would block it
forever. So do a task whose parents have finished, and the follow-ups that must run before another
fan-out fits. The gate has such tasks, and those that a durable task waits for, leased first by a
`ChosenLease`. Its own state is not replicated; see docs/decisions/admission-control.md.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, Literal, NamedTuple, TypeAlias

from raftq.consensus.contract import Replica
from raftq.core.tasks.task import LEASED, READY, TaskRecord, has_progressed, is_parked
from raftq.protocol import limits
from raftq.protocol.commands import WAITING, Command, FreeSlots, Requeue, RequeueItem
from raftq.protocol.errors import RaftqError
from raftq.protocol.replies import Reason
from raftq.protocol.versions import Since
from raftq.server.admission.memory_advice import memory_advice
from raftq.server.admission.working_room import Purpose, WorkingRoom
from raftq.server.history.local import History

_ROUND_SECONDS: Final = 0.25
_BUSY_ROUND_SECONDS: Final = 0.02
_HISTORY_POLL_SECONDS: Final = 0.005
_SCAN_TASKS: Final = 2_000
_SCAN_PAUSE_SECONDS: Final = 0.002
_TASK_GROWTH_FACTOR: Final = 8
"""The tasks in a window must fit into memory at this multiple of their usual size."""
_NO_OP: Final = Requeue([RequeueItem(limits.TOKEN_MAX)])

_Kind: TypeAlias = Literal["awaited", "started", "dependent", "newest", "fresh", "passing"]
"""Each kind has its own places, because a parent keeps its place while its children run. A passing
task needs no place, and is in the window only until it is leased."""


class _Allowance(NamedTuple):
    """What may be leased at a log index: the chosen tasks, or without any, tasks at the front."""

    applied_index: int
    tasks: int
    chosen: list[int]


class LeaseGate:
    """Decides how many tasks of a queue the leader may lease."""

    def __init__(
        self,
        replica: Replica,
        room: WorkingRoom,
        history: History | None,
        *,
        memory_left: Callable[[int], int],
        on_ready: Callable[[Iterable[str]], None],
    ) -> None:
        self._replica = replica
        self._memory_left = memory_left
        """Returns the bytes that are free below a percentage of the memory limit."""
        self._room = room
        self._on_ready = on_ready
        """Serves the lease calls that wait on some queues."""
        self._history = history

        self.is_active = False
        self._windows: defaultdict[str, dict[int, _Kind]] = defaultdict(dict)
        """By queue and sequence number, each task's kind of place."""
        self._places: dict[str, Counter[_Kind]] = {}  # By queue, the places taken of each kind.
        self._placed_token: int | None = None
        """The newest lease whose task has got its place, or None before the first allowance."""
        self._task_bytes: dict[str, int] = {}
        """By queue, a moving average of the size of its durable tasks."""
        self._allowances: dict[str, _Allowance] = {}
        self._candidates: dict[str, list[int]] = {}
        """By queue, the sequence numbers of the tasks from the last scan that may pass the rest."""
        self._newest: dict[str, dict[int, None]] = {}
        """By crowded queue, the sequence numbers of its `NewestTasks`."""
        self._runner: asyncio.Task[None] | None = None
        self._history_timer: asyncio.TimerHandle | None = None

    def check(self) -> None:
        """Measure the memory, and start the background work if it is short."""
        is_short = self._is_above(limits.MEMORY_SHORT_PERCENT)
        was_active = self.is_active
        self.is_active = is_short and self._is_above(limits.MEMORY_WINDOW_PERCENT)
        if was_active and not self.is_active:
            self._room.end_crowding()
        if not self.is_active:
            self._placed_token = None
        if is_short and (self._runner is None or self._runner.done()):
            self._runner = asyncio.create_task(self._run())

    def stop(self) -> None:
        for work in (self._runner, self._history_timer):
            if work is not None:
                work.cancel()

    def allowance(self, queue: str) -> int:
        """Return how many tasks of a queue may be leased while the gate is active."""
        tasks = self._allowance(queue).tasks  # The next round serves this queue again.
        if self._history is None or not self._history.is_catching_up():
            return tasks
        # There is little memory for the history's backlog, and a gap would stop the evictions.
        if self._history_timer is None:
            loop = asyncio.get_running_loop()
            self._history_timer = loop.call_later(_HISTORY_POLL_SECONDS, self._poll_history)
        return 0

    def _poll_history(self) -> None:
        self._history_timer = None
        self._on_ready(list(self._allowances))

    def chosen(self, queue: str) -> list[int]:
        """Return the sequence numbers of those tasks, or none if they are the queue's front."""
        return self._allowance(queue).chosen

    def is_stalled(self) -> bool:
        """Return whether this node leads, and starts no task because its room is used up."""
        return self._replica.is_leader and not self._has_room(Purpose.START)

    def reason(self, task: TaskRecord | None) -> Reason | None:
        """Explain why this node holds back a task, or return None if it does not."""
        if task is None or not self._replica.is_leader:
            return None
        if task.state is not READY and not self._room.has_waiting_fan_out(task):
            return None
        self.check()
        if not self.is_active:
            return None
        self._allowance(task.queue)  # This counts the places.
        if task.state is not READY:
            text = "it has returned, and the leader has no memory for its follow-ups yet"
        elif not self._has_memory_for(task):
            text = "the leader's memory is used up, so it starts no further task"
        elif not self._has_place_for(task):
            text = (
                "the leader is short of memory, so it starts another task of this queue only when "
                f"one of {len(self._windows[task.queue]):,} started ones has finished"
            )
        elif self._kind(task) == "fresh" and self._awaits_follow_ups(task.queue):
            text = "the leader has no memory for more follow-ups, so the newest tasks start first"
        else:
            return None
        holders, advice = memory_advice(self._replica.machine)
        return Reason("memory", f"{text}; {holders}: {advice}", {})

    def _allowance(self, queue: str) -> _Allowance:
        """Fill the free places of a queue's window, at most once for each log entry."""
        machine, index = self._replica.machine, self._replica.applied_index
        cached = self._allowances.get(queue)
        if cached is not None and cached.applied_index == index:
            return cached
        self._place_fresh_tasks()
        self._newest[queue] = dict.fromkeys(self._find_newest(queue))
        window = self._windows[queue]
        for sequence, kind in list(window.items()):
            if not self._keeps_place(machine.record_at(sequence), kind):
                del window[sequence]
        self._places[queue] = Counter(window.values())
        candidates = dict.fromkeys(self._candidates.get(queue, ())) | self._newest[queue]
        chosen = [
            task.sequence
            for task in map(machine.record_at, candidates)
            if task and task.queue == queue and machine.may_be_chosen(task) and self._admit(task)
        ]
        self._allowances[queue] = _Allowance(index, len(chosen) or self._front(queue), chosen)
        return self._allowances[queue]

    def _find_newest(self, queue: str) -> list[int]:
        """Return the window of a crowded queue. The critical task is in it, however old it is."""
        if not self._is_crowded(queue):
            return []
        machine, newest = self._replica.machine, self._room.newest(queue)
        window = newest.window(machine)
        task = machine.record_at(self._room.critical_sequence(machine))
        if task and newest.selects(task) and task.sequence not in window:
            return [task.sequence, *window][: limits.LEASE_WINDOW_TASKS]
        return window

    def _front(self, queue: str) -> int:
        """Return how many tasks may be leased from the front of a queue.

        A fresh task gets its place after its lease, because with fair keys it is expensive to
        predict which tasks a lease takes. Whatever follows it in that lease counts as fresh too.
        """
        if self._awaits_follow_ups(queue):
            return 0
        count = 0
        for task in self._replica.machine.next_tasks(queue, limits.LEASE_WINDOW_TASKS):
            if self._kind(task) == "fresh":
                free_places = self._window_size(queue) - self._places[queue]["fresh"]
                return count + (max(free_places, 0) if self._has_memory_for(task) else 0)
            if not self._admit(task):
                break
            count += 1
        return count

    def _awaits_follow_ups(self, queue: str) -> bool:
        """Return whether the newest tasks can continue. An older task's fan-out would only wait."""
        if not self._is_crowded(queue):
            return False
        tasks = [*filter(None, map(self._replica.machine.record_at, self._newest[queue]))]
        # A busy limit key must not hold back the tasks of other keys.
        is_blocked = any(map(is_parked, tasks)) or all(map(self._room.has_waiting_fan_out, tasks))
        return not (is_blocked and self._room.newest(queue).is_complete)

    def _is_crowded(self, queue: str) -> bool:
        return self._room.is_crowded(queue) and self._is_upgraded()

    def _place_fresh_tasks(self) -> None:
        machine = self._replica.machine
        after = machine.last_token if self._placed_token is None else self._placed_token
        self._placed_token = machine.last_token
        for task in map(machine.record_with_token, range(after + 1, machine.last_token + 1)):
            if task is not None and self._keeps_place(task, "fresh"):
                self._windows[task.queue].setdefault(task.sequence, "fresh")

    def _is_above(self, percent: int) -> bool:
        is_full = 100 * self._replica.machine.durable_bytes > percent * limits.DURABLE_BYTES_MAX
        return is_full or self._memory_left(percent) < 0

    def _has_room(self, purpose: Purpose) -> bool:
        return self._room.left(self._replica.machine, purpose) > 0

    def _window_size(self, queue: str) -> int:
        """Return how many tasks of each kind a queue's window admits, given the free memory."""
        if not (mean_bytes := self._task_bytes.get(queue)):
            return limits.LEASE_WINDOW_TASKS
        free_bytes = max(self._memory_left(limits.MEMORY_FULL_PERCENT), 0)
        usable_bytes = free_bytes + limits.WORKING_ROOM_BYTES * Purpose.GROW // 100
        tasks_that_fit = usable_bytes // (_TASK_GROWTH_FACTOR * mean_bytes)
        return min(limits.LEASE_WINDOW_TASKS, max(tasks_that_fit, limits.FINISHING_LEASES_MAX))

    def _kind(self, task: TaskRecord) -> _Kind:
        if self._replica.machine.is_awaited(task.id):
            return "awaited"
        if self._has_started(task):
            return "started"
        if self._is_newest(task):
            return "newest"
        if task.extras and task.extras.parents and self._is_above(limits.MEMORY_FULL_PERCENT):
            return "dependent"  # Its parents and their results stay until it has finished.
        return "fresh"

    def _is_newest(self, task: TaskRecord) -> bool:
        return task.sequence in self._newest.get(task.queue, ())

    def _has_started(self, task: TaskRecord) -> bool:
        has_feed = task.sequence in self._replica.machine.feeds.by_sequence
        return bool(has_feed or task.history or task.progress or has_progressed(task))

    def _keeps_place(self, task: TaskRecord | None, kind: _Kind) -> bool:
        """Return whether a task stays in its window: it runs, or has started and will resume."""
        if task is None or kind == "passing":
            return False
        if task.state not in WAITING:
            # A task whose own fan-out waits leaves its place to the next generation.
            return task.state is LEASED and (kind != "newest" or self._is_newest(task))
        wait = task.durable and task.durable.wait
        # If A waits for B and B waits for C, then B and C compete for the "awaited" places. B
        # releases its place, or tasks like B could fill them all and deadlock, as no C could run.
        is_waiting_child = wait and wait.tasks and self._replica.machine.is_awaited(task.id)
        return self._has_started(task) and not is_waiting_child

    def _has_memory_for(self, task: TaskRecord) -> bool:
        kind = self._kind(task)
        if kind == "awaited" or has_progressed(task):
            return True  # It must run before its own steps, or those of its parent, can be freed.
        if kind == "started":
            return self._has_room(Purpose.FINISH)
        return self._has_room(Purpose.START if kind == "fresh" else Purpose.PASS)

    def _needs_place(self, task: TaskRecord) -> bool:
        if task.sequence in self._windows[task.queue]:
            return False
        return not self._has_started(task) or self._is_above(limits.MEMORY_FULL_PERCENT)

    def _has_place_for(self, task: TaskRecord) -> bool:
        if not self._needs_place(task):
            return True
        return self._places[task.queue][self._kind(task)] < self._window_size(task.queue)

    def _admit(self, task: TaskRecord) -> bool:
        """Return whether a task may be leased, and if so, enter it into its window."""
        if not (self._has_place_for(task) and self._has_memory_for(task)):
            return False
        if task.sequence not in (window := self._windows[task.queue]):
            kind = window[task.sequence] = (
                self._kind(task) if self._needs_place(task) else "passing"
            )
            self._places[task.queue][kind] += 1
        return True

    async def _run(self) -> None:
        replica = self._replica
        while replica.is_leader and self._is_above(limits.MEMORY_SHORT_PERCENT):
            last_token = replica.machine.last_token
            with suppress(RaftqError):  # The next round repeats what has failed.
                await self._evict_outcomes()
                await self._free_slots()
                if self.is_active or (replica.machine.durable_bytes and not self._task_bytes):
                    await self._scan()
            self._serve_again()
            await asyncio.sleep(_BUSY_ROUND_SECONDS)
            has_choices = self._candidates or any(self._newest.values())
            if not has_choices or replica.machine.last_token == last_token:
                await asyncio.sleep(_ROUND_SECONDS)
        for state in (self._windows, self._places, self._task_bytes, self._candidates):
            state.clear()
        self._newest, self._placed_token = {}, None
        self._room.end_crowding()
        self._serve_again()

    async def _evict_outcomes(self) -> None:
        """Evict finished tasks from memory: even unexpired ones, if the history has copies.

        Otherwise propose a no-op. Expired tasks are evicted only when a log entry is applied, and
        a leader that rejects every request for lack of memory appends none.
        """
        eviction = None
        if self._history is not None and self._memory_left(limits.MEMORY_SHORT_PERCENT) < 0:
            is_full = self._memory_left(limits.MEMORY_FULL_PERCENT) < 0
            eviction = self._history.early_eviction(at_once=is_full)
        await self._propose(eviction or _NO_OP)

    async def _free_slots(self) -> None:
        machine = self._replica.machine
        tokens = self._room.waiting_with_slots(machine)
        if tokens and machine.entry_version >= Since.FREED_SLOTS:
            await self._propose(FreeSlots(tokens))

    async def _propose(self, command: Command) -> None:
        deadline = asyncio.get_running_loop().time() + limits.TIMEOUT_MS_DEFAULT / 1_000
        await self._replica.propose(command, deadline)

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
        counts: Counter[tuple[str, _Kind]] = Counter()
        for part in self._replica.machine.active_tasks(_SCAN_TASKS):
            for task in part:
                queue = task.queue
                if task.durable is not None:
                    size_bytes = task.durable.size_bytes
                    mean_bytes = self._task_bytes.get(queue, size_bytes)
                    self._task_bytes[queue] = (15 * mean_bytes + size_bytes) // 16
                # A parked task needs choosing too, because its lane's delegate may be held back.
                if not self._replica.machine.may_be_chosen(task):
                    continue
                if (kind := self._kind(task)) in ("fresh", "newest"):
                    continue
                has_place = task.sequence in self._windows[queue]
                is_wanted = has_place or counts[queue, kind] < limits.LEASE_WINDOW_TASKS
                if is_wanted and self._has_memory_for(task):
                    found[queue][task.sequence] = None
                    counts[queue, kind] += 1
            await asyncio.sleep(_SCAN_PAUSE_SECONDS)
            await self._replica.between_entries()
        self._room.review_crowding(self._replica.machine)
        if self._is_upgraded():
            self._candidates = {queue: list(tasks) for queue, tasks in found.items() if tasks}
