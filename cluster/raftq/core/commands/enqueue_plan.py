"""Validates an enqueue and determines which of its tasks are new.

Nothing is changed here. `enqueue` carries out the plan without validating it again.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

from google_crc32c import value as crc32c
from msgspec import Struct, structs

from raftq.core.commands.quotas import is_limited
from raftq.core.commands.readiness import is_independent
from raftq.core.commands.unconfirmed_keys import (
    can_share,
    defers_conflict,
    has_provisional_key,
    is_mid_run,
    unfinished_task,
)
from raftq.core.state.table import Table
from raftq.core.state.unique_keys import Holder
from raftq.core.tasks.task import (
    DONE,
    READY,
    UNKNOWN_PAYLOAD_CRC,
    TaskRecord,
    is_final,
    state_of,
)
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import Conflict, InvalidRequest, KeyTaken, RaftqError, UnknownTask
from raftq.protocol.fields import OnConflict
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import EnqueuedTask, Rejected
from raftq.protocol.versions import Since


class PlannedTask(Struct, frozen=True, gc=False):
    """A task to create, and the holder of its unique key that must be cancelled first."""

    queue: str
    task: NewTask
    cancels: TaskRecord | None = None


class EnqueuePlan(NamedTuple):
    new: list[PlannedTask]
    answers: list[EnqueuedTask | int]
    """For each requested task, its response or its position in `new`."""
    shared: list[tuple[TaskRecord, int]]
    """The unconfirmed tasks that are returned for an equal call, with its `confirm_within_ms`."""


def plan(
    table: Table, parts: Sequence[EnqueuePart], ending: int = 0, *, passes_quotas: bool = False
) -> EnqueuePlan:
    """Validate an enqueue and return its plan.

    Args:
        table: The state.
        parts: The requested tasks, by queue.
        ending: The sequence number of a task that is about to finish and release its unique key.
        passes_quotas: Whether the tasks are follow-ups or ticks, which may use reserved queues and
            the unique keys of unconfirmed tasks.

    Raises:
        RaftqError: The enqueue must be rejected.
    """
    _check_queues(table, parts, passes_quotas)
    planner = _Planner(table, ending, passes_quotas)
    answers: list[EnqueuedTask | int] = []
    for part in parts:
        for new in part.tasks:
            answers.append(planner.add(part.queue, new))
            table.may_pause()
    return EnqueuePlan(planner.new, answers, planner.shared)


def needs_plan(table: Table, queue: str, tasks: Sequence[NewTask]) -> bool:
    """Return whether tasks with new ids must go through `plan`, instead of enqueue's fast path.

    The fast path cannot reject, deduplicate or block a task, or start it at a timestamp.
    """
    known = table.queues.get(queue)
    if (known is None and len(table.queues) >= limits.QUEUES_MAX) or is_limited(table, known):
        return True
    seen_unique_keys: set[str] = set()
    for new in tasks:
        if new.not_before_at_ms:
            return True
        if (options := new.options) is None:
            continue
        # An enqueue with options also processes pending `to_notify` work; the fast path does not.
        if table.to_notify or _error_in(options) or not is_independent(options, table.wall_now_ms):
            return True
        if (key := options.unique_key) is not None:
            if key in seen_unique_keys or table.unique_keys.get(key):
                return True
            seen_unique_keys.add(key)
    return False


def _check_queues(table: Table, parts: Sequence[EnqueuePart], passes_quotas: bool) -> None:
    known = table.queues
    unknown = {part.queue for part in parts} - known.keys()
    for options in (new.options for part in parts for new in part.tasks):
        if options is not None and options.check_queue is not None:
            unknown |= {options.check_queue} - known.keys()
    if unknown and len(known) + len(unknown) > limits.QUEUES_MAX:
        if table.entry_version < Since.RESERVED_QUEUES:
            raise InvalidRequest(f"there are {len(known)} queues already; use one of them")
        reserved = limits.QUEUES_RESERVED if passes_quotas else 0
        if len(known) + len(unknown) > limits.QUEUES_MAX + reserved:
            raise InvalidRequest(table.queue_limit_error())


def rejection_of(table: Table, parts: Sequence[EnqueuePart], ending: int = 0) -> Rejected | None:
    """Return why follow-ups or a tick would be rejected, or None. See `plan` for `ending`."""
    if sum(len(part.tasks) for part in parts) > limits.FOLLOW_UPS_MAX:
        return Rejected(InvalidRequest.code, f"a step can start {limits.FOLLOW_UPS_MAX} tasks")
    try:
        plan(table, parts, ending, passes_quotas=True)
    except RaftqError as error:
        return Rejected(error.code, error.message)
    return None


class _Planner:
    def __init__(self, table: Table, ending: int, is_follow_up: bool) -> None:
        self._table = table
        self._ending = ending
        self._is_follow_up = is_follow_up
        self.new: list[PlannedTask] = []
        self.shared: list[tuple[TaskRecord, int]] = []
        self._seen: set[bytes] = set()
        self._debounced: set[bytes] = set()
        self._ids: dict[bytes, bytes] = {}
        """Maps each requested id to the id of the task that will represent it."""
        self._keys: dict[str, EnqueuedTask] = {}
        """The response for the holder of each unique key that this enqueue has requested so far.
        For a new task the state is a placeholder."""
        self._children: Counter[bytes] = Counter()
        """The number of children of each parent, including those planned so far."""

    def add(self, queue: str, new: NewTask) -> EnqueuedTask | int:
        """Return the response for an existing task, or the position of a new one in `new`."""
        self._table.work += 5
        if new.id in self._seen:
            raise InvalidRequest("an id occurs twice in one enqueue")
        self._seen.add(new.id)
        known = self._table.tasks.get_by_id(new.id)
        if known is not None:
            return _answer_known(self._table, queue, new, known)
        options = new.options
        if new.not_before_at_ms - self._table.wall_now_ms > limits.DELAY_MS_MAX:
            raise InvalidRequest("not_before_at_ms is too far away")
        cancels = None
        if options is not None:
            if error := _error_in(options):
                raise InvalidRequest(error)
            if options.debounce_key is not None:
                self._debounced.add(new.id)
            if options.depends_on:
                options = self._with_parents(new.id, options)
                new = structs.replace(new, options=options)
            if options.unique_key is not None:
                found = self._take_key(queue, new, options, options.unique_key)
                if isinstance(found, EnqueuedTask):
                    self._ids[new.id] = found.id
                    return found
                cancels = found
            if options.depends_on:
                self._children.update(options.depends_on)
        self._ids[new.id] = new.id
        self.new.append(PlannedTask(queue, new, cancels))
        return len(self.new) - 1

    def _with_parents(self, child_id: bytes, options: TaskOptions) -> TaskOptions:
        """Validate the parents, and resolve the ids of those that were deduplicated."""
        self._table.work += len(options.depends_on)
        parents = list(map(self._ids.get, options.depends_on, options.depends_on, strict=False))
        if len(set(parents)) < len(parents):
            raise InvalidRequest("depends_on names a task twice")
        children, children_max = self._children, limits.CHILDREN_MAX
        for parent_id in parents:
            if parent_id == child_id:
                raise InvalidRequest("a task depends on itself")
            if (count := children.get(parent_id)) is None:
                count = children[parent_id] = self._children_of(parent_id)
            if count >= children_max:
                raise InvalidRequest(
                    f"{children_max} tasks depend on {UUID(bytes=parent_id)} already"
                )
        return structs.replace(options, depends_on=parents)

    def _children_of(self, parent_id: bytes) -> int:
        parent = self._table.tasks.get_stored(parent_id)
        if parent_id in self._debounced or (parent and parent.extras and parent.extras.debounce):
            raise InvalidRequest("a debounced task can be replaced, so no task can depend on it")
        if parent is not None:
            return len(parent.children or ())
        if parent_id not in self._ids:
            raise UnknownTask(
                f"depends_on names {UUID(bytes=parent_id)}, which is not known; enqueue it before, "
                "or earlier in the same call"
            )
        return 0

    def _take_key(
        self, queue: str, new: NewTask, options: TaskOptions, key: str
    ) -> EnqueuedTask | TaskRecord | None:
        """Return the holder's response, a holder to cancel, or None to just create the task."""
        policy = options.on_conflict
        if key in self._keys:
            if policy is OnConflict.EXISTING:
                return self._keys[key]
            raise KeyTaken(f"two tasks of one enqueue have the unique key {key!r}")
        holder = self._table.unique_keys.get(key)
        self._keys[key] = EnqueuedTask(new.id, READY, False)
        if holder is None or (holder.sequence == self._ending and not holder.until_ms):
            return None
        if (unconfirmed := _unconfirmed_task(self._table, holder)) is not None:
            if can_share(unconfirmed, queue, new):
                self.shared.append((unconfirmed, options.confirm_within_ms))
            elif policy is OnConflict.REPLACE:
                return None if options.confirm_within_ms else unconfirmed
            elif policy is OnConflict.EXISTING or self._is_follow_up:
                return None
        if policy is OnConflict.EXISTING:
            self._keys[key] = _answer_holder(self._table, holder)
            return self._keys[key]
        held = _held_task(self._table, holder)
        if policy is OnConflict.REJECT or (held is not None and is_mid_run(held)):
            raise KeyTaken(f"task {UUID(bytes=holder.task_id)} has the unique key {key!r}")
        return held if holder.state is None and not defers_conflict(self._table, options) else None


def _unconfirmed_task(table: Table, holder: Holder) -> TaskRecord | None:
    held = unfinished_task(table, holder)
    return held if held is not None and has_provisional_key(table, held) else None


def existing_task(table: Table, queue: str, new: NewTask) -> EnqueuedTask | None:
    """Return the response to an enqueue that would create nothing, or else None. This is a read.

    Raises:
        Conflict: Another task has the same id.
    """
    known = table.tasks.get_by_id(new.id)
    if known is not None:
        return _answer_known(table, queue, new, known)
    options = new.options
    if options is None or options.unique_key is None:
        return None
    holder = table.unique_keys.get(options.unique_key)
    if holder is None or options.on_conflict is not OnConflict.EXISTING:
        return None
    if (held := _unconfirmed_task(table, holder)) is not None and not can_share(held, queue, new):
        return None
    return _answer_holder(table, holder)


def _held_task(table: Table, holder: Holder) -> TaskRecord | None:
    kept = table.tasks.objects.get(holder.sequence)
    return kept if kept is not None and kept.id == holder.task_id else None


def _answer_holder(table: Table, holder: Holder) -> EnqueuedTask:
    held = _held_task(table, holder)
    state = holder.state if holder.state is not None or held is None else held.state
    return EnqueuedTask(holder.task_id, state or DONE, False)


def _answer_known(table: Table, queue: str, new: NewTask, task: TaskRecord) -> EnqueuedTask:
    home = None if task.extras is None else task.extras.home.queue
    is_same_queue = queue in (task.queue, home, task.moved_from)
    is_same_payload = task.payload_crc == crc32c(new.payload) or (
        task.payload_crc == UNKNOWN_PAYLOAD_CRC
        and is_final(task)
        and table.entry_version >= Since.EVICTED_PARENTS
    )
    if not (is_same_queue and is_same_payload):
        raise Conflict(f"task {UUID(bytes=new.id)} exists with another payload or in another queue")
    return EnqueuedTask(new.id, state_of(task), False)


def _error_in(options: TaskOptions) -> str | None:
    if options.check_queue is not None and not options.confirm_within_ms:
        return "check_queue needs confirm_within_ms"
    if options.unique_ms and options.unique_key is None:
        return "unique_ms needs a unique_key"
    if options.debounce_max_ms and options.debounce_key is None:
        return "debounce_max_ms needs a debounce_key"
    has_other_key = options.unique_key is not None or options.order_key is not None
    if options.debounce_key and (has_other_key or options.depends_on or options.confirm_within_ms):
        return (
            "a debounced task cannot have a unique key, an order key, parents or a confirmation; "
            "its debounce key already deduplicates and orders it"
        )
    return None
