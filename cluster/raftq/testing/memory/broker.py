"""The in-memory broker, which runs the real state machine on a virtual clock."""

import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from random import Random
from typing import Final

from msgspec import structs

from raftq._aliases import released_names
from raftq.app.testing.clock import VirtualClock
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.calls import (
    AnnounceWorker,
    Call,
    ClusterCall,
    LeaseCall,
    ReadCall,
    Restart,
    ResultCall,
    TaskCall,
    WaitingCall,
    WatchCall,
    WorkerLeaseCall,
    is_prefetch_only,
)
from raftq.protocol.commands import (
    Ack,
    Checkpoint,
    Command,
    DeleteQueue,
    EndRuns,
    Enqueue,
    EnqueueParts,
    FireSchedule,
    FoundCluster,
    Requeue,
    RequeueItem,
    Sweep,
    follow_ups_of,
)
from raftq.protocol.errors import InvalidRequest, NotReady, RaftqError
from raftq.protocol.events import Position
from raftq.protocol.feeds import FeedCall, FeedRead, FeedReply, FeedsCall
from raftq.protocol.fields import Consistency, QueueName, TaskState
from raftq.protocol.history import Coverage, FindingsCall, HistoryRead, TaskFindings
from raftq.protocol.options import NewTask
from raftq.protocol.replies import (
    ClusterStatus,
    CommandReply,
    Done,
    Leased,
    NodeStatus,
    Rejected,
    Reply,
    Swept,
    TaskStatus,
)
from raftq.protocol.topics import Publish, copy_for, matches, overrides_of
from raftq.protocol.values import ValuesCall
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire import codec
from raftq.server.admission.checks import ClientCommand, admit, is_command, target_queues
from raftq.server.admission.chosen_tasks import choose_tasks
from raftq.server.events.recent_events import Cursor, EventFilter, EventRing
from raftq.server.feeds import replies as feed_replies
from raftq.server.feeds.cache import FeedCache
from raftq.server.history.answers import answer_from_memory
from raftq.server.history.in_memory import RetainedPayloads
from raftq.server.history.lookups import not_found
from raftq.server.presence.queue_expiry import UnusedQueues, cancel_command
from raftq.server.presence.workers import Workers
from raftq.server.queries import is_read, read
from raftq.server.schedules.firing import fire_commands
from raftq.server.waiting.lease_waiters import linger_ends_at_ms, linger_ms_of
from raftq.server.waiting.result_waiters import is_finished
from raftq.server.waiting.value_waiters import read_values

NODE: Final = "memory"
_CLUSTER_ID: Final = "memory"
_TERM: Final = 1
_SCHEDULES_AT_ONCE: Final = 100
_NO_HISTORY: Final = Coverage(
    NODE,
    "An in-memory cluster keeps no history, so this shows only the tasks that it still holds.",
    is_available=False,
)


class Poll:
    """A waiting request, whose future receives the reply."""

    def __init__(self, call: WaitingCall, wait_ends_at_ms: int) -> None:
        self.call = call
        self.wait_ends_at_ms = wait_ends_at_ms
        self.future: Future[Reply] = Future()

    def answer(self, reply: Reply | Exception) -> None:
        """Deliver the reply, unless the caller has stopped waiting."""
        if not self.future.set_running_or_notify_cancel():
            return
        if isinstance(reply, Exception):
            self.future.set_exception(reply)
        else:
            self.future.set_result(reply)


@released_names("cursor leave lock next_entry poll wake")
class MemoryBroker:
    """An in-memory cluster that behaves like the leader of a single-node cluster.

    Requests are executed immediately on the caller's thread, and any thread may send them. A
    request that waits for a task or a result becomes a `Poll`, which a later request or `advance`
    answers. Most tests use the broker indirectly, through `app.testing()`.

    Example:
        >>> from raftq.testing.memory.clients import client
        >>> broker = MemoryBroker(start_at_ms=1_700_000_000_000)
        >>> with client(broker) as producer:
        ...     _ = producer.enqueue("mail", b"hello", delay="1m")
        >>> broker.ready_queues()
        []
        >>> broker.advance(60_000)
        >>> broker.ready_queues()
        ['mail']

    Args:
        start_at_ms: The initial wall time, in milliseconds since the Unix epoch.
        seed: The random seed for the ids that clients generate. Defaults to 0.
    """

    def __init__(self, start_at_ms: int, seed: int = 0) -> None:
        self.clock = VirtualClock(start_at_ms)
        self.random = Random(seed)
        self.enqueued: list[tuple[QueueName, NewTask]] = []
        """Every task that was created, in order."""
        self._lock = threading.RLock()
        """Guards all state. Hold it while reading from a cursor."""
        self._machine = Machine(payloads=RetainedPayloads())
        self._workers = Workers(lambda: self.clock.wall_ms)
        self._entries = 0
        self._polls: list[Poll] = []
        self._unused = UnusedQueues()
        self._ring = EventRing()
        self._feed_cache = FeedCache()
        self._subscribers: list[Future[None]] = []
        """The subscribers that are waiting for the next log entry."""
        self._apply([FoundCluster(_CLUSTER_ID)])

    def execute(self, call: Call) -> Reply:
        """Execute a validated request without waiting, and return its reply.

        Raises:
            RaftqError: The error that a leader would return.
        """
        with self._lock:
            if isinstance(call, WatchCall):
                return Leased([])
            if isinstance(call, LeaseCall):
                return self._grant(call) if self._can_serve(call) else Leased([])
            if is_read(call) or isinstance(call, FeedRead):
                return self._read(call)
            if is_command(call):
                return self._command(call)
            if isinstance(call, Restart):
                task = self._read(TaskCall(call.id))
                assert isinstance(task, TaskStatus)
                if is_running := (task.state, task.token) == (TaskState.LEASED, call.token):
                    self._command(Requeue([RequeueItem(call.token)]))
                return Done(is_running, self._entries)
            if isinstance(call, AnnounceWorker):
                return self._workers.announce(call)
            if isinstance(call, ClusterCall):
                return self._status()
            if isinstance(call, HistoryRead):
                return answer_from_memory(self._machine, call, _NO_HISTORY)
            if isinstance(call, FindingsCall):
                return TaskFindings([], _NO_HISTORY)
            raise InvalidRequest(
                "an in-memory cluster has no nodes to add, remove or choose from; use "
                "real ones (the fixture raftq_cluster)"
            )

    def _poll(self, call: WaitingCall) -> Poll:
        """Start a request that waits. It times out in virtual time.

        A caller that stops waiting must call `_leave`.

        Raises:
            RaftqError: The error that a leader would return immediately.
        """
        with self._lock:
            if isinstance(call, WatchCall):
                raise InvalidRequest("an in-memory cluster has no groups to watch")
            poll = Poll(call, self.clock.wall_ms + call.wait_ms)
            if isinstance(call, ResultCall):
                self._read(call)  # An unknown task is an immediate error.
            if isinstance(call, LeaseCall):
                for earlier, other in self._lease_polls():
                    if (other.worker, other.request_id) == (call.worker, call.request_id):
                        self._finish_poll(earlier)  # A retry supersedes the original request.
            self._polls.append(poll)
            if isinstance(call, LeaseCall):
                self._offer(poll, call)
            elif self._has_answer(call):
                self._finish_poll(poll)
            return poll

    def _leave(self, poll: Poll) -> None:
        """Remove a poll whose caller has stopped waiting. This is idempotent."""
        with self._lock:
            if poll in self._polls:
                self._polls.remove(poll)

    def _read(self, call: ReadCall | FeedRead) -> Reply:
        if isinstance(call, FeedRead):
            return _read_feed(self._machine, self._feed_cache, call)
        if isinstance(call, TaskCall | ResultCall) and call.min_index > self._entries:
            raise NotReady(
                f"this node has applied the log up to entry {self._entries}, and not up to "
                f"{call.min_index}; ask another node, or try again"
            )
        reply = read(self._machine, self._workers, call, self._entries)
        if not isinstance(reply, TaskStatus):
            return reply
        lag_ms = 0 if call.consistency is Consistency.STALE else None
        return structs.replace(reply, applied_index=self._entries, lag_ms=lag_ms)

    def _command(self, command: ClientCommand) -> Reply:
        command = admit(command, self._machine, lambda: self.clock.wall_ms)
        self._unused.use(target_queues(command))
        if isinstance(command, Sweep) and command.filter.has_text_criteria:
            command = choose_tasks(self._machine, command)
        (reply,) = self._apply([command])
        self._finish_due_work()
        return self._unwrap(reply)

    def _finish_due_work(self) -> None:
        """Apply the entries with which a leader continues work that exceeded one entry's limit."""
        while (at_ms := self._machine.next_wall_due_at_ms()) and at_ms <= self.clock.wall_ms:
            self._apply([])

    def _unwrap(self, reply: CommandReply) -> Reply:
        if isinstance(reply, Rejected):
            raise reply.error()
        return reply

    def _can_serve(self, call: LeaseCall) -> bool:
        """Return whether a lease needs a log entry. As on a node, an empty poll writes none."""
        self._unused.use(call.queues)
        return self._machine.remembers_request(call.worker, call.request_id) or any(
            self._machine.ready_count(queue) for queue in call.queues
        )

    def _grant(self, call: LeaseCall) -> Leased:
        reply = self._unwrap(self._apply([call.command()])[0])
        assert isinstance(reply, Leased)
        self._machine.add_worker_hints(reply, isolates=isinstance(call, WorkerLeaseCall))
        return reply

    def _offer(self, poll: Poll, call: LeaseCall) -> None:
        """Lease ready tasks for a poll. It keeps waiting if limit keys block all of them."""
        while poll in self._polls and self._can_serve(call) and not self._linger_left_ms(call):
            at = self._polls.index(poll)
            del self._polls[at]  # Tasks that this lease makes ready go to other polls.
            reply = self._grant(call)
            if reply.leases or reply.is_repeat or is_prefetch_only(call):
                poll.answer(reply)
            else:
                self._polls.insert(at, poll)

    def _linger_left_ms(self, call: LeaseCall) -> int:
        """Return how much longer a call for a batch waits for more tasks than are ready."""
        machine, linger_ms = self._machine, linger_ms_of(call)
        if not linger_ms or machine.remembers_request(call.worker, call.request_id):
            return 0
        if sum(map(machine.ready_count, set(call.queues))) >= call.count:
            return 0
        ends_at_ms = linger_ends_at_ms(machine, call, linger_ms)
        return 0 if ends_at_ms is None else max(ends_at_ms - self.clock.wall_ms, 0)

    def _lease_polls(self) -> list[tuple[Poll, LeaseCall]]:
        return [(poll, poll.call) for poll in self._polls if isinstance(poll.call, LeaseCall)]

    def _finish_poll(self, poll: Poll) -> None:
        self._polls.remove(poll)
        if isinstance(poll.call, LeaseCall):
            poll.answer(Leased([]))
            return
        try:
            poll.answer(self._read(poll.call))
        except RaftqError as error:
            poll.answer(error)

    def _serve(self, ready: Iterable[QueueName]) -> None:
        """Offer ready tasks to the waiting polls in order of arrival."""
        for queue in ready:
            for poll, call in self._lease_polls():
                if queue in call.queues:
                    self._offer(poll, call)

    def _answer_reads(self, applied: Applied) -> None:
        """Finish the polls for results, values and feeds that an applied entry has satisfied."""
        finished = set(applied.finished)
        for poll in list(self._polls):
            match poll.call:
                case LeaseCall():
                    continue
                case ResultCall(task_id=task_id):
                    is_affected = task_id in finished
                case ValuesCall():
                    is_affected = True
                case _:  # It reads a feed.
                    is_affected = bool(applied.emitted or finished)
            if is_affected and self._has_answer(poll.call):
                self._finish_poll(poll)

    def _has_answer(self, call: ResultCall | ValuesCall | FeedRead) -> bool:
        """Return whether a waiting read can finish. An error, or an unknown task, also ends it."""
        if isinstance(call, ResultCall):
            status = self._machine.task(call.task_id)
            return status is None or is_finished(status)
        if isinstance(call, ValuesCall):
            return bool(read_values(self._machine, call).values)
        try:
            return feed_replies.ends_wait(call, _read_feed(self._machine, self._feed_cache, call))
        except RaftqError:
            return True

    def _cursor(self, position: Position | None, wanted: EventFilter) -> Cursor:
        """Return a cursor over the events after `position`, or from now if that is None.

        Raises:
            EventsLost: Events that old are no longer kept.
        """
        with self._lock:
            return Cursor(self._ring, position or Position(self._entries), wanted)

    def _next_entry(self, cursor: Cursor) -> Future[None]:
        """Return a future that completes when the cursor has something to read."""
        with self._lock:
            waiting: Future[None] = Future()
            self._subscribers.append(waiting)
            if cursor.is_behind:
                self._wake_subscribers()
            return waiting

    def _wake(self, waiting: Future[None]) -> None:
        """Complete a future from `_next_entry` early."""
        with self._lock:
            if waiting in self._subscribers:
                self._subscribers.remove(waiting)
                if waiting.set_running_or_notify_cancel():
                    waiting.set_result(None)

    def _wake_subscribers(self) -> None:
        for waiting in list(self._subscribers):
            self._wake(waiting)

    def advance(self, by_ms: int) -> None:
        """Advance wall time and lease time by `by_ms`, processing what becomes due in order."""
        with self._lock:
            end_at_ms = self.clock.wall_ms + by_ms
            while (left_ms := end_at_ms - self.clock.wall_ms) > 0:
                step_ms = min(left_ms, self._until_due_ms())
                self._expire_unused_queues(0)
                self.clock.move(step_ms)
                self._apply([], step_ms)
                self._finish_due_work()
                self._expire_unused_queues(step_ms)
                while due := self._due_ticks():
                    self._apply(due)
                for poll, call in self._lease_polls():
                    if linger_ms_of(call):
                        self._offer(poll, call)
                for poll in list(self._polls):
                    if poll.wait_ends_at_ms <= self.clock.wall_ms:
                        self._finish_poll(poll)

    def _expire_unused_queues(self, passed_ms: int) -> None:
        polled = {queue for _, call in self._lease_polls() for queue in call.queues}
        self._unused.pass_time(self._machine, passed_ms, polled.__contains__)
        while self._unused.due:
            name = next(iter(self._unused.due))
            after: int | None = self._unused.due.pop(name)
            while after is not None:
                page, _ = self._apply([cancel_command(name, after), DeleteQueue(name)])
                assert isinstance(page, Swept)
                after = page.next_after

    def _due_ticks(self) -> list[Command]:
        """Return the commands that fire the due schedule ticks."""
        machine, now_ms = self._machine, self.clock.wall_ms
        due = list(machine.schedules.due(now_ms, _SCHEDULES_AT_ONCE))
        return [tick for entry in due for tick in fire_commands(entry, _CLUSTER_ID, now_ms)]

    def _until_due_ms(self) -> int:
        """Return the time until the next deadline, capped at the step that one entry can carry."""
        machine, now_ms = self._machine, self.clock.wall_ms
        delays = [limits.LEASE_TIME_STEP_MAX_MS]
        delays += [poll.wait_ends_at_ms - now_ms for poll in self._polls]
        delays += filter(None, (self._linger_left_ms(call) for _, call in self._lease_polls()))
        if (lease_ms := machine.next_lease_deadline_ms()) is not None:
            delays.append(lease_ms - machine.lease_now_ms)
        for wall_ms in (machine.next_wall_due_at_ms(), machine.schedules.next_at_ms()):
            if wall_ms is not None:
                delays.append(wall_ms - now_ms)
        return max(min(delays), 1)

    def ready_queues(self) -> list[QueueName]:
        """Return the queues that have ready tasks, oldest queue first."""
        with self._lock:
            machine = self._machine
            return [queue for queue in machine.queues() if machine.ready_count(queue)]

    def _apply(self, commands: list[Command], lease_advance_ms: int = 0) -> list[CommandReply]:
        """Encode and apply a log entry, then answer the polls that it satisfies."""
        machine = self._machine
        requested = [
            (queue, task)
            for queue, task in self._requested_tasks(commands)
            if machine.task(task.id) is None
        ]
        entry = [ENTRY_VERSION, lease_advance_ms, self.clock.wall_ms, commands]
        self._entries += 1
        applied = machine.apply(codec.encode(entry), self._entries)
        assert applied.rejected is None, f"the state machine rejected an entry: {applied.rejected}"
        self.enqueued += [(queue, task) for queue, task in requested if machine.task(task.id)]
        replies = [machine.answer(reply) for reply in applied.replies]
        self._ring.append(applied)
        self._wake_subscribers()
        self._feed_cache.on_applied(applied)
        self._answer_reads(applied)
        self._serve(applied.ready)
        return replies

    def _requested_tasks(self, commands: Iterable[Command]) -> Iterator[tuple[QueueName, NewTask]]:
        """Yield (queue, task) for each task that the commands enqueue, even if it exists."""
        for command in commands:
            match command:
                case Enqueue(queue=queue, tasks=tasks):
                    yield from ((queue, task) for task in tasks)
                case EnqueueParts(parts=parts) | Checkpoint(follow_ups=parts):
                    yield from ((part.queue, task) for part in parts for task in part.tasks)
                case Publish(topic=topic):
                    bindings = self._machine.bindings.rows()
                    listening = {x.listener: x for x in bindings if matches(x.pattern, topic)}
                    for binding in listening.values():
                        yield binding.queue, copy_for(binding, command.task, overrides_of(command))
                case Ack() | EndRuns():
                    for part in follow_ups_of(command):
                        yield from ((part.queue, task) for task in part.tasks)
                case FireSchedule(name=name, task=task) if task is not None:
                    entry = self._machine.schedules.get(name)
                    if entry is not None:
                        yield entry.schedule.queue, task
                case _:
                    pass

    def _status(self) -> ClusterStatus:
        node = NodeStatus(NODE, "", "", "", "leader", reachable=True)
        machine = self._machine
        return ClusterStatus(
            cluster_id=machine.cluster_id or "",
            node=NODE,
            leader=NODE,
            term=_TERM,
            commit_index=self._entries,
            applied_index=self._entries,
            state_hash=machine.state_hash,
            nodes=[node],
        )


def _read_feed(machine: Machine, cache: FeedCache, call: FeedRead) -> FeedReply:
    """Read from the cache, without waiting. It raises the errors that a node would return."""
    if isinstance(call, FeedsCall):  # It reads several feeds at once.
        return feed_replies.changed_parts(machine, cache, call)
    owner = feed_replies.stored_owner(machine, call.task_id)
    if owner is None:
        raise not_found(machine, call.task_id)
    if not isinstance(call, FeedCall):  # It is a `FeedHeadCall`.
        latest_values = feed_replies.stored_latest(machine, owner)
        return feed_replies.head_of(machine, call, owner, latest_values)
    if error := feed_replies.cursor_error(machine, call, owner):
        raise error
    return feed_replies.part_of(machine, owner, cache.read(owner.id, owner.sequence, call.after))
