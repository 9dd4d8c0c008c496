"""The steps, failures, signals and children of durable tasks.

A suspended task is `scheduled`, and its start time is the timeout of its wait. Whatever ends the
wait first is recorded as a step, so the log decides once between a signal and a timeout.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from zlib import crc32

from msgspec import Struct

from raftq.protocol import limits
from raftq.protocol.commands import OpenWait
from raftq.protocol.fields import TaskState
from raftq.protocol.steps import (
    ChildOutcome,
    FailedStep,
    RecordedStep,
    StepKind,
    UnreadSignal,
    Wait,
)

ITEM_BYTES: Final = 150
"""The memory of a step, a failure, a signal or a child, in addition to its name and value."""


class Arrival(Struct, array_like=True, gc=False):
    """When the outcome of a watched task appeared. Outcomes from before version 8 have none."""

    at_ms: int
    index: int
    """The log index, which orders the events of one millisecond."""
    read_by: str = ""
    """The first recorded wait that has read the outcome. While there is one, it cannot change."""


class Cancellation(Struct, array_like=True, gc=False):
    """A request to clean up and end."""

    grace_ms: int
    signals_before: int
    """How many of the unread signals arrived before the request. Waits receive those first."""
    by_ms: int = 0
    """When the grace period ends, or 0 if it ended while the task was dead."""
    is_delivered: bool = False


class Lifecycle(Struct, array_like=True, gc=False):
    """The state that only a task with rounds, a closing wait or a graceful cancellation needs."""

    rounds: int = 0
    payload: bytes = b""
    """The call of the current round. The task's own payload still identifies its enqueue."""
    closing_wait: str = ""
    """The latest wait for signals, if its timeout closes the task."""
    cancellation: Cancellation | None = None


class StartedWait(Struct, array_like=True, gc=False):
    """A wait that was open together with others. It stays until a record has its name."""

    name: str
    since_ms: int
    index: int
    """The log index at which it began."""
    until_ms: int | None
    is_timestamp: bool
    wait: OpenWait | None
    """None unless the task is suspended at it."""

    def has_expired(self, at_ms: int) -> bool:
        return self.until_ms is not None and self.until_ms <= at_ms

    @property
    def size_bytes(self) -> int:
        size_bytes = 2 * ITEM_BYTES + len(self.name)
        if (wait := self.wait) is not None:
            size_bytes += ITEM_BYTES * (2 + len(wait.signals) + len(wait.tasks) // 2)
            size_bytes += len(wait.note) + len(wait.value_type)
        return size_bytes


class Overtaking(Struct, array_like=True, gc=False):
    """The event that ended a wait although older signals, which it did not list, were unread."""

    signals_before: int
    at_ms: int = 0
    index: int = 0
    """When the event arrived, if it is a signal."""


class Durable(Struct, array_like=True, gc=False, eq=False):
    """The durable state of one task. Tuples keep a sleeping task small."""

    steps: tuple[RecordedStep, ...] = ()
    wait: Wait | None = None
    signals: tuple[UnreadSignal, ...] = ()
    children: dict[bytes, ChildOutcome | None] | None = None
    """The watched tasks by id, with None for an unfinished one."""
    restarts: int = 0
    step_bytes: int = 0
    result_bytes: int = 0
    """The size of the children's results and errors."""
    wait_since_ms: int = 0
    """When the wait began, or 0 if it ends at a timestamp, which a change of the clock keeps."""
    wait_position: int = 0
    wait_note: bytes = b""
    """The position and the note of the step that will end the wait, which may be shared."""
    failures: dict[int, FailedStep] | None = None
    """The failures of steps by position."""
    replayed_failures: int = 0
    note_bytes: int = 0
    """The size of the failures and of the notes of the steps."""
    has_raced_or_backed_off: bool = False
    """Whether the task has used several open waits, `is_first` or `is_backoff`."""
    escaped_wait: str | None = None
    """The wait whose error ended the latest attempt."""
    divergence: str = ""
    arrivals: dict[bytes, Arrival] | None = None
    pinned: dict[bytes, int] | None = None
    """The size of each watched task that is not evicted, because its result was not copied."""
    pinned_bytes: int = 0
    is_resuming: bool = False
    """Whether the next lease continues after a wait, so that it spends no rate token."""
    lifecycle: Lifecycle | None = None
    open_waits: tuple[StartedWait, ...] = ()
    overtaking: Overtaking | None = None
    """It describes the last of `steps`, whose outcome a `WidenWait` may then replace."""
    name_hashes: bytes = b""
    """One byte for each of `steps`, so that a lookup compares few names. Snapshots omit it."""

    def __post_init__(self) -> None:
        self.name_hashes = b"".join([_name_hash(step.name) for step in self.steps])

    def awaited(self) -> list[tuple[StartedWait, OpenWait]]:
        """Return the waits whose union is `wait`. The list is empty for an ordinary wait."""
        return [(each, each.wait) for each in self.open_waits if each.wait is not None]

    def next_timer(self) -> StartedWait | None:
        timers = [each for each, wait in self.awaited() if wait.has_timeout]
        return min(timers, key=lambda each: each.until_ms or 0, default=None)

    def wake_at_ms(self, default_ms: int) -> int:
        timer = self.next_timer() if self.open_waits else None
        return default_ms if timer is None else timer.until_ms or 0

    def _drop_open_wait(self, name: str) -> None:
        self.open_waits = tuple([each for each in self.open_waits if each.name != name])

    def step(self, name: str) -> RecordedStep | None:
        name_hash, at = _name_hash(name), -1
        while (at := self.name_hashes.find(name_hash, at + 1)) >= 0:
            if self.steps[at].name == name:
                return self.steps[at]
        return None

    @property
    def size_bytes(self) -> int:
        items = 1 + len(self.steps) + len(self.signals) + len(self.children or ())
        signal_bytes = sum(map(bytes_of, self.signals)) if self.signals else 0
        items += len(self.failures or ()) + len(self.arrivals or ()) + bool(self.overtaking)
        note_bytes = self.note_bytes + len(self.wait_note) + len(self.divergence)
        result_bytes = self.result_bytes + self.pinned_bytes
        if self.lifecycle is not None:
            items, result_bytes = items + 1, result_bytes + len(self.lifecycle.payload)
        if self.open_waits:
            note_bytes += sum([each.size_bytes for each in self.open_waits])
        return ITEM_BYTES * items + self.step_bytes + result_bytes + signal_bytes + note_bytes

    @property
    def needs_replay_lease(self) -> bool:
        """Whether a worker that knows only values and plain waits would take another path."""
        return self.replayed_failures > 0 or self.has_raced_or_backed_off or bool(self.lifecycle)

    @property
    def cancellation(self) -> Cancellation | None:
        return None if self.lifecycle is None else self.lifecycle.cancellation

    @property
    def is_closed(self) -> bool:
        """Whether the task has decided to end because no signal came, and so rejects signals."""
        name = "" if self.lifecycle is None else self.lifecycle.closing_wait
        step = self.step(name) if name else None
        return step is not None and step.kind is StepKind.TIMEOUT and not step.is_cancel_request

    def note_signal_wait(self, name: str, *, is_closing: bool) -> None:
        if is_closing or self.lifecycle is not None:
            self.lifecycle = self.lifecycle or Lifecycle()
            self.lifecycle.closing_wait = name if is_closing else ""

    def request_cancellation(self, grace_ms: int) -> None:
        """Record a request. A further one can only shorten the grace period."""
        lifecycle = self.lifecycle = self.lifecycle or Lifecycle()
        request = lifecycle.cancellation or Cancellation(grace_ms, len(self.signals))
        request.grace_ms = min(request.grace_ms, grace_ms)
        lifecycle.cancellation = request

    def take_signal(self, at: int) -> None:
        self.signals = self.signals[:at] + self.signals[at + 1 :]
        for event in (self.cancellation, self.overtaking):
            if event is not None and at < event.signals_before:
                event.signals_before -= 1

    def restore_signal(self, at: int, signal: UnreadSignal) -> None:
        """Make a signal unread again at index `at`, and keep its order with a cancellation request.

        An undelivered request is always newer, or the wait would have received the request instead.
        """
        self.signals = (*self.signals[:at], signal, *self.signals[at:])
        request = self.cancellation
        if request is not None and (at < request.signals_before or not request.is_delivered):
            request.signals_before += 1

    def add_step(self, step: RecordedStep) -> None:
        self.steps += (step,)
        self.name_hashes += _name_hash(step.name)
        self.overtaking = None
        self.step_bytes += bytes_of(step)
        self.note_bytes += len(step.note)
        if self.open_waits:
            self._drop_open_wait(step.name)

    def keep_steps(self, steps: Iterable[RecordedStep]) -> None:
        self.note_bytes -= sum([len(each.note) for each in self.steps])
        before, self.steps = self.steps, tuple(steps)
        self.name_hashes = b"".join([_name_hash(step.name) for step in self.steps])
        self.overtaking = None
        if (request := self.cancellation) and any(each.is_cancel_request for each in before):
            request.is_delivered = any(each.is_cancel_request for each in self.steps)
        self.step_bytes = sum(map(bytes_of, self.steps))
        self.note_bytes += sum([len(each.note) for each in self.steps])
        names = {each.name for each in self.steps}
        for arrival in (self.arrivals or {}).values():
            if arrival.read_by not in names:
                arrival.read_by = ""

    def set_failure(self, position: int, failure: FailedStep | None) -> None:
        """Store the failure at a position, or remove it if `failure` is None, and update totals."""
        failures = self.failures or {}
        if (earlier := failures.pop(position, None)) is not None:
            self.note_bytes -= failure_bytes(earlier)
            self.replayed_failures -= earlier.is_replayed
        elif failure is not None and self.open_waits:
            # A worker records the cancellation of a wait as a failure with the wait's name.
            self._drop_open_wait(failure.name)
        if failure is not None:
            failures[position] = failure
            self.note_bytes += failure_bytes(failure)
            self.replayed_failures += failure.is_replayed
        self.failures = failures or None

    def drop_failures_from(self, position: int) -> None:
        for each in [each for each in self.failures or () if each >= position]:
            self.set_failure(each, None)

    def step_of_wait(
        self, kind: StepKind, now_ms: int, value: bytes = b"", signal: str = ""
    ) -> RecordedStep:
        """Return the step that ends the current wait."""
        assert self.wait is not None
        name = self.wait.name
        return RecordedStep(name, kind, now_ms, value, signal, self.wait_position, self.wait_note)

    def clear_wait(self) -> None:
        self.wait, self.wait_position, self.wait_note = None, 0, b""
        for each in self.open_waits:
            each.wait = None

    def set_child(self, task_id: bytes, outcome: ChildOutcome | None) -> None:
        if self.children is None:
            self.children = {}
        self.result_bytes -= _outcome_bytes(self.children.get(task_id))
        if (
            outcome is not None
            and self.result_bytes + _outcome_bytes(outcome) > limits.CHILD_RESULT_BYTES_MAX
        ):
            outcome = ChildOutcome(task_id, outcome.state, None, "", outcome.result is not None)
        self.children[task_id] = outcome
        self.result_bytes += _outcome_bytes(outcome)

    def arrival(self, task_id: bytes) -> Arrival | None:
        return None if self.arrivals is None else self.arrivals.get(task_id)

    def moment(self, task_id: bytes) -> tuple[int, int]:
        """Return the wall time and the log index at which a child's outcome appeared."""
        arrival = self.arrival(task_id)
        return (0, 0) if arrival is None else (arrival.at_ms, arrival.index)

    def set_arrival(self, task_id: bytes, arrival: Arrival | None) -> None:
        """Record when the outcome of a watched task appeared. None removes the record."""
        if arrival is not None:
            self.arrivals = self.arrivals or {}
            self.arrivals[task_id] = arrival
        elif self.arrivals is not None:
            self.arrivals.pop(task_id, None)

    def is_watching(self, task_id: bytes) -> bool:
        """Return whether a child is unfinished, or has failed in a way that a retry may undo."""
        outcome = (self.children or {})[task_id]
        if outcome is None:
            return True
        may_be_retried = outcome.state in (TaskState.DEAD, TaskState.CANCELLED)
        return may_be_retried and self.arrival(task_id) is not None

    def set_pinned(self, task_id: bytes, size_bytes: int) -> None:
        """Record the size of a child that is kept in memory for its result. A size of 0 unpins."""
        self.pinned = self.pinned or {}
        self.pinned_bytes += size_bytes - self.pinned.pop(task_id, 0)
        if size_bytes:
            self.pinned[task_id] = size_bytes


def shared(wait: Wait) -> Wait:
    """Return an equal wait that other tasks may use too, which saves 200 bytes for each one."""
    if wait.tasks or wait.is_first or len(wait.signals) > limits.SIGNALS_PER_WAIT_MAX:
        return wait
    types = tuple((wait.value_types or {}).items())
    return _shared(wait.name, tuple(wait.signals), wait.has_timeout, wait.is_backoff, *types)


@lru_cache(maxsize=1_024)
def _shared(
    name: str,
    signals: tuple[str, ...],
    has_timeout: bool,
    is_backoff: bool,
    *types: tuple[str, str],
) -> Wait:
    return Wait(name, list(signals), [], has_timeout, False, is_backoff, dict(types) or None)


def _name_hash(name: str) -> bytes:
    return crc32(name.encode()).to_bytes(4)[:1]


def bytes_of(item: RecordedStep | UnreadSignal) -> int:
    return len(item.name) + len(item.value)


def failure_bytes(failure: FailedStep) -> int:
    return len(failure.name) + len(failure.error.encode()) + len(failure.note)


def _outcome_bytes(outcome: ChildOutcome | None) -> int:
    return 0 if outcome is None else len(outcome.result or b"") + len(outcome.error)


class DurableTasks:
    """The totals and the index over all durable tasks, which are derived from them."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.pinned_bytes = 0
        """The part of `size_bytes` that belongs to the pinned tasks."""
        self.watchers: dict[bytes, set[int]] = {}
        """By the id of a watched task, the sequence numbers of the tasks that watch it."""
        self.pins: dict[bytes, set[int]] = {}
        """By the id of a pinned task, the sequence numbers of the tasks that pin it."""

    def add(self, sequence: int, durable: Durable) -> None:
        self.size_bytes += durable.size_bytes
        self.pinned_bytes += durable.pinned_bytes
        for task_id in durable.children or ():
            self.update_watcher(sequence, durable, task_id)
        for task_id in durable.pinned or ():
            self.pins.setdefault(task_id, set()).add(sequence)

    def remove(self, sequence: int, durable: Durable) -> None:
        self.size_bytes -= durable.size_bytes
        self.pinned_bytes -= durable.pinned_bytes
        for task_id in durable.children or ():
            _discard(self.watchers, task_id, sequence)
        for task_id in durable.pinned or ():
            _discard(self.pins, task_id, sequence)

    def update_watcher(self, sequence: int, durable: Durable, task_id: bytes) -> None:
        if durable.is_watching(task_id):
            self.watchers.setdefault(task_id, set()).add(sequence)
        else:
            _discard(self.watchers, task_id, sequence)


def _discard(index: dict[bytes, set[int]], task_id: bytes, sequence: int) -> None:
    if (sequences := index.get(task_id)) is not None:
        sequences.discard(sequence)
        if not sequences:
            del index[task_id]
