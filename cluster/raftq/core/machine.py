"""The queue machine: entries in, replies and effects out.

`apply` is total: whatever the bytes are, it returns, and every replica returns the same. A
refused command changes nothing and leaves the state hash as it was.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.commands import clock
from raftq.core.commands.execute import execute_entry
from raftq.core.commands.lease import room, set_queue_timer
from raftq.core.queries.search import NewestSearch, Search
from raftq.core.queries.statuses import (
    held_tasks,
    queue_status,
    task_page,
    task_status,
    unused_queue,
)
from raftq.core.queries.why import reasons
from raftq.core.snapshots.dump import content_hash, dump
from raftq.core.snapshots.load import load
from raftq.core.snapshots.new_cluster import begin_new_cluster
from raftq.core.state.bindings import Bindings
from raftq.core.state.effects import Applied, AppliedReply, Created, Granted, GrantedTask
from raftq.core.state.invariants import check_invariants
from raftq.core.state.schedules import Schedules
from raftq.core.state.table import Table
from raftq.core.state.values import Values
from raftq.core.tasks.payloads import Payloads, PayloadsInMemory
from raftq.core.tasks.task import DEAD, Task, state_of
from raftq.protocol.entries import decode_entry
from raftq.protocol.errors import CorruptRecord, RequestError
from raftq.protocol.fields import OVER, QueueName, TaskId, TaskState
from raftq.protocol.limits import CRASHES_MAX
from raftq.protocol.options import TaskFilter
from raftq.protocol.replies import (
    CommandReply,
    HeldTask,
    Leased,
    LeasedTask,
    NameStatus,
    QueueList,
    QueueStatus,
    Rejected,
    ScheduleList,
    Settings,
    TaskPage,
    TaskPayload,
    TaskStatus,
    Why,
)
from raftq.protocol.versions import STATE_FORMATS

_ENTRY_WORK: Final = 30
"""What an entry takes beside its commands, in microseconds."""
_BYTES_PER_WORK: Final = 100
"""Bytes of an entry that are read and decoded in a microsecond, if they are many small things."""


class Machine:
    """The replicated state of one cluster.

    Args:
        payloads: Where payloads are kept; in memory if it is not given.
        pause: Called in the middle of an entry that takes long. Meanwhile this may be read, though
            some of what the entry does is not done yet; nothing else may be done with it.
    """

    def __init__(
        self, payloads: Payloads | None = None, pause: Callable[[], None] = lambda: None
    ) -> None:
        self._table = Table(PayloadsInMemory() if payloads is None else payloads, pause)
        self._hash_before: int | None = None
        """Of the state before the entry that is being applied."""

    # ------------------------------------------------------------ applying

    def apply(self, raw: bytes, index: int) -> Applied:
        """Apply the log entry of an index. Never raises, whatever the bytes are.

        The index is part of the entry: schedules are told apart by it. Whoever applies the same
        entries with the same indexes gets the same state.

        (A MemoryError, which says nothing about the entry, passes and stops the node.)
        """
        try:
            entry = decode_entry(raw)
        except RequestError as error:
            return Applied(rejected=Rejected(error.code, error.message))
        table = self._table
        table.work += _ENTRY_WORK + len(raw) // _BYTES_PER_WORK
        self._hash_before = table.hash
        table.begin_entry(index, entry.version)
        applied = Applied(index=index)
        clock.advance(table, entry.lease_advance_ms, entry.wall_at_ms)
        execute_entry(table, entry, applied)
        applied.wall_at_ms = table.wall_now_ms
        if table.became_ready:
            self._note_ready(applied)
        if table.lapsed:
            applied.lapsed, table.lapsed = list(table.lapsed), {}
        if table.written:
            applied.written, table.written = table.written, []
        if table.events:
            applied.events, table.events = table.events, []
            for event in applied.events:
                if event.state in OVER:
                    applied.finished += event.ids
        self._hash_before = None
        return applied

    def _note_ready(self, applied: Applied) -> None:
        table = self._table
        applied.ready = list(table.became_ready)
        table.became_ready.clear()
        for name in applied.ready:
            queue = table.queues[name]
            if queue.settings.rate is not None:
                set_queue_timer(table, queue)

    # ------------------------------------------------------------ reading

    def answer(self, reply: AppliedReply) -> CommandReply:
        """Return a reply as its caller gets it: with the payloads of granted tasks, and what became
        of new ones.

        Only for a reply to the entry applied last.

        Raises:
            CorruptRecord: A payload is not what was enqueued; this node must stop.
        """
        if isinstance(reply, Created):
            return reply.enqueued()
        if not isinstance(reply, Granted):
            return reply
        return Leased([self._with_payload(each) for each in reply.leases], reply.is_repeat)

    def _with_payload(self, granted: GrantedTask) -> LeasedTask:
        payload = b""
        if granted.payload_bytes:
            payload = self._table.payloads.payload(
                granted.sequence, granted.task_id, granted.payload_crc
            )
        if len(payload) != granted.payload_bytes or crc32c(payload) != granted.payload_crc:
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
    def lease_now_ms(self) -> int:
        """Lease time."""
        return self._table.lease_now_ms

    @property
    def wall_now_ms(self) -> int:
        """Wall time, milliseconds since 1970."""
        return self._table.wall_now_ms

    @property
    def cluster_id(self) -> str | None:
        """The cluster's identity, once it has one."""
        return self._table.cluster_id

    @property
    def payloads(self) -> Payloads:
        """Where the payloads are."""
        return self._table.payloads

    @property
    def last_sequence(self) -> int:
        """The sequence of the newest task; tasks are numbered from 1 without gaps."""
        return self._table.last_sequence

    @property
    def live_tasks(self) -> int:
        """Tasks that are not done."""
        return self._table.live_tasks

    @property
    def live_payload_bytes(self) -> int:
        """Payload bytes of tasks that are not done."""
        return self._table.live_payload_bytes

    @property
    def state_hash(self) -> str:
        """A number that every change changes, as 16 hex digits; equal on all replicas at an
        equal log index. While an entry is being applied, it is that of the entry before."""
        before = self._hash_before
        return f"{self._table.hash if before is None else before:016x}"

    def task(self, task_id: TaskId) -> TaskStatus | None:
        """Return the status of a task, or None if it is unknown or forgotten."""
        sequence = self._table.tasks.find(task_id)
        if not sequence:
            return None
        return task_status(self._table, self._table.tasks.get(sequence), with_cause=True)

    def queue_of_task(self, task_id: TaskId) -> str | None:
        """Return where a task is; None if that is not known any more."""
        tasks = self._table.tasks
        task = (
            tasks.get(sequence) if (sequence := tasks.find(task_id)) else tasks.find_over(task_id)
        )
        return None if task is None else task.queue

    def queue_of_lease(self, token: int) -> str | None:
        """Return where the task of a fencing token is; None if the token can change nothing."""
        task = self._table.by_token.get(token) or self._table.tasks.tombstones.task_of(token)
        return None if task is None else task.queue

    def must_begin(self, token: int) -> bool:
        """Tell whether a leased task has an expiry, or bears fewer crashes than is usual."""
        task = self._table.by_token.get(token)
        if task is None:
            return False
        has = task.extras and task.extras.options
        if has and (has.expires_at_ms or has.expires_after_ms or has.crashes_max):
            return True
        return self._table.queues[task.queue].settings.crashes_max < CRASHES_MAX

    def queue_of_unique_key(self, key: str) -> str | None:
        """Return where the task is that has a unique key."""
        holder = self._table.unique_keys.get(key)
        return None if holder is None else self.queue_of_task(holder.task_id)

    @property
    def last_token(self) -> int:
        """The newest fencing token."""
        return self._table.last_token

    def search(self, wanted: TaskFilter, *, after: int | None = None) -> Iterator[Task]:
        """Return all tasks that match, to be read only: newest first, or from behind a sequence."""
        table, last = self._table, self.last_sequence
        at: int | None = last + 1 if after is None else after
        while at is not None:
            part = (
                NewestSearch(table, wanted, at)
                if after is None
                else Search(table, wanted, at, last, skips=True)
            )
            yield from part
            at = part.next_after

    def was_forgotten(self, task_id: TaskId) -> bool:
        """Tell whether a task that is not known was forgotten lately."""
        table = self._table
        return task_id in table.forgotten or table.tasks.find_over(task_id) is not None

    def tasks_page(self, wanted: TaskFilter, after: int, count_max: int) -> TaskPage:
        """Return tasks that match, or for a count of 0 how many; see `TasksCall`."""
        search = Search(self._table, wanted, after, self.last_sequence, skips=True)
        return task_page(self._table, search, count_max)

    def newest_tasks_page(self, wanted: TaskFilter, before: int, count_max: int) -> TaskPage:
        """Return the same, newest first; see `NewestTasksCall`."""
        search = NewestSearch(self._table, wanted, before or self.last_sequence + 1)
        return task_page(self._table, search, count_max)

    def names(self) -> list[NameStatus]:
        """Return the counts of tasks by their names, in the order of these."""
        return self._table.tasks.names.statuses()

    def held_tasks(self) -> dict[str, list[HeldTask]]:
        """Return the leased tasks of each worker that has some."""
        return held_tasks(self._table)

    def why(self, task_id: TaskId) -> Why | None:
        """Return what holds a task back, or None if it is unknown or forgotten."""
        sequence = self._table.tasks.find(task_id)
        if not sequence:
            return None
        task = self._table.tasks.get(sequence)
        return Why(task_id, state_of(task), reasons(self._table, task))

    def payload(self, task_id: TaskId) -> TaskPayload | None:
        """Return what a task asks for, or None if it is unknown or forgotten.

        Raises:
            CorruptRecord: It is not what was enqueued; this node must stop.
        """
        sequence = self._table.tasks.find(task_id)
        if not sequence:
            return None
        task = self._table.tasks.get(sequence)
        if not task.payload_bytes:
            is_kept = task.state not in OVER or task.state is DEAD
            return TaskPayload(task_id, b"" if is_kept else None)
        found = self._table.payloads.payload(sequence, task_id, task.payload_crc)
        return TaskPayload(task_id, found)

    def remembers_request(self, worker: str, request_id: str) -> bool:
        """Tell whether repeating this lease call would return what it was granted before."""
        return bool(self._table.lease_requests.recall(worker, request_id))

    def queue(self, name: QueueName) -> QueueStatus:
        """Return counts and settings of a queue; one that was never used has zeros."""
        queue = self._table.queues.get(name)
        if queue is None or queue.is_deleted:
            return unused_queue(name)
        return queue_status(self._table, queue)

    def queue_counts(self, states: Iterable[str]) -> dict[str, list[int]]:
        """Return each queue's tasks in these states, and last all that were ever enqueued."""
        wanted = [TaskState(each) for each in states]
        return {
            name: [*(queue.counts[each] for each in wanted), queue.enqueued]
            for name, queue in self._table.queues.items()
        }

    def has_queue(self, name: QueueName) -> bool:
        """Tell whether a queue was used, and not deleted since."""
        queue = self._table.queues.get(name)
        return queue is not None and not queue.is_deleted

    def queue_list(self) -> QueueList:
        """Return counts and settings of all queues, oldest first."""
        return QueueList([self.queue(name) for name in self.queues()])

    def settings(self) -> Settings:
        """Return the quota of the cluster and the limits of keys."""
        return Settings(self._table.quota, self._table.limit_keys.statuses())

    @property
    def schedules(self) -> Schedules:
        """The schedules; to be read only."""
        return self._table.schedules

    @property
    def bindings(self) -> Bindings:
        """The bindings; to be read only."""
        return self._table.bindings

    @property
    def values(self) -> Values:
        """The values; to be read only."""
        return self._table.values

    @property
    def expiring_queues(self) -> Mapping[str, int]:
        """The queues that end when they are not used for so many milliseconds."""
        return self._table.expiring_queues

    def schedule_list(self, name: str | None = None) -> ScheduleList:
        """Return all schedules, or the one of a name if there is one."""
        return ScheduleList(self._table.schedules.statuses(name))

    def next_schedule_at_ms(self) -> int | None:
        """Return the earliest tick of a schedule, in wall time."""
        return self._table.schedules.next_at_ms()

    def queues(self) -> list[QueueName]:
        """Return the names of all queues, oldest first."""
        return [name for name, queue in self._table.queues.items() if not queue.is_deleted]

    def ready_count(self, queue: QueueName, coming: int = 0) -> int:
        """Return how many tasks of a queue could be leased now, if `coming` more were ready."""
        found = self._table.queues.get(queue)
        return coming if found is None else room(self._table, found, coming)

    def next_lease_deadline_ms(self) -> int | None:
        """Return the earliest deadline of a lease, in lease time."""
        return self._table.lease_timers.next_ms()

    def next_wall_due_at_ms(self) -> int | None:
        """Return when, in wall time, the next thing but a schedule falls due."""
        table = self._table
        if table.to_notify:
            return table.wall_now_ms
        instants = (
            table.start_timers.next_ms(),
            table.wait_timers.next_ms(),
            table.outcomes.next_ms(),
            table.limit_keys.next_ms(),
            table.queue_timers.next_ms(),
            table.unique_keys.next_ms(),
            table.values.next_ms(),
        )
        return min([each for each in instants if each is not None], default=None)

    # ------------------------------------------------------------ whole states

    @property
    def entry_version(self) -> int:
        """The greatest version of the entries that led to this state."""
        return self._table.entry_version

    @property
    def format_version(self) -> int:
        """The format of snapshots and backups that a dump of this state has."""
        return STATE_FORMATS[self._table.entry_version]

    def dump(self) -> Iterator[bytes]:
        """Yield the whole state in chunks of about 256 KiB; equal states give equal bytes."""
        return (chunk for _, chunk in self.dump_keyed())

    def dump_keyed(self) -> Iterator[tuple[int, bytes]]:
        """Yield the same chunks with keys.

        0 for the state; the first sequence, growing, for the payloads, which come last. `load` can
        do without them if its `payloads` have them.
        """
        return dump(self._table)

    @classmethod
    def load(
        cls,
        chunks: Iterable[bytes],
        payloads: Payloads | None = None,
        pause: Callable[[], None] = lambda: None,
    ) -> "Machine":
        """Return the machine that was dumped.

        Args:
            chunks: Of the dump.
            payloads: Empty; gets the payloads of the dump.
            pause: Called after each chunk, and as the machine's own afterwards.

        Raises:
            CorruptRecord: The chunks are no dump.
        """
        machine = cls(payloads, pause)
        load(machine._table, chunks)
        return machine

    def begin_new_cluster(self, cluster_id: str) -> None:
        """Make this the beginning of another cluster, in which no lease of this one counts.

        Not a command: only for a machine that is loaded from a backup and not replicated yet. The
        state hash stays, so that the beginning can be compared with the backup.

        Args:
            cluster_id: The new cluster's; 32 hex digits.
        """
        begin_new_cluster(self._table, cluster_id)

    def content_hash(self) -> str:
        """Return a hash of the whole state, by a full scan; for tests and verification."""
        return content_hash(self._table)

    def check_invariants(self) -> None:
        """Check the whole state by a full scan.

        Raises:
            AssertionError: Something that cannot be is; the text says what.
        """
        check_invariants(self._table)
