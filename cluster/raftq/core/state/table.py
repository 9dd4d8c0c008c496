"""The table that holds all replicated state, and the operations that move a task within it.

Invariants:

- A waiting task is in exactly one *place*: a ready line, the start timers, the queue of an order
  key, parked in a lane, or blocked on its parents or a confirmation. `take_out` removes it
  from its place, and the `put_*` methods give it a new one.
- `by_token` holds the newest token of each task that is an object, unless that lease expired, and
  no other token.
- Every state transition is counted through `count`, added to `events` and folded into `hash`.
  `change` does all three for one task. `commands.enqueue`, `commands.lease` and `commands.settle`
  do the same for a batch and assign `hash` directly. Commands fold in other changes with `mix`.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from itertools import islice
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.limiting.limiter import Limiter
from raftq.core.limiting.old_parking import OldParking
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.queues.timers import KeyedTimers, LeaseTimers, StartTimers, Timers
from raftq.core.queues.token_bucket import Bucket
from raftq.core.state.bindings import Bindings
from raftq.core.state.debounced_calls import DebouncedCalls
from raftq.core.state.effects import Event, Finished, HistoryEvent
from raftq.core.state.feeds import Feeds
from raftq.core.state.fixed_starts import FixedStarts
from raftq.core.state.groups import Groups
from raftq.core.state.order_keys import OrderKeys
from raftq.core.state.refined_states import QueueCounts, is_retrying, is_waiting, needed_code
from raftq.core.state.schedules import Schedules
from raftq.core.state.secret_places import SecretPlaces
from raftq.core.state.signal_keys import SignalKeys
from raftq.core.state.state_hash import FIRST, MASK, PRIME, fold_move
from raftq.core.state.stored_responses import LeaseRequests, StoredResponses
from raftq.core.state.unique_keys import UniqueKeys
from raftq.core.state.values import Values
from raftq.core.tasks.durable import DurableTasks, Overtaking
from raftq.core.tasks.outcomes import EvictedIds, KeptOutcomes, attempt_bytes, detail_bytes
from raftq.core.tasks.payloads import Payloads
from raftq.core.tasks.spill import Blob, Spill, keep_in_memory, spilled_bytes
from raftq.core.tasks.task import (
    BLOCKED,
    DEAD,
    READY,
    SCHEDULED,
    STATE_NUMBERS,
    TRANSITIONS,
    Blocked,
    Label,
    TaskRecord,
    cancellation_of,
    has_relatives_to_notify,
    is_parked,
    is_resuming,
    line_number_of,
    ready_since_ms,
    resuming_number,
    shared_home,
    tenant_of,
)
from raftq.core.tasks.task_store import TaskStore
from raftq.protocol import limits
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import TaskState
from raftq.protocol.options import Quota
from raftq.protocol.steps import RecordedStep
from raftq.protocol.versions import ENTRY_VERSIONS_READABLE, Since

_TOKENS_PER_STEP: Final = 1_000


def _wait_due(task: TaskRecord) -> tuple[int, int] | None:
    if task.extras is None or task.state not in WAITING:
        return None
    deadlines = [each for each in (task.extras.expires_at_ms, task.extras.confirm_by_ms) if each]
    return (min(deadlines), task.sequence) if deadlines else None


def _grace_due(task: TaskRecord) -> tuple[int, int] | None:
    request = cancellation_of(task)
    return (request.by_ms, task.sequence) if request is not None and request.by_ms else None


# Slots make enqueuing, leasing and finishing single tasks 3% faster.
class Table:
    """The state of a cluster at one log index. See `Machine` for the arguments."""

    __slots__ = (
        "_free_numbers",
        "_pause",
        "_spill",
        "_to_drop",
        "became_ready",
        "bindings",
        "by_token",
        "children_left",
        "cluster_id",
        "debounced",
        "durable",
        "entry_version",
        "events",
        "evicted_ids",
        "expected_step_ms",
        "expiring_queues",
        "feeds",
        "finished",
        "fixed_starts",
        "grace_timers",
        "groups",
        "hash",
        "held",
        "history_events",
        "history_ms",
        "index",
        "lapsed",
        "last_sequence",
        "last_token",
        "lease_now_ms",
        "lease_requests",
        "lease_timers",
        "limiter",
        "live_attempt_bytes",
        "live_payload_bytes",
        "live_tasks",
        "needing_code",
        "notified_until",
        "order_keys",
        "outcome_bytes",
        "outcomes",
        "payloads",
        "queue_deletions",
        "queue_names",
        "queue_timers",
        "queues",
        "quota",
        "quota_bucket",
        "recorded_since_ms",
        "resumable",
        "retrying",
        "schedules",
        "secret_places",
        "signal_keys",
        "slotless_tokens",
        "spilled_result_bytes",
        "start_timers",
        "stored_responses",
        "tasks",
        "to_notify",
        "unique_keys",
        "unlinks_left",
        "values",
        "wait_timers",
        "waiting",
        "wall_now_ms",
        "work",
        "written",
    )

    def __init__(
        self, payloads: Payloads, *, pause: Callable[[], None], spill: Spill = keep_in_memory
    ) -> None:
        self.payloads = payloads
        self._pause = pause
        self._spill = spill
        self.work = 0
        """The estimated microseconds of work since the last pause, on an idle host."""
        self._to_drop: list[int] = []
        self.index = 0
        self.entry_version: int = ENTRY_VERSIONS_READABLE[0]
        """The highest entry version so far, including the current entry. Every member supports it,
        so its rules apply from then on."""
        self.lease_now_ms = 0
        self.wall_now_ms = 0
        self.expected_step_ms = 0
        self.fixed_starts = FixedStarts()
        self.cluster_id: str | None = None
        self.hash: int = FIRST
        self.last_sequence = 0
        self.last_token = 0
        self.live_tasks = 0
        self.live_payload_bytes = 0
        self.live_attempt_bytes = 0
        """The memory of the unsuccessful attempts of the tasks that are unfinished or dead."""
        self.outcome_bytes = 0
        """The results, progress and errors of final tasks, including those that other tasks
        need."""
        self.spilled_result_bytes = 0
        """The part of `outcome_bytes` that this replica keeps on its disk."""
        self.queue_names: list[str] = []
        """Queue names by number. The name of an evicted queue is ""."""
        self._free_numbers: list[int] = []
        self.queue_deletions = 0
        self.expiring_queues: dict[str, int] = {}
        self.groups = Groups()
        self.history_ms: dict[str, int] = {}
        """The queues that have a retention of history of their own."""
        self.recorded_since_ms: dict[str, int] = {}
        """When the history of a queue was switched on again. It lacks the earlier outcomes."""
        self.finished: list[Finished] = []
        self.history_events: list[HistoryEvent] = []
        """Both lists collect what the current entry adds to the history."""
        self.retrying = QueueCounts(is_retrying)
        self.waiting = QueueCounts(is_waiting)
        self.needing_code = QueueCounts(needed_code)
        self.signal_keys = SignalKeys()
        self.durable = DurableTasks()
        self.secret_places = SecretPlaces()
        self.feeds = Feeds()
        self.debounced = DebouncedCalls()
        self.resumable: dict[int, TaskRecord] = {}
        self.bindings = Bindings()
        self.values = Values()
        self.written: list[str] = []
        """The keys of the key-value store that the current entry wrote."""
        self.slotless_tokens: set[int] = set()
        """The leases that count towards no concurrency limit; see `FreeSlots`."""
        self.queues: dict[str, ReadyQueue] = {}
        self.start_timers = StartTimers()
        self.wait_timers: Timers[TaskRecord] = Timers(_wait_due)
        """The expiries and confirmation deadlines of waiting tasks."""
        self.grace_timers: Timers[TaskRecord] = Timers(_grace_due)
        """The ends of the grace periods of cancellations."""
        self.held: OrderedDict[bytes, int] = OrderedDict()
        """The stored tasks that must not be evicted before a wall time, earliest first."""
        self.evicted_ids = EvictedIds()
        self.lease_requests = LeaseRequests()
        self.stored_responses = StoredResponses()
        self.unique_keys = UniqueKeys()
        self.order_keys = OrderKeys()
        self.schedules = Schedules()
        self.quota = Quota()
        self.quota_bucket: Bucket | None = None
        self.queue_timers: KeyedTimers[str] = KeyedTimers()
        """The times at which rate-limited queues get their next token."""
        self.became_ready: dict[str, None] = {}
        """An ordered set of the queues from which the current entry made more tasks leasable."""
        self.lapsed: dict[str, None] = {}
        """An ordered set of the workers whose leases expired in the current entry."""
        self.events: list[Event] = []
        """The state transitions of the current entry, in order."""
        self.to_notify: deque[TaskRecord] = deque()
        """The finished tasks whose children or parents have not all been notified."""
        self.notified_until = 0
        """The sequence number of the last notified child of `to_notify[0]`, or 0."""
        self.children_left = 0
        """How many more children the current entry may notify."""
        self.unlinks_left = 0
        """How many more links to parents the current entry may remove."""

        self.tasks = TaskStore(self.queue_names, self.spill)
        self.by_token: dict[int, TaskRecord] = self.tasks.by_token
        self.lease_timers = LeaseTimers(self.by_token)
        self.outcomes = KeptOutcomes(self.tasks.packed_outcomes)
        self.limiter: Limiter | OldParking = OldParking(
            now_ms=self._now_ms, unpark=self._unpark, spend=self.spend
        )

    def new_limiter(self) -> Limiter:
        return Limiter(
            now_ms=self._now_ms,
            task_at=self.task_in_line,
            slot_holders=self.slot_holders,
            settings=lambda queue: self.queues[queue].settings,
            unpark=self._unpark,
            notify=self.became_ready.setdefault,
            spend=self.spend,
        )

    def _now_ms(self) -> int:
        return self.wall_now_ms

    def spend(self, work: int) -> None:
        self.work += work
        self.may_pause()

    def may_pause(self) -> None:
        """Call the pause callback if enough work has accumulated.

        The callback may read the state, so every task must be in one place and counted correctly.
        Call this after each unit of work that a command can repeat many times.
        """
        if self.work >= limits.WORK_PER_TURN:
            self._pause()
            self.work = 0

    def needed_notifications(self) -> tuple[deque[TaskRecord], int]:
        """Return `to_notify` and `notified_until` without the tasks that have no relatives left."""
        needed = deque(filter(has_relatives_to_notify, self.to_notify))
        return needed, self.notified_until if needed and needed[0] is self.to_notify[0] else 0

    def shift_rates(self, by_ms: int) -> None:
        """Keep the level of each token bucket when wall time is stepped."""
        buckets = [self.quota_bucket]
        for queue in self.queues.values():
            buckets += [queue.bucket, queue.enqueue_bucket]
        for bucket in filter(None, buckets):
            bucket.set_back(-by_ms)
        self.limiter.set_back(-by_ms)

    def shift_holds(self, by_ms: int) -> None:
        """Keep the remaining duration of each hold when wall time is stepped."""
        self.held = OrderedDict((x, max(at_ms + by_ms, 0)) for x, at_ms in self.held.items())

    def mix(self, *numbers: int) -> None:
        value = self.hash
        for number in numbers:
            value = (value ^ number) * PRIME & MASK
        self.hash = value

    def mix_string(self, text: str) -> None:
        self.mix(crc32c(text.encode()))

    def count(
        self, queue: ReadyQueue, old: TaskState | None, new: TaskState, tasks: int = 1
    ) -> None:
        """Count a state transition of some tasks. Every transition must pass through here."""
        assert new in TRANSITIONS[old], f"illegal move of a task from {old} to {new}"
        counts = queue.counts
        if old is not None:
            counts[old] -= tasks
        counts[new] += tasks

    def note(self, state: TaskState, queue: str, ids: list[bytes], labels: list[Label]) -> None:
        """Record an event for tasks that entered a state. This takes ownership of the lists."""
        events = self.events
        if events and (last := events[-1]).state is state and last.queue == queue:
            last.ids.extend(ids)
            last.labels.extend(labels)
        else:
            events.append(Event(state, queue, ids, labels))

    def _parked_keys(self, queue: str, priority: int) -> int | None:
        """Return how many tenants could start a parked task, or None if no round closes yet."""
        if self.entry_version < Since.FAIR_ROUNDS or isinstance(self.limiter, OldParking):
            return None
        return self.limiter.lanes.open_counts.get((queue, priority), 0)

    def add_queue(self, name: str) -> ReadyQueue:
        number = heappop(self._free_numbers) if self._free_numbers else len(self.queue_names)
        queue = self.queues[name] = ReadyQueue(
            name, number, ready_at_ms=self._ready_at_ms, parked_keys=self._parked_keys
        )
        self.queue_names[number : number + 1] = [name]
        self.tasks.eviction_candidates.add(name)  # A snapshot may contain it as a deleted queue.
        return queue

    def queue_limit_error(self) -> str:
        if self.entry_version < Since.LIMIT_ADVICE:  # The replies to older entries must not change.
            return f"there are {limits.QUEUES_MAX} queues already"
        return (
            f"there are {len(self.queues)} queues already and the limit is {limits.QUEUES_MAX}: "
            "use an existing queue or delete unused ones; a deleted queue counts until the "
            "results of its tasks have expired"
        )

    def is_recorded(self, queue: str) -> bool:
        """Return whether a queue has a history. By default a temporary queue has none."""
        return bool(self.history_ms.get(queue, queue not in self.expiring_queues))

    def evict_queue(self, queue: ReadyQueue) -> None:
        """Remove a queue that nothing refers to, and free its number."""
        del self.queues[queue.name]
        self.recorded_since_ms.pop(queue.name, None)
        self.tasks.eviction_candidates.discard(queue.name)
        self.queue_names[queue.number] = ""
        heappush(self._free_numbers, queue.number)
        self.mix(queue.number)

    def restore_queue_numbers(self, names: list[str]) -> None:
        """Restore the queue numbers of a dump, before its tasks are loaded."""
        assert sorted(filter(None, names)) == sorted(self.queues), "other queues are numbered"
        self.queue_names[:] = names
        for number, name in enumerate(names):
            if name:
                self.queues[name].number = number
            else:
                self._free_numbers.append(number)

    def task_in_line(self, line_number: int) -> TaskRecord:
        """Return the task that a number in a ready line or among parked tasks represents."""
        return self.tasks.get(self.debounced.by_line_number.get(line_number, line_number))

    def _ready_at_ms(self, line_number: int) -> int:
        return ready_since_ms(self.task_in_line(line_number))

    def queue_of(self, name: str) -> ReadyQueue:
        """Return a queue, creating or undeleting it if necessary."""
        queue = self.queues.get(name)
        if queue is None:
            queue = self.add_queue(name)
            self.mix_string(name)
        elif queue.is_deleted:
            queue.is_deleted = False
            self.mix_string(name)
        return queue

    def change(self, task: TaskRecord, state: TaskState) -> ReadyQueue:
        """Change the state of a task, count and hash the transition, and record its event."""
        self.work += 5
        queue = self.queues[task.queue]
        self.count(queue, task.state, state)
        if state is DEAD or task.state is DEAD:
            self.tasks.names.count_dead(task, 1 if state is DEAD else -1)
        task.state = state
        if task.history is not None:
            self.retrying.update(task)
        if task.durable is not None:
            self.waiting.update(task)
            if task.durable.has_raced_or_backed_off:
                self.needing_code.update(task)
        self.hash = fold_move(self.hash, task.sequence, STATE_NUMBERS[state], task.token)
        self.note(state, task.queue, [task.id], [task.label])
        return queue

    def add_step(
        self, task: TaskRecord, step: RecordedStep, event: Overtaking | None = None
    ) -> None:
        """Record a step. The caller counts the change in `durable.size_bytes`."""
        assert task.durable is not None
        task.durable.add_step(step)
        self.mix(task.sequence, crc32c(f"{step.kind} {step.name}".encode()), crc32c(step.value))
        if step.position or step.note:
            self.mix(step.position, crc32c(step.note))
        if event and event.signals_before and self.entry_version >= Since.RELEASE_SIGNAL:
            task.durable.overtaking = event
            self.mix(event.signals_before)

    def put_scheduled(self, task: TaskRecord) -> None:
        self.change(task, SCHEDULED)
        task.ready_at_ms = 0
        self.mix(task.not_before_at_ms)
        self.start_timers.add(task.not_before_at_ms, task.sequence)

    def put_blocked(self, task: TaskRecord, by: Blocked) -> None:
        self.change(task, BLOCKED)
        if task.extras is None:
            assert by is Blocked.LIMIT_KEY
            self.tasks.write_state(task)
        else:
            task.extras.blocked_by = by

    def put_ready(self, task: TaskRecord, *, at_front: bool) -> None:
        queue = self.change(task, READY)
        push = queue.push_front if at_front else queue.push_back
        push(line_number_of(task), task.priority, fair_key=tenant_of(task))
        if task.durable is not None and task.durable.is_resuming:
            queue.resuming.push(resuming_number(task))
        self.became_ready[queue.name] = None

    def leave_line(self, task: TaskRecord) -> None:
        """Remove a ready task from any position in its line, without charging its fair key."""
        queue = self.queues[task.queue]
        queue.remove(line_number_of(task), task.priority, tenant_of(task))
        if is_resuming(task):
            queue.resuming.remove(resuming_number(task))

    def take_out(self, task: TaskRecord) -> None:
        """Remove a waiting task from its place. The caller must then change its state.

        The task keeps its position in the queue of its order key.
        """
        self.tasks.own(task)
        if task.state is SCHEDULED:
            self.start_timers.remove(task.not_before_at_ms, task.sequence)
        elif task.state is READY:
            self.leave_line(task)
            self.limiter.remove(task)
        elif task.state is BLOCKED:
            if is_parked(task):
                self.limiter.remove(task)
            if task.extras is not None:
                task.extras.blocked_by = None

    def slot_holders(self, may_pause: bool = False) -> list[TaskRecord]:
        """Return the tasks whose leases count towards concurrency limits, in no fixed order.

        This also visits the finished tasks that still have their tokens, which may be many.
        """
        slotless, tasks = self.slotless_tokens, iter(self.by_token.values())
        holders: list[TaskRecord] = []
        while part := list(islice(tasks, _TOKENS_PER_STEP)):
            holders += [x for x in part if x.lease and x.token not in slotless]
            if may_pause:
                self.spend(len(part))
        return holders

    def _unpark(self, line_number: int) -> None:
        task = self.task_in_line(line_number)
        self.put_ready(task, at_front=True)
        if task.extras is None:
            self.tasks.write_state(task)
        else:
            task.extras.blocked_by = None

    def move(self, task: TaskRecord, to_queue: str) -> None:
        """Move a task that is dead or has no place to another queue."""
        assert task.state is not None
        old, new = self.queues[task.queue], self.queue_of(to_queue)
        for queue, sign in ((old, -1), (new, 1)):
            queue.enqueued += sign
            queue.counts[task.state] += sign
            queue.payload_bytes += sign * task.payload_bytes
        self.tasks.remove_references(task)
        task.moved_from = task.moved_from or task.queue
        if task.moved_from == to_queue:
            task.moved_from = None
        task.queue = to_queue
        self.retrying.update(task)
        self.waiting.update(task)
        self.needing_code.update(task)
        self.tasks.add_references(task)
        self.mix(task.sequence, new.number)

    def add_resumable(self, task: TaskRecord) -> None:
        assert task.extras is not None
        task.extras.is_resumable = True
        self.resumable[task.sequence] = task
        self.queues[task.queue].resumable += 1

    def remove_resumable(self, task: TaskRecord) -> None:
        assert task.extras is not None
        task.extras.is_resumable = False
        del self.resumable[task.sequence]
        self.queues[task.queue].resumable -= 1

    def set_home_queue(self, task: TaskRecord, home_queue: str | None) -> None:
        assert task.extras is not None
        self.tasks.remove_references(task)
        task.extras.home = shared_home(home_queue, task.extras.home.not_before_at_ms)
        self.tasks.add_references(task)

    def set_wait_timer(self, task: TaskRecord) -> None:
        """Update a task's timer for expiry or confirmation, after its state or deadlines change."""
        extras = task.extras
        if extras is None:
            return
        due = _wait_due(task)
        at_ms = 0 if due is None else due[0]
        if at_ms == extras.wait_timer_ms:
            return
        if due is None:
            self.wait_timers.note_cancelled()
        else:
            enter = self.wait_timers.move if extras.wait_timer_ms else self.wait_timers.add
            enter(*due, task)
        extras.wait_timer_ms = at_ms

    def set_grace_timer(self, task: TaskRecord, at_ms: int, *, may_extend: bool = False) -> None:
        """Set when a task must have cleaned up. Only `may_extend` postpones a running timer."""
        request = cancellation_of(task)
        assert request is not None
        if request.by_ms and at_ms >= request.by_ms and not may_extend:
            return
        set_timer = self.grace_timers.move if request.by_ms else self.grace_timers.add
        request.by_ms = at_ms
        set_timer(at_ms, task.sequence, task)
        self.mix(task.sequence, at_ms)

    def drop_payloads(self, tasks: Sequence[TaskRecord], queue: ReadyQueue) -> None:
        """Stop counting finished tasks of a queue as live. The next entry drops their payloads."""
        payload_bytes = 0
        for task in tasks:
            payload_bytes += task.payload_bytes
            task.payload_bytes = 0
            if task.history is not None:
                self.live_attempt_bytes -= attempt_bytes(task)
            self._to_drop.append(task.sequence)
        self.add_outcomes(tasks)
        self.tasks.names.count_finished(tasks)
        self.live_tasks -= len(tasks)
        self.live_payload_bytes -= payload_bytes
        queue.payload_bytes -= payload_bytes

    def add_outcomes(self, tasks: Iterable[TaskRecord]) -> None:
        """Count what final tasks hold until their eviction, and possibly spill their results."""
        for task in tasks:
            if task.progress or task.history:
                self.outcome_bytes += detail_bytes(task)
            if result := task.result:
                self.outcome_bytes += len(result)
                if len(result) >= limits.SPILLED_BYTES_MIN:
                    task.result = self.spill(bytes(result))
                    self.spilled_result_bytes += spilled_bytes(task.result)

    def remove_outcomes(self, tasks: Iterable[TaskRecord]) -> None:
        for task in tasks:
            if task.progress or task.history:
                self.outcome_bytes -= detail_bytes(task)
            if task.result:
                self.outcome_bytes -= len(task.result)
                if self.spilled_result_bytes:
                    self.spilled_result_bytes -= spilled_bytes(task.result)

    def spill(self, data: bytes) -> Blob:
        """Return what to store for some bytes, which may now be on the disk."""
        if len(data) < limits.SPILLED_BYTES_MIN or self.entry_version < Since.SPILLING:
            return data
        blob = self._spill(data)
        if blob is not data:
            self.work += 100 + len(data) // 1_000
        return blob

    def begin_entry(self, index: int, version: int) -> None:
        """Start an entry, and drop the payloads of the tasks that the previous one finished."""
        self.index = index
        if version > self.entry_version:
            before, self.entry_version = self.entry_version, version
            if before < Since.IDEMPOTENCY and self._was_used():
                # Earlier entries stored no responses, but their requests may still be retried.
                self.stored_responses.evict_all(self.lease_now_ms)
        if self._to_drop:
            self.work += len(self._to_drop)
            self.payloads.drop(self._to_drop)
            self._to_drop = []

    def _was_used(self) -> bool:
        has_limits = isinstance(self.limiter, OldParking) and any(self.limiter.keys.rows())
        is_set = has_limits or self.quota != Quota()
        return bool(self.queues) or len(self.schedules) > 0 or is_set
