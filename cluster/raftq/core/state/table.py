"""The table of everything that is replicated, and the moves that change one task's place.

Invariants: a waiting task is in exactly one place (a ready line, the starts of scheduled tasks, the
line of an order key, parked at a limit key, or named by what it waits for); `by_token` holds the
newest token of each task unless that lease ran out, no other; counts, events and the state hash
change only here.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush

from google_crc32c import value as crc32c

from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.queues.timers import LeaseTimers, QueueTimers, StartTimers, Timers
from raftq.core.queues.token_bucket import Bucket
from raftq.core.state.bindings import Bindings
from raftq.core.state.effects import Event
from raftq.core.state.limit_keys import LimitKeys
from raftq.core.state.order_keys import OrderKeys
from raftq.core.state.remembered_answers import FirstAnswers, LeaseRequests
from raftq.core.state.schedules import Schedules
from raftq.core.state.state_hash import FIRST, MASK, PRIME, fold_move
from raftq.core.state.unique_keys import UniqueKeys
from raftq.core.state.values import Values
from raftq.core.tasks.outcomes import Forgotten, Outcomes
from raftq.core.tasks.payloads import Payloads
from raftq.core.tasks.task import (
    BLOCKED,
    DEAD,
    READY,
    SCHEDULED,
    STATE_NUMBERS,
    TRANSITIONS,
    Blocked,
    Extras,
    Label,
    Task,
)
from raftq.core.tasks.task_store import TaskStore
from raftq.protocol import limits
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import TaskState
from raftq.protocol.options import Quota
from raftq.protocol.versions import ENTRY_VERSION_THAT_REMEMBERS, ENTRY_VERSIONS_READABLE


def _wait_due(task: Task) -> tuple[int, int] | None:
    """Return when a task that waits expires or must have been confirmed."""
    at_ms = 0 if task.extras is None or task.state not in WAITING else due_at_ms(task.extras)
    return (at_ms, task.sequence) if at_ms else None


def due_at_ms(extras: Extras) -> int:
    """Return the earlier of a task's expiry and the end of its time to be confirmed, or 0."""
    instants = [each for each in (extras.expires_at_ms, extras.confirm_by_ms) if each]
    return min(instants, default=0)


class Table:
    """The tasks of a cluster at one log index.

    Args:
        payloads: Where their payloads are.
        pause: Called in the middle of long work, when others may have their turn.
    """

    __slots__ = (  # One by one, tasks are enqueued, leased and finished 3 % faster with it.
        "_free_numbers",
        "_pause",
        "_to_drop",
        "became_ready",
        "bindings",
        "by_token",
        "children_left",
        "cluster_id",
        "entry_version",
        "events",
        "expiring_queues",
        "first_answers",
        "forgotten",
        "hash",
        "index",
        "lapsed",
        "last_sequence",
        "last_token",
        "lease_now_ms",
        "lease_requests",
        "lease_timers",
        "limit_keys",
        "live_payload_bytes",
        "live_tasks",
        "notified_until",
        "order_keys",
        "outcomes",
        "payloads",
        "queue_deletions",
        "queue_names",
        "queue_timers",
        "queues",
        "quota",
        "quota_bucket",
        "schedules",
        "start_timers",
        "tasks",
        "ties_left",
        "to_notify",
        "unique_keys",
        "values",
        "wait_timers",
        "wall_now_ms",
        "work",
        "written",
    )

    def __init__(self, payloads: Payloads, pause: Callable[[], None]) -> None:
        self.payloads = payloads
        self._pause = pause
        self.work: int = 0
        """About how many microseconds of work were done since then, on a quiet machine."""
        self._to_drop: list[int] = []
        self.index = 0
        """Of the entry that is being applied."""
        self.entry_version = min(ENTRY_VERSIONS_READABLE)
        """The greatest of all entries so far, the one that is being applied included: every member
        knows it, so what it brought holds from then on."""
        self.lease_now_ms: int = 0
        self.wall_now_ms = 0
        self.cluster_id: str | None = None
        self.hash = FIRST
        self.last_sequence = 0
        self.last_token = 0
        self.live_tasks = 0
        self.live_payload_bytes = 0
        self.queue_names: list[str] = []
        """By their numbers; empty where a queue was forgotten."""
        self._free_numbers: list[int] = []
        self.queue_deletions = 0
        self.expiring_queues: dict[str, int] = {}
        """After how many milliseconds without use the leader ends them."""
        self.bindings = Bindings()
        self.values = Values()
        self.written: list[str] = []
        """Keys of the values that were written since this was last emptied."""
        self.tasks = TaskStore(self.queue_names)
        self.by_token: dict[int, Task] = {}
        self.queues: dict[str, ReadyQueue] = {}
        self.lease_timers = LeaseTimers(self.by_token)
        self.start_timers = StartTimers()
        self.wait_timers: Timers[Task] = Timers(_wait_due)
        """When waiting tasks expire, or must have been confirmed."""
        self.outcomes = Outcomes()
        self.forgotten = Forgotten()
        self.lease_requests = LeaseRequests()
        self.first_answers = FirstAnswers()
        self.unique_keys = UniqueKeys()
        self.order_keys = OrderKeys()
        self.limit_keys = LimitKeys()
        self.schedules = Schedules()
        self.quota = Quota()
        self.quota_bucket: Bucket | None = None
        self.queue_timers = QueueTimers()
        """Queues that have ready tasks and wait for a token of their rate."""
        self.became_ready: dict[str, None] = {}
        """Queues of which more can be leased since this was last emptied, in order."""
        self.lapsed: dict[str, None] = {}
        """Workers of which a lease ran out since this was last emptied, in order."""
        self.events: list[Event] = []
        """What became of tasks since this was last emptied, in order."""
        self.to_notify: deque[Task] = deque()
        """Tasks that are over, whose children or parents do not know it yet."""
        self.notified_until = 0
        """The sequence of the last child of the first of them that knows; 0 if none does."""
        self.children_left = 0
        """How many more children are notified in this entry."""
        self.ties_left = 0
        """From how many more parents children are taken in this entry."""

    def may_pause(self) -> None:
        """Let others have their turn if enough was done in this one.

        They read this state: each task must be in one place, and be counted there. To be called
        behind each piece of work that a command can ask for many times.
        """
        if self.work >= limits.WORK_PER_TURN:
            self._pause()
            self.work = 0

    # ------------------------------------------------------------ the state hash

    def mix(self, *numbers: int) -> None:
        """Fold numbers into the state hash."""
        value = self.hash
        for number in numbers:
            value = (value ^ number) * PRIME & MASK
        self.hash = value

    def mix_text(self, text: str) -> None:
        """Fold a text into the state hash."""
        self.mix(crc32c(text.encode()))

    # ------------------------------------------------------------ counting

    def count(
        self, queue: ReadyQueue, old: TaskState | None, new: TaskState, tasks: int = 1
    ) -> None:
        """Count tasks that change their state; everything that counts states hangs on this."""
        assert new in TRANSITIONS[old], f"illegal move of a task from {old} to {new}"
        counts = queue.counts
        if old is not None:
            counts[old] -= tasks
        counts[new] += tasks

    def note(self, state: TaskState, queue: str, ids: list[bytes], labels: list[Label]) -> None:
        """Tell that tasks came into a state; takes the lists."""
        events = self.events
        if events and (last := events[-1]).state is state and last.queue == queue:
            last.ids.extend(ids)
            last.labels.extend(labels)
        else:
            events.append(Event(state, queue, ids, labels))

    # ------------------------------------------------------------ new tasks

    def add_queue(self, name: str) -> ReadyQueue:
        """Create a queue."""
        number = heappop(self._free_numbers) if self._free_numbers else len(self.queue_names)
        queue = self.queues[name] = ReadyQueue(name, number, self._ready_at_ms)
        self.queue_names[number : number + 1] = [name]
        return queue

    def forget_queue(self, queue: ReadyQueue) -> None:
        """Free the number of a queue that nothing names."""
        del self.queues[queue.name]
        self.queue_names[queue.number] = ""
        heappush(self._free_numbers, queue.number)
        self.mix(queue.number)

    def restore_queue_numbers(self, names: list[str]) -> None:
        """Number the queues of a dump, before its tasks come."""
        assert sorted(filter(None, names)) == sorted(self.queues), "other queues are numbered"
        self.queue_names[:] = names
        for number, name in enumerate(names):
            if name:
                self.queues[name].number = number
            else:
                self._free_numbers.append(number)

    def _ready_at_ms(self, sequence: int) -> int:
        task = self.tasks.get(sequence)
        return max(task.enqueued_at_ms, task.not_before_at_ms)

    def queue_of(self, name: str) -> ReadyQueue:
        """Return a queue, created if it is new."""
        queue = self.queues.get(name)
        if queue is None:
            queue = self.add_queue(name)
            self.mix_text(name)
        elif queue.is_deleted:
            queue.is_deleted = False
            self.mix_text(name)
        return queue

    # ------------------------------------------------------------ places

    def change(self, task: Task, state: TaskState) -> ReadyQueue:
        """Change the state of a task that is an object."""
        self.work += 5
        queue = self.queues[task.queue]
        self.count(queue, task.state, state)
        if state is DEAD or task.state is DEAD:
            self.tasks.names.count_dead(task, 1 if state is DEAD else -1)
        task.state = state
        self.hash = fold_move(self.hash, task.sequence, STATE_NUMBERS[state], task.token)
        self.note(state, task.queue, [task.id], [task.label])
        return queue

    def put_scheduled(self, task: Task) -> None:
        """Let a task that has no place wait for its time."""
        self.change(task, SCHEDULED)
        self.mix(task.not_before_at_ms)
        self.start_timers.add(task.not_before_at_ms, task.sequence)

    def put_blocked(self, task: Task, by: Blocked) -> None:
        """Let a task that has no place wait for something else than its time."""
        assert task.extras is not None
        self.change(task, BLOCKED)
        task.extras.blocked_by = by

    def put_ready(self, task: Task, *, at_front: bool) -> None:
        """Put a task that has no place in line."""
        queue = self.change(task, READY)
        push = queue.push_front if at_front else queue.push_back
        if task.extras is not None and (fair_key := task.extras.options.fair_key):
            push(task.sequence, task.priority, fair_key=fair_key)
        else:
            push(task.sequence, task.priority)
        self.became_ready[queue.name] = None

    def take_out(self, task: Task) -> None:
        """Take a waiting task from its place; it keeps its state, and must get another.

        Its place in the line of an order key it keeps.
        """
        self.tasks.own(task)
        extras = task.extras
        if task.state is SCHEDULED:
            self.start_timers.remove(task.not_before_at_ms, task.sequence)
        elif task.state is READY:
            fair_key = "" if extras is None else extras.options.fair_key or ""
            self.queues[task.queue].remove(task.sequence, task.priority, fair_key)
            self.unpark_next(task)
        elif task.state is BLOCKED and extras is not None:
            if extras.blocked_by is Blocked.LIMIT_KEY:
                key = extras.options.limit_key or ""
                self.limit_keys.remove_parked(key, task.queue, task.priority, task.sequence)
            extras.blocked_by = None

    def unpark(self, sequences: Iterable[int]) -> None:
        """Let tasks on that were parked because of their limit key."""
        for sequence in sequences:
            task = self.tasks.objects[sequence]
            assert task.extras is not None
            task.extras.blocked_by = None
            self.put_ready(task, at_front=True)

    def unpark_next(self, task: Task) -> None:
        """Let a parked task on instead of one that was ready in the same queue, and is not any
        more: else none of them would be tried again."""
        if task.extras is not None and (key := task.extras.options.limit_key) is not None:
            self.unpark(self.limit_keys.unpark_next(key, task.queue, self.wall_now_ms))

    def move(self, task: Task, to_queue: str) -> None:
        """Make a task that has no place, or a dead one, another queue's."""
        assert task.state is not None
        old, new = self.queues[task.queue], self.queue_of(to_queue)
        for queue, sign in ((old, -1), (new, 1)):
            queue.enqueued += sign
            queue.counts[task.state] += sign
            queue.payload_bytes += sign * task.payload_bytes
        task.moved_from = task.moved_from or task.queue
        if task.moved_from == to_queue:
            task.moved_from = None
        task.queue = to_queue
        self.mix(task.sequence, new.number)

    def set_wait_timer(self, task: Task) -> None:
        """Enter, move or remove the instant at which a waiting task expires or must have been
        confirmed; to be called when that, or whether it waits, may have changed."""
        extras = task.extras
        if extras is None:
            return
        due = _wait_due(task)
        at_ms = 0 if due is None else due[0]
        if at_ms == extras.wait_timer_ms:
            return
        if due is None:
            self.wait_timers.forget()
        else:
            enter = self.wait_timers.move if extras.wait_timer_ms else self.wait_timers.add
            enter(*due, task)
        extras.wait_timer_ms = at_ms

    def drop_payloads(self, tasks: Sequence[Task], queue: ReadyQueue) -> None:
        """Forget the payloads of a queue's tasks that are over for good, before the next entry is
        applied."""
        payload_bytes = 0
        for task in tasks:
            payload_bytes += task.payload_bytes
            task.payload_bytes = 0
            self._to_drop.append(task.sequence)
        self.tasks.names.count_finished(tasks)
        self.live_tasks -= len(tasks)
        self.live_payload_bytes -= payload_bytes
        queue.payload_bytes -= payload_bytes

    def begin_entry(self, index: int, version: int) -> None:
        """Begin with the entry of an index: drop the payloads of the tasks that the one before
        finished."""
        self.index = index
        if version > self.entry_version:
            before, self.entry_version = self.entry_version, version
            if before < ENTRY_VERSION_THAT_REMEMBERS and self._was_used():
                # Of entries before this one no answer was kept, and calls may be repeated now.
                self.first_answers.forget_all(self.lease_now_ms)
        if self._to_drop:
            self.work += len(self._to_drop)
            self.payloads.drop(self._to_drop)
            self._to_drop = []

    def _was_used(self) -> bool:
        """Tell whether any client has changed anything yet."""
        is_set = any(self.limit_keys.rows()) or self.quota != Quota()
        return bool(self.queues) or len(self.schedules) > 0 or is_set
