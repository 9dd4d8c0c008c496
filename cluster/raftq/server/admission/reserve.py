"""Decides who may use the disk space and memory that remain once new tasks are rejected.

Workers need some writes to finish a backlog: results in acks, and the values in which Celery and
Dramatiq store results, counters and rate limits. Those writes may use the reserve, down to a floor
that is left for the journal and for a snapshot. See docs/decisions/admission-control.md.
"""

import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import ClassVar, Final

from msgspec import structs

from raftq.core.machine import Machine
from raftq.core.tasks.durable import ITEM_BYTES, failure_bytes
from raftq.core.tasks.task import TaskRecord, is_untouched
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Checkpoint,
    Edit,
    EndRuns,
    EndWait,
    Extend,
    Fail,
    KeyedSignalWithStart,
    RecordFailures,
    RecordStep,
    RunEnd,
    SetQueue,
    SetSchedule,
    Signal,
    SignalWithStart,
    StartWaits,
    StepCommand,
    Suspend,
    SuspendItem,
    Sweep,
    new_tasks,
)
from raftq.protocol.errors import DiskFull, QueueFull, RateLimited, UnavailableError
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.operations import LOGGED, Admission
from raftq.protocol.topics import Bind, Binding
from raftq.protocol.values import AddToValue, SetValue
from raftq.protocol.wire import codec
from raftq.server.admission.checks import ClientCommand, is_awaited_signal

_SMALL_BYTES: Final = 1 * limits.KIB
"""A result, an error or a setting of this size costs about as much as the lease of a task."""
_TINY_BYTES: Final = 100
"""Ending a lease frees about this much."""
_OVERHEAD_BYTES: Final = 512
"""What a value or a task costs in addition to its contents."""
_CREDIT_PER_LEASE_BYTES: Final = limits.RESULT_BYTES_MAX + 16 * limits.KIB
_CREDIT_MAX_BYTES: Final = 64 * limits.MIB
_COST_BELOW_FLOOR_BYTES: Final = _CREDIT_PER_LEASE_BYTES // 16
"""Below the floor, one lease pays for 16 small writes."""
_SPARE_PER_VALUE_BYTE: Final = 32
"""A value may take 1/32 of what is spare, so a stream of large values cannot block small ones."""
_VALUE_STORE_RESERVED_FROM: Final = 15 / 16


@dataclass(eq=False, repr=False)
class Reserve:
    """The admission control of a leader for writes other than new tasks.

    A value that a worker writes looks like any other value. The leader therefore grants credit for
    each lease and accepts values during a shortage only against that credit: a client that only
    writes values is stopped early, while workers that take tasks can store their results.

    Args:
        disk_is_full: Returns whether the reserve of the disk is in use.
        memory_is_short: Returns whether the reserve of memory is in use.
        spare_bytes: Returns the bytes above the floor, of disk or memory, whichever is less.
        memory_left: Returns the bytes that are free below a percentage of the memory limit.
    """

    disk_is_full: Callable[[], bool] = lambda: False
    memory_is_short: Callable[[], bool] = lambda: False
    spare_bytes: Callable[[], int] = lambda: sys.maxsize
    memory_left: Callable[[int], int] = lambda _: sys.maxsize
    _finishing_tokens: set[int] = field(default_factory=set[int])
    """The leases that may use the memory below the floor."""
    _credit_bytes: int = 0
    _credited_token: int = 0

    def is_available(self) -> bool:
        """Return whether both disk space and memory are above the floor."""
        return self.spare_bytes() > 0

    def admit(self, command: ClientCommand, machine: Machine) -> ClientCommand:
        """Return the command to propose.

        Raises:
            DiskFull, RateLimited, QueueFull: There is no capacity for what the command stores.
        """
        rule = _RULE_OF[type(command)]
        return command if rule is None else rule(self, command, machine) or command

    def recall_error(self) -> UnavailableError | None:
        """Return why finished tasks cannot return to memory, where accepted tasks may need them."""
        return self.shortage() if self.memory_left(limits.MEMORY_FRESH_PERCENT) < 0 else None

    def check_unpacking(self, tasks: Iterable[TaskRecord | None]) -> None:
        """Reject a bulk action if memory is nearly used up and all its tasks are untouched.

        Such tasks are stored as compact rows. Even cancelling one unpacks it into a larger object.
        """
        is_full = self.memory_left(limits.MEMORY_FRESH_PERCENT) < 0
        if is_full and {is_untouched(task) for task in tasks if task} == {True}:  # False if empty.
            raise RateLimited(
                "the leader's memory is nearly used up, and changing tasks that have not started "
                "takes more: wait, or cancel the tasks that have started first",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )

    def _trim(self, command: Extend | Fail, machine: Machine) -> Extend | Fail:
        """Drop progress and shorten errors, because the lease itself must be extended or ended."""
        if self.is_available():
            return command
        if isinstance(command, Extend):
            return Extend([structs.replace(item, progress=None) for item in command.items])
        has_memory = self.memory_left(limits.MEMORY_FRESH_PERCENT) > 0
        length = _SMALL_BYTES if has_memory else _TINY_BYTES
        return Fail([structs.replace(item, error=item.error[:length]) for item in command.items])

    def _check_ack(self, command: Ack | EndRuns | Suspend | StartWaits, machine: Machine) -> None:
        if self.spare_bytes() >= limits.DISK_RESERVE_BYTES or not self.shortage():
            return
        sizes = {item.token: _stored_bytes(item) for item in command.items}
        if not self.disk_is_full():  # Finishing a task frees memory at once, but no disk space.
            for item in command.items:
                if not isinstance(item, SuspendItem):
                    sizes[item.token] -= machine.durable_bytes_of(item.token) + _TINY_BYTES
        self._check_sizes(sizes, machine)

    def _check_follow_ups(self, command: ClientCommand, machine: Machine) -> None:
        """Admit tasks that continue accepted work, although no ack carries them."""
        size_bytes = sum([len(task.payload) + _OVERHEAD_BYTES for task in new_tasks(command)])
        if (error := self.shortage()) and not self._fits([_SMALL_BYTES + size_bytes]):
            raise error

    def _check_step(self, command: StepCommand, machine: Machine) -> None:
        if self.spare_bytes() < limits.DISK_RESERVE_BYTES:
            self._check_sizes({command.token: max(_step_bytes(command), ITEM_BYTES)}, machine)

    def _check_feeds(self, command: Emit, machine: Machine) -> None:
        if self.spare_bytes() < limits.DISK_RESERVE_BYTES:
            sizes = {x.token: len(x.entries) + ITEM_BYTES * len(x.notes) for x in command.items}
            self._check_sizes(sizes, machine)

    def _check_sizes(self, by_token: dict[int, int], machine: Machine) -> None:
        """Reject the writes of running tasks, given as bytes by lease token, that do not fit."""
        if (error := self.shortage()) is None:
            return
        # A write whose lease has ended is a retry and stores nothing.
        sizes = {
            x: size for x, size in by_token.items() if size > 0 and not machine.lease_has_ended(x)
        }
        if not sizes or self._fits(list(sizes.values())):
            return
        fits_last_memory = sum(sizes.values()) <= self.memory_left(limits.MEMORY_FULL_PERCENT)
        if self.disk_is_full() or not fits_last_memory:
            raise error
        # Only a few leases may use the last memory, or it could run out before any task finishes.
        self._finishing_tokens = set(filter(machine.is_lease_held, self._finishing_tokens))
        if self._finishing_tokens.isdisjoint(sizes):  # One such lease admits its whole batch.
            if len(self._finishing_tokens) >= limits.FINISHING_LEASES_MAX:
                raise error
            self._finishing_tokens.add(min(sizes))  # The lowest token is the oldest lease.

    def _fits(self, sizes: list[int]) -> bool:
        # A write is stored twice: in the journal, and in the next snapshot.
        large_bytes = 2 * sum([size for size in sizes if size > _SMALL_BYTES])
        has_memory = sum(sizes) <= self.memory_left(limits.MEMORY_FRESH_PERCENT)
        return has_memory and large_bytes <= max(self.spare_bytes(), 0)

    def _check_signal(self, command: Signal | SignalWithStart, machine: Machine) -> None:
        """Accept a signal that ends a wait. The sender of an early one retries until it does."""
        if error := self.shortage():
            is_small = len(command.value) <= _SMALL_BYTES
            percent = limits.MEMORY_FULL_PERCENT if is_small else limits.MEMORY_FRESH_PERCENT
            if not is_awaited_signal(command, machine) or self.memory_left(percent) < 0:
                raise error

    def _check_change(self, command: Cancel | Edit | RetryTask | Sweep, machine: Machine) -> None:
        """Limit changes to waiting tasks, because a changed task is no longer packed."""
        if self.memory_left(limits.MEMORY_FLOOR_PERCENT) > 0:
            return
        if isinstance(command, Cancel) and len(command.ids) > 1:
            self.check_unpacking(map(machine.record_of, command.ids))
        match command:
            case RetryTask():
                is_rejected = len(command.payload or b"") > _SMALL_BYTES
            case Edit() | Sweep(action=SweepAction.MOVE):
                is_rejected = self.memory_left(limits.MEMORY_FRESH_PERCENT) < 0
            case Cancel(ids=[_]):
                is_rejected = False
            case _:  # This only delays it, because the excess is evicted within seconds.
                is_rejected = machine.retained_tasks > limits.RESULTS_KEPT_MAX
        if is_rejected and (error := self.shortage()):
            raise error

    def _check_value(self, command: SetValue | AddToValue, machine: Machine) -> None:
        size_bytes = len(command.value) if isinstance(command, SetValue) else 0
        error = self.shortage() or _value_store_error(command.key, size_bytes, machine)
        if error is None:
            return
        cost_bytes = size_bytes + _OVERHEAD_BYTES
        if cost_bytes * _SPARE_PER_VALUE_BYTE > self.spare_bytes():
            if size_bytes > _SMALL_BYTES:
                raise error
            cost_bytes = _COST_BELOW_FLOOR_BYTES
        leases = machine.last_token - self._credited_token
        self._credited_token = machine.last_token
        credit_bytes = self._credit_bytes + leases * _CREDIT_PER_LEASE_BYTES
        self._credit_bytes = min(credit_bytes, _CREDIT_MAX_BYTES)
        if cost_bytes > self._credit_bytes:
            raise error
        self._credit_bytes -= cost_bytes

    def _check_setting(self, command: SetQueue | Bind | SetSchedule, machine: Machine) -> None:
        """Accept what a starting worker declares, and what an operator changes in an incident."""
        error = self.shortage()
        if error is None:
            return
        match command:
            case SetQueue():
                exists, is_unchanged = machine.has_queue(command.queue), False
            case Bind():
                binding = machine.bindings.by_key.get(command.key)
                exists = binding is not None
                is_unchanged = binding == Binding(*structs.astuple(command))
            case SetSchedule():
                entry = machine.schedules.get(command.name)
                exists = entry is not None
                is_unchanged = entry is not None and entry.schedule == command.schedule
        is_small = len(codec.encode(command)) <= _SMALL_BYTES
        is_accepted = (is_small or is_unchanged) if self.is_available() else (is_small and exists)
        if not is_accepted:
            raise error

    def shortage(self) -> UnavailableError | None:
        """Return the error to reject writes with while disk space or memory is short."""
        if self.disk_is_full():
            text = "the leader's disk is nearly full: free some space on it"
            return DiskFull(text, retry_after_ms=limits.RETRY_AFTER_MS)
        if self.memory_is_short():
            advice = "wait for workers to catch up, or give the nodes more memory"
            text = f"the leader's memory is nearly used up: {advice}"
            return RateLimited(text, retry_after_ms=limits.RETRY_AFTER_MS)
        return None

    RULES: ClassVar[dict[Admission, Callable[..., ClientCommand | None] | None]] = {
        Admission.ALWAYS: None,
        Admission.NEW_TASKS: None,  # `admit` has decided on these two.
        Admission.NO_RESERVE: None,
        Admission.ACK: _check_ack,
        Admission.FOLLOW_UPS: _check_follow_ups,
        Admission.STEP: _check_step,
        Admission.FEED: _check_feeds,
        Admission.VALUE: _check_value,
        Admission.SETTING: _check_setting,
        Admission.LEASE_UPDATE: _trim,
        Admission.SIGNAL: _check_signal,
        Admission.TASK_CHANGE: _check_change,
    }
    """A rule raises an error, returns a replacement for the command, or accepts it with None."""


_RULE_OF: Final = {call: Reserve.RULES[logged.admission] for call, logged in LOGGED.items()}
# These must also pass as new tasks.
_RULE_OF[SignalWithStart] = _RULE_OF[KeyedSignalWithStart] = _RULE_OF[Signal]


def _stored_bytes(item: AckItem | RunEnd | SuspendItem) -> int:
    """Return what a settlement adds to the state. One with follow-ups never counts as small."""
    if isinstance(item, SuspendItem):
        # A wait frees a worker, so a large one counts as small, and a small one as nothing.
        return _SMALL_BYTES if len(codec.encode(item)) > _SMALL_BYTES else 0
    if isinstance(item, AgainItem):
        item = AckItem(item.token, item.payload, item.follow_ups)
    if not isinstance(item, AckItem):
        return 0
    size_bytes = len(item.result or b"")
    if item.follow_ups:
        tasks = [task for part in item.follow_ups for task in part.tasks]
        size_bytes += _SMALL_BYTES + sum([len(task.payload) + _OVERHEAD_BYTES for task in tasks])
    return size_bytes


def _step_bytes(command: StepCommand) -> int:
    """Return the bytes that a step adds to the state, including its children and failures."""
    size_bytes = _stored_bytes(command) if isinstance(command, EndWait) else 0
    if isinstance(command, RecordStep | RecordFailures):
        size_bytes += sum(map(failure_bytes, command.failures))
    if isinstance(command, RecordStep):
        size_bytes += len(command.note)
    if isinstance(command, Checkpoint):  # This includes `RecordStep`. It stores what an ack would.
        size_bytes += _stored_bytes(AckItem(command.token, command.value, command.follow_ups))
    return size_bytes


def _value_store_error(key: str, size_bytes: int, machine: Machine) -> QueueFull | None:
    """Return the error for a write that grows a key-value store that is nearly full."""
    values = machine.values
    if values.fullness < _VALUE_STORE_RESERVED_FROM:
        return None
    old = values.by_key.get(key)
    if old is not None and size_bytes <= len(old.value):
        return None
    return QueueFull(
        f"the key-value store is nearly full with {len(values.by_key)} values of "
        f"{values.size_bytes} bytes: delete some, or use a shorter TTL (Celery's result_expires)",
        retry_after_ms=limits.RETRY_AFTER_MS,
    )
