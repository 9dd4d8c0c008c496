"""The record of a task, and the legal transitions between its states."""

from collections.abc import Iterable
from enum import IntEnum, StrEnum
from typing import Final

from msgspec import Struct

from raftq.core.tasks.durable import Cancellation, Durable
from raftq.core.tasks.id_table import SEQUENCE_BITS
from raftq.core.tasks.spill import Blob
from raftq.protocol import limits
from raftq.protocol.fields import FINISHED_STATES, TERMINAL_STATES, OnParentFailure, TaskState
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import Attempt

SCHEDULED: Final = TaskState.SCHEDULED
BLOCKED: Final = TaskState.BLOCKED
READY: Final = TaskState.READY
LEASED: Final = TaskState.LEASED
DONE: Final = TaskState.DONE
DEAD: Final = TaskState.DEAD
CANCELLED: Final = TaskState.CANCELLED
EXPIRED: Final = TaskState.EXPIRED

TRANSITIONS: Final[dict[TaskState | None, dict[TaskState, str]]] = {
    None: {
        SCHEDULED: "enqueue with a delay",
        BLOCKED: "enqueue unconfirmed, with parents, or with a key that is held",
        READY: "enqueue",
        CANCELLED: "enqueue with a parent that failed",
        EXPIRED: "enqueue after its expiry",
    },
    SCHEDULED: {
        SCHEDULED: "edit",
        BLOCKED: "start time reached, but its key is held, or a failed parent came back",
        READY: "start time reached, or its wait ended",
        CANCELLED: "cancel",
        EXPIRED: "not started in time",
    },
    BLOCKED: {
        SCHEDULED: "unblocked before its start time",
        BLOCKED: "unblocked, then blocked for another reason",
        READY: "unblocked",
        CANCELLED: "cancel, or a parent failed",
        EXPIRED: "not started or not confirmed in time",
    },
    READY: {
        SCHEDULED: "edit with a delay, or it has steps and the worker cannot run those",
        BLOCKED: "it must wait for a limit, or a failed parent came back",
        READY: "edit, or move",
        LEASED: "lease",
        CANCELLED: "cancel",
        EXPIRED: "not started in time",
    },
    LEASED: {
        READY: "fail, requeue, or the lease expired",
        SCHEDULED: "fail with a backoff, requeue with a delay, or suspend",
        BLOCKED: "confirmed during its check and then blocked, or a failed parent came back",
        DONE: "ack",
        DEAD: "fail or crash once too often",
        CANCELLED: "cancel, or a newer debounced call replaces its retry",
    },
    DONE: {},
    DEAD: {
        BLOCKED: "manual retry, then blocked",
        READY: "manual retry",
        CANCELLED: "discard, cancel, or a newer debounced call replaces its retry",
    },
    CANCELLED: {
        BLOCKED: "the dead ancestor that caused it was retried",
        SCHEDULED: "the same, if its parents have finished by then",
        READY: "the same, if its start time has passed too",
    },
    EXPIRED: {},
}
"""Every legal transition and its cause. None means that the task does not exist yet."""

STATE_NUMBERS: Final[dict[TaskState, int]] = {
    state: number for number, state in enumerate(TaskState)
}
"""State numbers for the state hash and snapshots. New states must be appended to the enum."""

UNKNOWN_PAYLOAD_CRC: Final = 2**32 - 1
"""The payload checksum of a recalled task that had no tombstone. The history does not store it."""


class SettledBy(IntEnum):
    """How the newest lease of a task ended, unless it expired."""

    ACK = 1
    FAIL = 2
    REQUEUE = 3
    CANCELLED = 4
    """The worker settled the lease in any way after the task had been cancelled."""


class LeaseRecord(Struct, array_like=True, frozen=True, gc=False, eq=False):
    """A worker's right to run a task until `deadline_ms` in lease time.

    Tasks that were leased together share one object. Snapshots store its fields in this order.
    """

    worker: str
    deadline_ms: int
    granted_at_ms: int
    """Wall time."""


class Blocked(StrEnum):
    UNCONFIRMED = "unconfirmed"
    PARENTS = "parents"
    ORDER_KEY = "order_key"
    LIMIT_KEY = "limit_key"


class Label(Struct, frozen=True, gc=False):
    """The name and kind of a task. All tasks with an equal label share one object."""

    name: str | None = None
    is_call: bool = False
    """Whether it is an App's call whose result is MessagePack."""
    has_number: bool = True
    """Whether a packed row can refer to this label; see `Names`."""


NO_LABEL: Final = Label()


class Debounce(Struct, array_like=True, gc=False, eq=False):
    start_by_ms: int
    """The latest start that the task and the calls that it replaced allow, or 0."""
    replaced_by: bytes | None = None


NO_SEQUENCES: Final[frozenset[int]] = frozenset()


class Home(Struct, frozen=True, gc=False):
    """The queue and start time to which a confirmation returns a task from its check queue."""

    queue: str | None = None
    """None unless the task is in its check queue."""
    not_before_at_ms: int = 0


_NO_HOME: Final = Home()


def shared_home(queue: str | None, not_before_at_ms: int) -> Home:
    """Return a `Home`. All tasks that were never checked share one object."""
    return Home(queue, not_before_at_ms) if queue is not None or not_before_at_ms else _NO_HOME


class TaskExtras(Struct, gc=False, eq=False):
    """The state that only a task with options needs.

    Tasks without parents share immutable empty containers, because their own would take 280 bytes.
    """

    options: TaskOptions
    expires_at_ms: int = 0
    """0 if the task has no expiry or has already been leased."""
    blocked_by: Blocked | None = None
    confirm_by_ms: int = 0
    """The confirmation deadline; 0 once the task is confirmed or in its check queue."""
    home: Home = _NO_HOME
    waits_for: set[int] | frozenset[int] = NO_SEQUENCES
    """The sequence numbers of the parents that its next attempt waits for."""
    wait_timer_ms: int = 0
    """The time for which it is registered in `Table.wait_timers`, or 0."""
    parents: list[int] | tuple[()] = ()
    """The sequence numbers of all its parents, newest first. After the task has finished, they are
    popped from the end as it is unlinked from each parent."""
    is_resumable: bool = False
    """Whether it was cancelled by the death of an ancestor that can still be retried. Until that is
    decided, it keeps its payload and its links like a dead task."""
    debounce: Debounce | None = None
    line_number: int = 0
    """The number that a debounced call inherited with its position, or 0; see `line_number_of`."""
    outdated_by: bytes | None = None
    """For a dead debounced call, the id of a newer call that has started."""

    def set_home_start(self, not_before_at_ms: int) -> None:
        self.home = shared_home(self.home.queue, not_before_at_ms)

    def wait_for(self, parents: Iterable[int]) -> None:
        if isinstance(self.waits_for, set):
            self.waits_for.update(parents)
        else:
            self.waits_for = set(parents)

    def stop_waiting_for(self, parent: int) -> None:
        assert isinstance(self.waits_for, set)
        self.waits_for.remove(parent)


class TaskRecord(Struct, gc=False, eq=False):
    """The state of one task.

    The garbage collector does not track it, which is safe because it is never part of a cycle. With
    200,000 tasks, that shortened a full collection on a busy node from 640 ms to 40 ms.
    """

    sequence: int
    queue: str
    id: bytes
    payload_bytes: int
    payload_crc: int = 0
    priority: int = 0
    attempts_max: int = 0
    not_before_at_ms: int = 0
    enqueued_at_ms: int = 0
    state: TaskState | None = None
    label: Label = NO_LABEL
    token: int = 0
    failures: int = 0
    crashes: int = 0
    history: list[Attempt] | None = None
    """The most recent unsuccessful attempts, oldest first."""
    released_by: SettledBy | None = None
    lease: LeaseRecord | None = None
    result: Blob | None = None
    finished_at_ms: int = 0
    progress: bytes | None = None
    children: set[int] | None = None
    """The sequence numbers of the unfinished tasks that depend on it."""
    extras: TaskExtras | None = None
    moved_from: str | None = None
    """The queue on which it was enqueued, if it has been moved since."""
    is_kept: bool = False
    """Whether it is retained in `KeptOutcomes`."""
    retained_since_ms: int | None = None
    """While it `is_kept`, the lease time at which that started; None for entries of version 2."""
    durable: Durable | None = None
    ready_at_ms: int = 0
    """When it became ready, or 0 if that was at its start time; see `ready_since_ms`."""


def state_of(task: TaskRecord) -> TaskState:
    assert task.state is not None
    return task.state


def is_resumable(task: TaskRecord) -> bool:
    return task.extras is not None and task.extras.is_resumable


def is_final(task: TaskRecord) -> bool:
    """Return whether a task is done, cancelled or expired, and can never change again."""
    return task.state in TERMINAL_STATES and (task.extras is None or not task.extras.is_resumable)


def is_predecessor(parent: TaskRecord, options: TaskOptions) -> bool:
    """Return whether a parent was not declared, but had started when its child replaced it."""
    return options.confirm_within_ms > 0 and parent.id not in options.depends_on


def failure_policy(parent: TaskRecord, options: TaskOptions) -> OnParentFailure:
    """Return what the failure of a parent means for a child with these options."""
    return OnParentFailure.RUN if is_predecessor(parent, options) else options.on_parent_failure


def blocks_resuming(parent: TaskRecord, child: TaskRecord) -> bool:
    """Return whether the state of a parent for which a child waits keeps that child cancelled."""
    assert child.extras is not None
    policy = failure_policy(parent, child.extras.options)
    if parent.state is DEAD:
        return policy is OnParentFailure.CANCEL
    return parent.state in (CANCELLED, EXPIRED) and policy is not OnParentFailure.RUN


def must_wait_again(child: TaskRecord, parent: TaskRecord) -> bool:
    """Return whether a parent whose failure released a child has been retried or has resumed."""
    assert child.extras is not None
    is_released = parent.sequence not in child.extras.waits_for and not is_final(child)
    return is_released and parent.state not in FINISHED_STATES


def limit_key_of(task: TaskRecord) -> str | None:
    return None if task.extras is None else task.extras.options.limit_key


def is_parked(task: TaskRecord) -> bool:
    """Return whether a task waits for a limit. Nothing else can block a task without options."""
    if task.extras is None:
        return task.state is BLOCKED
    return task.extras.blocked_by is Blocked.LIMIT_KEY


def tenant_of(task: TaskRecord) -> str:
    """Return the fair key of a task, or "" if it has none."""
    return "" if task.extras is None else task.extras.options.fair_key or ""


def is_suspended(task: TaskRecord) -> bool:
    return task.durable is not None and task.durable.wait is not None


def is_closed(task: TaskRecord) -> bool:
    """Return whether a task rejects signals. A dead one keeps them for its retry."""
    return task.durable is not None and task.durable.is_closed and task.state is not DEAD


def cancellation_of(task: TaskRecord) -> Cancellation | None:
    return None if task.durable is None else task.durable.cancellation


def round_payload(task: TaskRecord) -> bytes:
    """Return the payload that `run.again` has given a task, or no bytes."""
    lifecycle = None if task.durable is None else task.durable.lifecycle
    return b"" if lifecycle is None else lifecycle.payload


def has_progressed(task: TaskRecord) -> bool:
    """Return whether a task has recorded a step or a replayed failure, or is suspended."""
    durable = task.durable
    if durable is None:
        return False
    return bool(durable.steps or durable.wait or durable.is_resuming or durable.needs_replay_lease)


def is_resuming(task: TaskRecord) -> bool:
    """Return whether the next lease of a task continues after a wait. Rates do not apply to it."""
    return task.durable is not None and task.durable.is_resuming


def resuming_number(task: TaskRecord) -> int:
    """Return the number that represents a task in `ReadyQueue.resuming`."""
    return task.priority << SEQUENCE_BITS | task.sequence


def ready_since_ms(task: TaskRecord) -> int:
    """Return when a task became ready. A task that returned to the front keeps its earlier time."""
    return task.ready_at_ms or max(task.enqueued_at_ms, task.not_before_at_ms)


def line_number_of(task: TaskRecord) -> int:
    """Return the number that represents a task in a ready line and among parked tasks.

    It is the task's sequence number, unless the task is a debounced call that took over the
    position of an older one. `Table.task_in_line` is the inverse.
    """
    return task.sequence if task.extras is None else task.extras.line_number or task.sequence


def due_since_ms(task: TaskRecord) -> int:
    """Return the time from which a task waited for its latest attempt."""
    since_ms = task.history[-1].ended_at_ms if task.history else task.enqueued_at_ms
    return max(since_ms, task.not_before_at_ms)


def has_relatives_to_notify(task: TaskRecord) -> bool:
    """Return whether a finished task has children to notify or parents to be unlinked from."""
    if task.children:
        return True
    return (
        is_final(task)
        and task.lease is None
        and task.extras is not None
        and bool(task.extras.parents)
    )


def is_untouched(task: TaskRecord) -> bool:
    """Return whether a packed row can represent the task without losing information."""
    return (
        task.state in (READY, SCHEDULED, BLOCKED)
        and not (task.token or task.failures or task.crashes or task.finished_at_ms)
        and task.history is None
        and task.released_by is None
        and task.lease is None
        and task.result is None
        and task.progress is None
        and not task.children
        and task.extras is None
        and task.moved_from is None
        and task.durable is None
        and task.label.has_number
        and 0 <= task.not_before_at_ms - task.enqueued_at_ms <= limits.DELAY_MS_MAX
    )
