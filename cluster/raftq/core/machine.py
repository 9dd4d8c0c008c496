"""The interface of the state machine: it takes log entries and returns replies and effects.

`apply` returns for any input, and it returns the same result on every replica. A rejected command
changes nothing, including the state hash.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import islice
from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import clock, debounce, feeds, older_schedules, task_end, task_limits
from raftq.core.commands.enqueue_plan import existing_task
from raftq.core.commands.execute import execute_entry
from raftq.core.commands.groups import group_table
from raftq.core.commands.lease import (
    add_worker_hints,
    leasable_count,
    may_be_chosen,
    set_queue_timer,
)
from raftq.core.limiting.limiter import Limiter
from raftq.core.queries.memory import Holding, MemoryHolder, held_bytes, holdings
from raftq.core.queries.ready_times import batch_due_at_ms, oldest_ready_at_ms
from raftq.core.queries.resumes import count_resumable, resumed_by
from raftq.core.queries.search import NewestSearch, Search, TaskTest
from raftq.core.queries.statuses import held_tasks, queue_status, step_list, task_page, task_status
from raftq.core.queries.task_limits import limit_statuses, parked_by_limit, queue_limits
from raftq.core.queries.why import cause_of, first_blocker, reasons
from raftq.core.snapshots.dump import dump
from raftq.core.snapshots.load import load
from raftq.core.snapshots.new_cluster import (
    begin_new_cluster,
    drop_copied_settings,
    drop_extra_groups,
)
from raftq.core.state.bindings import Bindings
from raftq.core.state.effects import Applied, AppliedReply, Created, Granted, GrantedTask
from raftq.core.state.feeds import Feeds
from raftq.core.state.groups import Groups
from raftq.core.state.invariants import check_invariants
from raftq.core.state.schedules import Schedules
from raftq.core.state.stored_responses import StoredResponses
from raftq.core.state.table import Table
from raftq.core.state.values import Values
from raftq.core.tasks import packed_rows, tombstones
from raftq.core.tasks.payloads import Payloads, PayloadsInMemory
from raftq.core.tasks.spill import Spill, keep_in_memory
from raftq.core.tasks.task import (
    CANCELLED,
    TaskRecord,
    is_final,
    round_payload,
    state_of,
)
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord, RequestError
from raftq.protocol.fields import FINISHED_STATES, QueueName, TaskId, TaskState
from raftq.protocol.groups import GroupTable
from raftq.protocol.history import Places
from raftq.protocol.options import DEBOUNCE_PREFIX, NewTask, QueueSettings, TaskFilter
from raftq.protocol.replies import (
    CommandReply,
    EnqueuedTask,
    HeldTask,
    Leased,
    LeasedTask,
    NameStatus,
    QueueList,
    QueueStatus,
    Rejected,
    ScheduleStatus,
    Settings,
    TaskPage,
    TaskPayload,
    TaskStatus,
    Why,
)
from raftq.protocol.steps import StepList
from raftq.protocol.task_limits import UNLIMITED_KEY, QueueLimits, limit_key_in
from raftq.protocol.versions import STATE_FORMATS, Since
from raftq.protocol.wire.entries import decode_entry
from raftq.protocol.wire.envelope import with_secrets

_ENTRY_WORK: Final = 30
"""The fixed cost of applying an entry, in microseconds."""
_BYTES_PER_WORK: Final = 100
"""The bytes that are decoded per microsecond when an entry consists of many small items."""
_ROW_BYTES: Final = 64
"""The overhead of a task or a value in a snapshot."""
_TOUCHED_BYTES: Final = 8 * 1_024
"""An upper bound for the pages that a new reference to a large object modifies."""


class Machine:
    """The replicated state of one cluster.

    Only `apply` changes it. Callers must not modify the objects that properties and queries return.

    Args:
        payloads: The store for task payloads. Defaults to an in-memory store.
        pause: Called periodically during long operations. The callback may read the state, in which
            an entry may be partly applied, but must not change it.
        spill: May move large results, values and tombstones to the disk. By default they stay.
    """

    def __init__(
        self,
        payloads: Payloads | None = None,
        pause: Callable[[], None] = lambda: None,
        spill: Spill = keep_in_memory,
    ) -> None:
        payloads = PayloadsInMemory() if payloads is None else payloads
        self._table = Table(payloads, pause=pause, spill=spill)
        self._hash_before: int | None = None

    def apply(self, raw: bytes, index: int) -> Applied:
        """Apply the log entry at `index`. A malformed entry is rejected without an exception.

        The index is part of the input, because it becomes the revision of a schedule. Only
        `MemoryError` propagates: it is a local problem, so it must stop this node.
        """
        try:
            entry = decode_entry(raw)
        except RequestError as error:
            return Applied(rejected=Rejected(error.code, error.message))
        table = self._table
        table.work += _ENTRY_WORK + len(raw) // _BYTES_PER_WORK
        self._hash_before = table.hash
        version_before = table.entry_version
        table.begin_entry(index, entry.version)
        if entry.version > version_before:
            self._upgrade(version_before, entry.version)
        applied = Applied(index=index, commands=entry.commands)
        clock.advance(table, entry.lease_advance_ms, entry.wall_at_ms)
        execute_entry(table, entry, applied)
        if table.to_notify and table.entry_version >= Since.EXACT_SNAPSHOTS:
            task_end.drop_needless_notifications(table)
        table.lease_timers.discard_obsolete()
        table.wait_timers.discard_obsolete()
        applied.wall_at_ms = table.wall_now_ms
        if table.became_ready:
            self._collect_ready_queues(applied)
        if table.lapsed:
            applied.lapsed, table.lapsed = list(table.lapsed), {}
        if table.written:
            applied.written, table.written = table.written, []
        if table.feeds.emitted:
            applied.emitted, table.feeds.emitted = table.feeds.emitted, []
        if table.finished:
            if table.feeds.by_sequence:
                feeds.end_finished(table)
            if table.secret_places.by_sequence:
                finished = [task.sequence for task, _, _ in table.finished]
                applied.secret_places = table.secret_places.take(finished)
            applied.outcomes, table.finished = table.finished, []
        if table.history_events:
            applied.history_events, table.history_events = table.history_events, []
        if table.events:
            applied.events, table.events = table.events, []
            for event in applied.events:
                if event.state in FINISHED_STATES:
                    applied.finished += event.ids
        self._hash_before = None
        return applied

    def _upgrade(self, version_before: int, version: int) -> None:
        table = self._table
        if version_before < Since.DEBOUNCE_ORDER <= version:
            debounce.outdate_after_upgrade(table)
        if version_before < Since.RETRIED_PARENTS <= version:
            task_end.notify_after_upgrade(table)
        if version_before < Since.EXACT_SNAPSHOTS <= version:
            task_end.align_after_upgrade(table)
        if version_before < Since.TENANT_LIMITS <= version:
            task_limits.move_to_lanes(table)

    def _collect_ready_queues(self, applied: Applied) -> None:
        table = self._table
        applied.ready = list(table.became_ready)
        table.became_ready.clear()
        for name in applied.ready:
            queue = table.queues[name]
            if queue.settings.rate is not None:
                set_queue_timer(table, queue)

    def answer(self, reply: AppliedReply) -> CommandReply:
        """Convert a reply to the most recently applied entry into the client's response.

        This reads the payloads of leased tasks and lists the states of new tasks.

        Raises:
            CorruptRecord: A stored payload is corrupt, so this node must stop.
        """
        if isinstance(reply, Created):
            return reply.enqueued()
        if not isinstance(reply, Granted):
            return reply
        return Leased([self._with_payload(each) for each in reply.leases], reply.is_repeat)

    def _with_payload(self, granted: GrantedTask) -> LeasedTask:
        payload = granted.round_payload
        if granted.payload_bytes and not payload:
            payload = self._table.payloads.payload(
                granted.sequence, granted.task_id, granted.payload_crc
            )
        is_intact = len(payload) == granted.payload_bytes and crc32c(payload) == granted.payload_crc
        if not (is_intact or granted.round_payload):
            raise CorruptRecord(
                f"the payload of task {granted.task_id.hex()} is not what was enqueued; rebuild "
                "this node from its peers"
            )
        return LeasedTask(
            granted.task_id,
            granted.queue,
            granted.token,
            granted.attempt,
            payload,
            granted.lease_ms,
        )

    @property
    def index(self) -> int:
        """The log index of the latest entry that this object has applied, or 0."""
        return self._table.index

    @property
    def lease_now_ms(self) -> int:
        return self._table.lease_now_ms

    @property
    def wall_now_ms(self) -> int:
        return self._table.wall_now_ms

    @property
    def expected_step_ms(self) -> int:
        """How far wall time will step forward if the nodes follow their clocks."""
        return self._table.expected_step_ms

    @property
    def cluster_id(self) -> str | None:
        return self._table.cluster_id

    @property
    def payloads(self) -> Payloads:
        return self._table.payloads

    @property
    def last_sequence(self) -> int:
        """The sequence number of the newest task. Tasks are numbered from 1 without gaps."""
        return self._table.last_sequence

    @property
    def live_tasks(self) -> int:
        """The number of tasks that are unfinished or dead."""
        return self._table.live_tasks

    @property
    def live_payload_bytes(self) -> int:
        """The total payload size of the tasks that are unfinished or dead."""
        return self._table.live_payload_bytes

    @property
    def retained_bytes(self) -> int:
        """An estimate of the bytes in a snapshot that finishing tasks does not free."""
        table = self._table
        values = table.values.size_bytes + _ROW_BYTES * len(table.values.by_key)
        outcomes = table.outcomes.result_bytes + table.feeds.retained_bytes
        return values + outcomes + table.schedules.payload_bytes

    @property
    def needed_outcome_bytes(self) -> int:
        """The size of the outcomes that stay because unfinished tasks need them."""
        return self._table.outcome_bytes - self._table.outcomes.result_bytes

    @property
    def snapshot_bytes(self) -> int:
        table = self._table
        return (
            self.retained_bytes
            + self.needed_outcome_bytes
            + (table.durable.size_bytes - table.durable.pinned_bytes)
            + table.feeds.live_bytes
            + self.live_payload_bytes
            + _ROW_BYTES * self.live_tasks
        )

    @property
    def held_bytes(self) -> int:
        """An estimate of the memory that running tasks can add to or free."""
        return held_bytes(self._table)

    def holdings(self) -> dict[MemoryHolder, Holding]:
        return holdings(self._table)

    @property
    def bulk_bytes(self) -> int:
        """A lower bound of the memory in large buffers, which stays shared with a forked child.

        The id table does not count, because a busy parent writes to all of its pages. Changing a
        reference count copies pages too, so each unpacked result or value loses `_TOUCHED_BYTES`.
        """
        tasks, values = self._table.tasks, self._table.values
        row_bytes = packed_rows.ROW_BYTES * (len(tasks) - len(tasks.objects))
        unpacked_count = len(self._table.outcomes) - len(tasks.packed_outcomes)
        result_bytes = self._table.outcomes.result_bytes - self._table.spilled_result_bytes
        value_bytes = values.size_bytes - values.spilled_bytes
        tombstone_bytes = tombstones.TOMBSTONE_BYTES * len(tasks.tombstones)
        return (
            row_bytes
            + (tombstone_bytes - tasks.tombstones.spilled_bytes)
            + max(result_bytes - _TOUCHED_BYTES * unpacked_count, 0)
            + max(value_bytes - _TOUCHED_BYTES * len(values.by_key), 0)
        )

    @property
    def spilled_bytes(self) -> int:
        """The results, values and tombstones that this replica keeps on its disk."""
        table = self._table
        return (
            table.spilled_result_bytes
            + table.values.spilled_bytes
            + table.tasks.tombstones.spilled_bytes
        )

    @property
    def retained_tasks(self) -> int:
        """The number of finished tasks that wait for their eviction."""
        return len(self._table.outcomes)

    @property
    def stored_responses(self) -> StoredResponses:
        return self._table.stored_responses

    def existing_task(self, queue: QueueName, new: NewTask) -> EnqueuedTask | None:
        """Return the response to an enqueue that would create nothing, or else None."""
        return existing_task(self._table, queue, new)

    def lease_has_ended(self, token: int) -> bool:
        """Return whether a fencing token was granted and can no longer finish its task."""
        task = self._table.by_token.get(token)
        return token <= self._table.last_token and (task is None or task.lease is None)

    @property
    def state_hash(self) -> str:
        """The state hash as 16 hex digits, which is equal on all replicas at an equal log index.

        While an entry is being applied, this is the hash after the previous entry.
        """
        before = self._hash_before
        return f"{self._table.hash if before is None else before:016x}"

    def task(self, task_id: TaskId) -> TaskStatus | None:
        task = self._table.tasks.get_stored(task_id)
        return None if task is None else task_status(self._table, task, with_cause=True)

    def steps(self, task_id: TaskId) -> StepList | None:
        task = self.record_of(task_id)
        return None if task is None else step_list(task)

    def resumed_by(self, dead: Iterable[TaskRecord]) -> list[TaskRecord]:
        """Return the cancelled tasks that would resume if some dead tasks were retried."""
        return resumed_by(self._table, dead)

    def count_resumable(self, dead: Iterable[TaskRecord]) -> int:
        """Count the cancelled tasks that could never resume if some dead tasks were discarded."""
        return count_resumable(self._table, dead)

    @property
    def durable_bytes(self) -> int:
        """The size of the steps and signals of all tasks."""
        return self._table.durable.size_bytes

    def record_of(self, task_id: TaskId) -> TaskRecord | None:
        return self._table.tasks.get_stored(task_id)

    @property
    def record_at(self) -> Callable[[int], TaskRecord | None]:
        """A function that returns the stored task with a sequence number."""
        return self._table.tasks.get_if_kept

    @property
    def feeds(self) -> Feeds:
        return self._table.feeds

    def final_status(self, task: TaskRecord, causes: dict[int, TaskRecord]) -> TaskStatus:
        """Return the status of a task that the last entry finished; see `cause_of`."""
        status = task_status(self._table, task)
        if task.state is not CANCELLED or task.extras is None:
            return status
        return structs.replace(status, cause=cause_of(self._table, task, causes))

    def queue_settings(self, name: QueueName) -> QueueSettings:
        queue = self._table.queues.get(name)
        return QueueSettings() if queue is None else queue.settings

    @property
    def history_ms(self) -> Mapping[str, int]:
        """The retention of history by queue. A change replaces the whole mapping."""
        return self._table.history_ms

    def is_recorded(self, queue: QueueName) -> bool:
        """Return whether a queue has a history. By default a temporary queue has none."""
        return self._table.is_recorded(queue)

    def newest(self, wanted: TaskFilter, before: int) -> NewestSearch:
        """Return one bounded part of a search, downwards from a sequence number."""
        return NewestSearch(self._table, wanted, before)

    def oldest(
        self, wanted: TaskFilter, after: int, until: int, has_text: TaskTest | None
    ) -> Search:
        """Return one bounded part of a search, upwards from a sequence number."""
        return Search(self._table, wanted, after, until, skips=True, has_text=has_text)

    def needing_code(self, count_max: int) -> list[TaskRecord]:
        """Return tasks that wait for newer code, in no particular order."""
        return [self._table.tasks.objects[x] for x in islice(self._table.needing_code, count_max)]

    def queue_of_task(self, task_id: TaskId) -> str | None:
        """Return the queue of a task, or None if neither the task nor its tombstone is stored."""
        task = self._table.tasks.get_by_id(task_id)
        return None if task is None else task.queue

    def queue_of_lease(self, token: int) -> str | None:
        """Return the queue of a fencing token's task, or None if the token can change nothing."""
        task = self._table.by_token.get(token) or self._table.tasks.settled_by(token)
        return None if task is None else task.queue

    def add_worker_hints(self, reply: Leased, *, isolates: bool) -> None:
        add_worker_hints(self._table, reply.leases, isolates=isolates)

    def record_with_token(self, token: int) -> TaskRecord | None:
        """Return the unpacked task whose newest lease has a token, even if that was settled."""
        return self._table.by_token.get(token)

    def is_lease_held(self, token: int) -> bool:
        task = self._table.by_token.get(token)
        return task is not None and task.lease is not None

    def ack_may_wait(self, token: int) -> bool:
        """Return whether a brief delay of an ack can neither hold up a task nor lose the lease."""
        task = self._table.by_token.get(token)
        if task is None or task.lease is None:
            return False
        if task.lease.deadline_ms - self.lease_now_ms < limits.DELAYED_ACK_LEASE_MS_MIN:
            return False
        if (task.extras and task.extras.options.order_key) or self._table.limiter.counts(task):
            return False  # Another task may be waiting for the key.
        if self.feeds.position_of(task.sequence):  # The feed's readers may be between two polls.
            return False
        has_dependents = task.children or self.is_awaited(task.id)
        return not has_dependents and self.queue_settings(task.queue).concurrency is None

    def stored_tasks(self, queue: QueueName) -> int:
        """Return the number of tasks in a queue, including finished ones that are still kept."""
        return self._table.tasks.by_queue.count(queue)

    def debounced_queues(self, key: str) -> list[str]:
        """Return the queues of the tasks that a new call with a debounce key would supersede.

        A dead call counts for the queue that it was enqueued on. It is kept indefinitely, so moving
        it to a queue of dead letters would otherwise lock its own producer out of the key.
        """
        calls, objects = self._table.debounced, self._table.tasks.objects
        unfinished, dead = (
            [objects[each] for each in sorted(index.get(DEBOUNCE_PREFIX + key, ()))]
            for index in (calls.unfinished, calls.dead)
        )
        return [x.queue for x in unfinished] + [x.moved_from or x.queue for x in dead]

    def queue_of_unique_key(self, key: str) -> str | None:
        holder = self._table.unique_keys.get(key)
        return None if holder is None else self.queue_of_task(holder.task_id)

    @property
    def last_token(self) -> int:
        return self._table.last_token

    def search(
        self, wanted: TaskFilter, *, after: int | None = None, has_text: TaskTest | None = None
    ) -> Iterator[TaskRecord]:
        """Yield all matching tasks: newest first, or in ascending order after a sequence number."""
        table, last = self._table, self.last_sequence
        at: int | None = last + 1 if after is None else after
        while at is not None:
            part = (
                NewestSearch(table, wanted, at, has_text)
                if after is None
                else self.oldest(wanted, at, last, has_text)
            )
            yield from part
            at = part.next_after

    @property
    def has_evicted(self) -> bool:
        """Whether any task has ever been evicted, even if it was recalled since."""
        table = self._table
        is_missing = len(table.tasks) < table.last_sequence
        return is_missing or bool(table.tasks.tombstones or table.evicted_ids)

    def unwatched(self, token: int, task_ids: Iterable[TaskId]) -> list[TaskId]:
        """Return those of some tasks that the task with a lease does not watch yet."""
        task = self._table.by_token.get(token)
        if task is None or task.lease is None:
            return []
        watched = (task.durable and task.durable.children) or {}
        return [each for each in task_ids if each not in watched]

    def was_forgotten(self, task_id: TaskId) -> bool:
        """Return whether a task that is not stored was evicted recently."""
        table = self._table
        return task_id in table.evicted_ids or table.tasks.find_tombstoned(task_id) is not None

    def tasks_page(
        self, wanted: TaskFilter, after: int, count_max: int, has_text: TaskTest | None = None
    ) -> TaskPage:
        """Return a page of matching tasks, or their number if `count_max` is 0; see `TasksCall`."""
        search = self.oldest(wanted, after, self.last_sequence, has_text)
        return task_page(self._table, search, count_max)

    def newest_tasks_page(
        self, wanted: TaskFilter, before: int, count_max: int, has_text: TaskTest | None = None
    ) -> TaskPage:
        """Return a page like `tasks_page`, but newest first; see `NewestTasksCall`."""
        search = NewestSearch(self._table, wanted, before or self.last_sequence + 1, has_text)
        return task_page(self._table, search, count_max)

    def names(self) -> list[NameStatus]:
        return self._table.tasks.names.statuses()

    def leased_records(self) -> list[TaskRecord]:
        return list(self._table.by_token.values())

    def held_tasks(self) -> dict[str, list[HeldTask]]:
        return held_tasks(self._table)

    def why(self, task_id: TaskId) -> Why | None:
        task = self.record_of(task_id)
        if task is None:
            return None
        return Why(task_id, state_of(task), reasons(self._table, task))

    @property
    def secret_places(self) -> Mapping[int, Places]:
        """The secret arguments that workers have marked, by sequence number."""
        return self._table.secret_places.by_sequence

    def payload(self, task_id: TaskId) -> TaskPayload | None:
        """Return a known task's payload, which also lists the secrets that workers have marked.

        `CorruptRecord` means that this node must stop.
        """
        task = self.record_of(task_id)
        if task is None:
            return None
        places = self.secret_places.get(task.sequence, ())
        if payload := round_payload(task):
            return TaskPayload(task_id, with_secrets(payload, places))
        if not task.payload_bytes:
            is_kept = not is_final(task)
            return TaskPayload(task_id, b"" if is_kept else None)
        found = self._table.payloads.payload(task.sequence, task_id, task.payload_crc)
        return TaskPayload(task_id, with_secrets(found, places))

    def remembers_request(self, worker: str, request_id: str) -> bool:
        """Return whether a retry of this lease request would return its earlier grants."""
        return bool(self._table.lease_requests.recall(worker, request_id))

    def queue(self, name: QueueName) -> QueueStatus:
        queue = self._table.queues.get(name)
        if queue is None or queue.is_deleted:
            return QueueStatus(name, 0, {state.value: 0 for state in TaskState})
        return queue_status(self._table, queue)

    def oldest_due_at_ms(self, name: QueueName) -> int | None:
        """Return the earliest time at which the next ready task of any priority became ready."""
        queue = self._table.queues.get(name)
        return None if queue is None else oldest_ready_at_ms(self._table, queue)

    def batch_due_at_ms(self, name: QueueName, count: int, linger_ms: int) -> int | None:
        """Return when a batch of up to `count` ready tasks must start, or None if none is ready."""
        queue = self._table.queues.get(name)
        return None if queue is None else batch_due_at_ms(self._table, queue, count, linger_ms)

    def queue_counts(
        self, states: Iterable[str], names: Iterable[QueueName] | None = None
    ) -> dict[str, list[int]]:
        """Return, per queue in `names` (default: all), the counts of `states` and the total."""
        wanted, queues = [TaskState(each) for each in states], self._table.queues
        return {
            name: [*(queue.counts[each] for each in wanted), queue.enqueued]
            for name in (queues if names is None else names)
            if (queue := queues.get(name)) is not None
        }

    def has_queue(self, name: QueueName) -> bool:
        queue = self._table.queues.get(name)
        return queue is not None and not queue.is_deleted

    @property
    def declarations(self) -> int:
        """The number of queues, bindings and schedules."""
        return len(self._table.queues) + len(self.bindings.by_key) + len(self.schedules)

    def queue_list(self) -> QueueList:
        return QueueList([self.queue(name) for name in self.queues()])

    def settings(self) -> Settings:
        return Settings(self._table.quota, limit_statuses(self._table))

    def queue_limits(self, name: QueueName) -> QueueLimits:
        return queue_limits(self._table, name)

    def parked_by_limit(self) -> dict[tuple[str, str], int]:
        return parked_by_limit(self._table)

    def admitted_parked_count(self, name: QueueName) -> int:
        """Estimate how many parked tasks their limits admit now. They wait only for a worker."""
        return self._table.limiter.leasable_after_delegates(name)

    @property
    def may_have_declarations(self) -> bool:
        """Whether some key has a limit, and the entry version allows declaring it for tasks."""
        limiter = self._table.limiter
        return isinstance(limiter, Limiter) and limiter.limited_key_count > 0

    @property
    def parked_tenants(self) -> int:
        """The number of tenants with parked tasks. A tenant counts once for each of its lanes."""
        limiter = self._table.limiter
        return limiter.lanes.share_count if isinstance(limiter, Limiter) else 0

    def is_unlimited(self, status: ScheduleStatus) -> bool:
        """Return whether the calls of a schedule opt out of their task's limit."""
        has_key = limit_key_in(status.schedule) == UNLIMITED_KEY
        return has_key or older_schedules.is_exempt(self._table, status.name)

    @property
    def schedules(self) -> Schedules:
        return self._table.schedules

    @property
    def bindings(self) -> Bindings:
        return self._table.bindings

    @property
    def values(self) -> Values:
        return self._table.values

    @property
    def expiring_queues(self) -> Mapping[str, int]:
        """The idle time in milliseconds after which each temporary queue expires."""
        return self._table.expiring_queues

    @property
    def groups(self) -> Groups:
        return self._table.groups

    def group_table(self) -> GroupTable:
        return group_table(self._table)

    def queues(self) -> list[QueueName]:
        """Return the names of the queues that are not deleted, oldest first."""
        return [name for name, queue in self._table.queues.items() if not queue.is_deleted]

    def ready_count(self, queue: QueueName, coming: int = 0) -> int:
        found = self._table.queues.get(queue)
        return coming if found is None else leasable_count(self._table, found, coming)

    def next_tasks(self, name: QueueName, count_max: int) -> Iterator[TaskRecord]:
        """Yield a queue's next tasks. With fair keys, only the first one is cheap to find."""
        if (queue := self._table.queues.get(name)) is not None:
            numbers = [queue.peek()] if queue.has_fair_keys() else islice(queue, count_max)
            yield from map(self._table.task_in_line, numbers)

    def may_be_chosen(self, task: TaskRecord) -> bool:
        """Return whether a `ChosenLease` would consider a task now."""
        return may_be_chosen(self._table, task)

    def holds_slot(self, token: int) -> bool:
        """Return whether a lease counts towards the concurrency limit of a queue or a key."""
        table = self._table
        task = table.by_token.get(token)
        if task is None or task.lease is None or token in table.slotless_tokens:
            return False
        has_key_limit = table.limiter.has_concurrency_limit(task)
        return has_key_limit or table.queues[task.queue].settings.concurrency is not None

    def sequences_before(self, name: QueueName | None, before: int) -> Iterator[int]:
        """Yield the stored sequence numbers below one, descending, of a queue or of all."""
        if name is None:
            return self._table.tasks.sequences_before(before, with_rows=True)
        return self._table.tasks.by_queue.before(name, before)

    def first_blocker(self, sequence: int) -> int:
        return first_blocker(self._table, sequence)

    def active_tasks(self, part_size: int) -> Iterator[list[TaskRecord]]:
        """Yield the tasks that durable tasks wait for, then those with parents or a past lease.

        Each list comes from at most `part_size` tasks, and may be empty. Entries may be applied
        between two lists, and a task may appear twice.
        """
        awaited_ids, unpacked = list(self._table.durable.watchers), self._table.tasks.objects
        for at in range(0, len(awaited_ids), part_size):
            yield [*filter(None, map(self.record_of, awaited_ids[at : at + part_size]))]
        sequences = list(unpacked)
        for at in range(0, len(sequences), part_size):
            tasks = map(unpacked.get, sequences[at : at + part_size])
            yield [
                task
                for task in tasks
                if task and (task.token or (task.extras and task.extras.parents))
            ]

    def is_awaited(self, task_id: TaskId) -> bool:
        """Return whether a durable task has started a task or waits for it."""
        return task_id in self._table.durable.watchers

    def has_signal_key(self, key: bytes) -> bool:
        return self._table.signal_keys.receiver(key) is not None

    def durable_bytes_of(self, token: int) -> int:
        """Return the size of the steps and signals of the task with a fencing token."""
        task = self._table.by_token.get(token)
        return 0 if task is None or task.durable is None else task.durable.size_bytes

    def next_lease_deadline_ms(self) -> int | None:
        """Return the earliest deadline of a lease, in lease time."""
        return self._table.lease_timers.next_ms()

    def next_wall_due_at_ms(self, eviction_slack_ms: int = 0) -> int | None:
        """Return the wall time at which the next timer is due, not counting schedules."""
        table = self._table
        if table.to_notify:
            return table.wall_now_ms
        evicts_at_ms = table.outcomes.next_ms()
        due_times = (
            table.start_timers.next_ms(),
            table.wait_timers.next_ms() if table.wait_timers.live else None,
            table.grace_timers.next_ms() if table.grace_timers.live else None,
            None if evicts_at_ms is None else evicts_at_ms + eviction_slack_ms,
            next(iter(table.held.values())) if table.held else None,
            table.limiter.next_ms(),
            table.queue_timers.next_ms() if table.queue_timers.heap else None,
            table.unique_keys.next_ms() if table.unique_keys.ends else None,
            table.values.next_ms(),
        )
        return min([each for each in due_times if each is not None], default=None)

    @property
    def entry_version(self) -> int:
        """The highest version among the entries applied so far."""
        return self._table.entry_version

    @property
    def format_version(self) -> int:
        """The format version of a snapshot or backup of this state."""
        return STATE_FORMATS[self._table.entry_version]

    def dump(self) -> Iterator[bytes]:
        """Yield the whole state in chunks of about 256 KiB; equal states give equal bytes."""
        return (chunk for _, chunk in self.dump_keyed())

    def dump_keyed(self) -> Iterator[tuple[int, bytes]]:
        """Yield the chunks of `dump`, each with a key.

        State chunks have the key 0. Payload chunks come last, in ascending order, and their key is
        their first sequence number. `load` does not need them if its payload store already has the
        payloads.
        """
        return dump(self._table)

    @classmethod
    def load(
        cls,
        chunks: Iterable[bytes],
        payloads: Payloads | None = None,
        pause: Callable[[], None] = lambda: None,
        spill: Spill = keep_in_memory,
    ) -> Machine:
        """Rebuild a state machine from the chunks of a dump.

        `payloads` must be empty, and receives the dump's payloads. `pause` also runs while loading.

        Raises:
            CorruptRecord: The chunks are not a valid dump.
        """
        machine = cls(payloads, pause, spill)
        load(machine._table, chunks)
        return machine

    def begin_new_cluster(self, cluster_id: str, *, keeps_groups: bool = True) -> None:
        """Make this the initial state of a new cluster, in which all existing leases are void.

        This is not a command. Use it only on a state that was loaded from a backup and is not
        replicated yet. The state hash does not change, so it can be compared with the backup's.
        `cluster_id` is the new cluster's id as 32 hex digits. Without `keeps_groups`, a home group
        no longer lists its extra groups, and that does change the hash.
        """
        begin_new_cluster(self._table, cluster_id)
        if not keeps_groups:
            drop_extra_groups(self._table)

    def drop_copied_settings(self) -> None:
        """Pause a restored extra group until it has current settings. This changes its hash."""
        drop_copied_settings(self._table)

    def content_hash(self) -> str:
        """Return a hash of the whole state, by a full scan; for tests and verification."""
        digest = blake2b(digest_size=16)
        for chunk in self.dump():
            digest.update(chunk)
        return digest.hexdigest()

    def check_invariants(self) -> None:
        """Scan the whole state, and raise `AssertionError` if it violates an invariant."""
        check_invariants(self._table)
