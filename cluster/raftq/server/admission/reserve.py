"""Decides who may use the disk space and memory that remain once new tasks are rejected.

Workers need some writes to finish a backlog: results in acks, and the values in which Celery and
Dramatiq store results, counters and rate limits. Those writes may use the reserve, down to a floor
that is left for the journal and for a snapshot, and in memory they continue in the `WorkingRoom`.
See docs/decisions/admission-control.md.
"""

import sys
from collections.abc import Callable, Collection, Iterable
from typing import ClassVar, Final

from msgspec import structs

from raftq.core.machine import Machine
from raftq.core.tasks.durable import ITEM_BYTES
from raftq.core.tasks.task import TaskRecord, has_progressed, is_untouched
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Edit,
    EndRuns,
    EnqueueParts,
    Extend,
    Fail,
    KeyedSignalWithStart,
    SetQueue,
    SetSchedule,
    Signal,
    SignalWithStart,
    StartWaits,
    StepCommand,
    Suspend,
    SuspendItem,
    Sweep,
    fans_out,
    new_tasks,
)
from raftq.protocol.errors import DiskFull, ErrorReason, QueueFull, RateLimited, UnavailableError
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import SweepAction
from raftq.protocol.history import RetryTask
from raftq.protocol.operations import LOGGED, Admission
from raftq.protocol.topics import Bind, Binding, Publish
from raftq.protocol.values import AddToValue, SetValue
from raftq.protocol.wire import codec
from raftq.server.admission.checks import ClientCommand, is_awaited_signal, matching_bindings
from raftq.server.admission.working_room import Purpose, WorkingRoom
from raftq.server.admission.write_sizes import (
    SMALL_BYTES,
    Write,
    settlement_write,
    step_write,
    write_of,
)

_TINY_BYTES: Final = 100
"""Ending a lease frees about this much."""
_OVERHEAD_BYTES: Final = 512
"""What a value costs in addition to its contents."""
_CREDIT_PER_LEASE_BYTES: Final = limits.RESULT_BYTES_MAX + 16 * limits.KIB
_CREDIT_MAX_BYTES: Final = 64 * limits.MIB
_COST_BELOW_FLOOR_BYTES: Final = _CREDIT_PER_LEASE_BYTES // 16
"""Below the floor, one lease pays for 16 small writes."""
_SPARE_PER_BYTE: Final = 32
"""A value or a step may take 1/32 of what is spare, so that large ones cannot block small ones."""
_OVERDRAFT_BYTES: Final = limits.WORKING_ROOM_BYTES // 8 * 3
"""What the finishing leases may write beyond the room, and beyond what finished tasks free."""
_VALUE_STORE_RESERVED_FROM: Final = 15 / 16


class Reserve:
    """The admission control of a leader for writes other than new tasks.

    A value that a worker writes looks like any other value. The leader therefore grants credit for
    each lease and accepts values during a shortage only against that credit: a client that only
    writes values is stopped early, while workers that take tasks can store their results.

    Args:
        disk_is_full: Returns whether the reserve of the disk is in use.
        memory_is_short: Returns whether the reserve of memory is in use.
        spare_disk_bytes: Returns the bytes of the disk above the floor.
        memory_left: Returns the bytes that are free below a percentage of the memory limit.
        room: The memory for accepted work. By default it is measured with `memory_left`.
    """

    def __init__(
        self,
        disk_is_full: Callable[[], bool] = lambda: False,
        memory_is_short: Callable[[], bool] = lambda: False,
        spare_disk_bytes: Callable[[], int] = lambda: sys.maxsize,
        memory_left: Callable[[int], int] = lambda _: sys.maxsize,
        room: WorkingRoom | None = None,
    ) -> None:
        self.disk_is_full = disk_is_full
        self.memory_is_short = memory_is_short
        self.spare_disk_bytes = spare_disk_bytes
        self.memory_left = memory_left
        self.room: Final = room or WorkingRoom(memory_left=memory_left)
        self._finishing_tokens: set[int] = set()
        """The leases that may use the last memory for their steps."""
        self._overdraft_bytes = 0
        self._fewest_declarations = sys.maxsize
        """The lowest `Machine.declarations` at the floor during this shortage."""
        self._credit_bytes = 0
        self._credited_token = 0

    def is_available(self) -> bool:
        """Return whether both disk space and memory are above the floor."""
        return self.spare_disk_bytes() > 0 and self.memory_left(limits.MEMORY_FULL_PERCENT) > 0

    def has_room_for_control(self, machine: Machine) -> bool:
        """Return whether a control message fits, such as the ping of a worker's liveness probe."""
        return self.spare_disk_bytes() > 0 and self._has_room(machine, Purpose.GROW)

    def admit(self, command: ClientCommand, machine: Machine) -> ClientCommand:
        """Return the command to propose.

        Raises:
            DiskFull, RateLimited, QueueFull: There is no capacity for what the command stores.
        """
        rule = _RULE_OF[type(command)]
        return command if rule is None else rule(self, command, machine) or command

    def recall_error(self, machine: Machine) -> UnavailableError | None:
        """Return why finished tasks cannot return to memory, where accepted tasks may need them."""
        return None if self._has_room(machine, Purpose.FINISH) else self.shortage()

    def check_unpacking(self, tasks: Iterable[TaskRecord | None], machine: Machine) -> None:
        """Reject a bulk action if the room is used up and all its tasks are untouched.

        Such tasks are stored as compact rows. Even cancelling one unpacks it into a larger object.
        """
        if self._has_room(machine, Purpose.FINISH):
            return
        if {is_untouched(task) for task in tasks if task} == {True}:  # False if there are none.
            raise RateLimited(
                "the leader's memory is nearly used up, and changing tasks that have not started "
                "takes more: wait, or cancel the tasks that have started first",
                retry_after_ms=limits.RETRY_AFTER_MS,
            )

    def _has_room(self, machine: Machine, purpose: Purpose, needed_bytes: int = 0) -> bool:
        return self.room.left(machine, purpose) > needed_bytes

    def _trim(self, command: Extend | Fail, machine: Machine) -> Extend | Fail:
        """Drop progress and shorten errors, because the lease itself must be extended or ended."""
        if self.is_available():
            return command
        if isinstance(command, Extend):
            return Extend([structs.replace(item, progress=None) for item in command.items])
        length = SMALL_BYTES if self._has_room(machine, Purpose.START) else _TINY_BYTES
        return Fail([structs.replace(item, error=item.error[:length]) for item in command.items])

    def _shortage_for_workers(self) -> UnavailableError | None:
        """Return the shortage, unless all writes of running tasks fit in spite of it."""
        is_ample = self.spare_disk_bytes() >= limits.DISK_RESERVE_BYTES
        return None if is_ample and not self.memory_is_short() else self.shortage()

    def _check_ack(self, command: Ack | EndRuns | Suspend | StartWaits, machine: Machine) -> None:
        """Admit settlements while there is room. They have arrived, so only new tasks must fit."""
        if (error := self._shortage_for_workers()) is None:
            return
        # A write whose lease has ended is a retry and stores nothing.
        items = [item for item in command.items if not machine.lease_has_ended(item.token)]
        writes = list(map(settlement_write, items))
        self._check_disk(writes, error)
        ended = [item.token for item in items if not isinstance(item, SuspendItem)]
        freed_step_bytes = sum(map(machine.durable_bytes_of, ended))
        added_bytes = sum([write.memory_bytes for write in writes])
        if added_bytes > freed_step_bytes + _TINY_BYTES * len(ended):
            fan_outs = [item.token for item in items if fans_out(item)]
            task_bytes = sum([write.task_bytes for write in writes])
            purpose = Purpose.GROW if fan_outs else Purpose.FINISH
            if not (
                self._has_room(machine, purpose, task_bytes)
                or self._may_deepen(items, machine, task_bytes)
            ):
                self.room.note_fan_outs(machine, fan_outs, are_waiting=True)
                raise error
            self.room.take(added_bytes)
            self.room.note_fan_outs(machine, fan_outs, are_waiting=False)
        self._overdraft_bytes = max(self._overdraft_bytes - freed_step_bytes, 0)

    def _may_deepen(self, items: Iterable[object], machine: Machine, task_bytes: int) -> bool:
        """The follow-ups that fill the room may have to fan out before any task can finish."""
        purposes = (
            self.room.fan_out_purpose(machine, task, {part.queue for part in item.follow_ups})
            for item in items
            if isinstance(item, AckItem | AgainItem)
            and fans_out(item)
            and (task := machine.record_with_token(item.token))
        )
        return any(self._has_room(machine, purpose, task_bytes) for purpose in purposes)

    def _check_follow_ups(self, command: EnqueueParts | Publish, machine: Machine) -> None:
        """Admit tasks that continue accepted work, although no ack carries them."""
        if (error := self._shortage_for_workers()) is None:
            return
        write = write_of(0, new_tasks(command))
        self._check_disk([write], error)
        if isinstance(command, Publish):
            queues = [binding.queue for binding in matching_bindings(command.topic, machine)]
        else:
            queues = [part.queue for part in command.parts]
        self.room.note_follow_ups(machine, queues)
        if not self._has_room(machine, Purpose.CONTINUE, write.task_bytes):
            raise error
        self.room.take(write.memory_bytes)

    def _check_step(self, command: StepCommand, machine: Machine) -> None:
        if error := self._shortage_for_workers():
            self._check_growth({command.token: step_write(command)}, machine, error)

    def _check_feeds(self, command: Emit, machine: Machine) -> None:
        if error := self._shortage_for_workers():
            writes = {
                x.token: Write(len(x.entries) + ITEM_BYTES * len(x.notes)) for x in command.items
            }
            self._check_growth(writes, machine, error)

    def _check_growth(
        self, by_token: dict[int, Write], machine: Machine, error: UnavailableError
    ) -> None:
        """Reject the steps or feed items of running tasks, by lease token, that do not fit."""
        writes = {x: write for x, write in by_token.items() if not machine.lease_has_ended(x)}
        self._check_disk(writes.values(), error)
        size_bytes = sum([write.memory_bytes for write in writes.values()])
        if not size_bytes:
            return
        left_bytes = self.room.left(machine, Purpose.GROW)
        if left_bytes > 0:
            self._overdraft_bytes = 0
        elif self._overdraft_bytes >= self._overdraft_max(writes, machine):
            raise error
        if left_bytes < _SPARE_PER_BYTE * size_bytes and not self._may_finish(writes, machine):
            raise error
        if left_bytes <= 0:
            self._overdraft_bytes += size_bytes
        self.room.take(size_bytes)

    def _overdraft_max(self, tokens: Iterable[int], machine: Machine) -> int:
        """A first step gets only a part, because the task may sleep and need more when it wakes."""
        if _holds_memory(tokens, machine):
            return _OVERDRAFT_BYTES
        return _OVERDRAFT_BYTES // 3 if self._has_room(machine, Purpose.START) else 0

    def _may_finish(self, tokens: Collection[int], machine: Machine) -> bool:
        """Give the last memory to a few leases, or it could run out before any task finishes."""
        self._finishing_tokens = set(filter(machine.is_lease_held, self._finishing_tokens))
        if self._finishing_tokens.isdisjoint(tokens):  # One such lease admits its whole batch.
            if len(self._finishing_tokens) >= limits.FINISHING_LEASES_MAX:
                return False
            self._finishing_tokens.add(min(tokens))  # The lowest token is the oldest lease.
        return True

    def _check_disk(self, writes: Iterable[Write], error: UnavailableError) -> None:
        # A write is stored twice: in the journal, and in the next snapshot.
        large_bytes = 2 * sum([x.disk_bytes for x in writes if x.disk_bytes > SMALL_BYTES])
        if large_bytes > max(self.spare_disk_bytes(), 0):
            raise error

    def _check_signal(self, command: Signal | SignalWithStart, machine: Machine) -> None:
        """Accept a signal that ends a wait. The sender of an early one retries until it does."""
        if error := self.shortage():
            has_room = self._has_room(machine, Purpose.CONTINUE)
            if not (has_room and is_awaited_signal(command, machine)):
                raise error
            self.room.take(len(command.value))

    def _check_change(self, command: Cancel | Edit | RetryTask | Sweep, machine: Machine) -> None:
        """Limit changes to waiting tasks, because a changed task is no longer packed."""
        if self.memory_left(limits.MEMORY_FULL_PERCENT) > 0:
            return
        if isinstance(command, Cancel) and len(command.ids) > 1:
            self.check_unpacking(map(machine.record_of, command.ids), machine)
        match command:
            case RetryTask():
                is_rejected = len(command.payload or b"") > SMALL_BYTES
            case Edit() | Sweep(action=SweepAction.MOVE):
                is_rejected = True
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
        has_disk_space = cost_bytes * _SPARE_PER_BYTE <= self.spare_disk_bytes()
        if not (has_disk_space and self._has_room(machine, Purpose.FINISH)):
            if size_bytes > SMALL_BYTES:
                raise error
            cost_bytes = _COST_BELOW_FLOOR_BYTES
        leases = machine.last_token - self._credited_token
        self._credited_token = machine.last_token
        credit_bytes = self._credit_bytes + leases * _CREDIT_PER_LEASE_BYTES
        self._credit_bytes = min(credit_bytes, _CREDIT_MAX_BYTES)
        if cost_bytes > self._credit_bytes:
            raise error
        self._credit_bytes -= cost_bytes
        self.room.take(size_bytes)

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
        if len(codec.encode(command)) > SMALL_BYTES:
            # An unchanged setting takes no memory, but it is written to the journal.
            is_accepted = is_unchanged and self.spare_disk_bytes() > 0
        else:
            is_accepted = self.is_available() or exists or self._may_declare(machine)
        if not is_accepted:
            raise error

    def _may_declare(self, machine: Machine) -> bool:
        """A Celery worker takes no task until it has declared temporary queues of its own."""
        self._fewest_declarations = min(self._fewest_declarations, machine.declarations)
        return machine.declarations < self._fewest_declarations + limits.FLOOR_DECLARATIONS_MAX

    def shortage(self) -> UnavailableError | None:
        """Return the error to reject writes with while disk space or memory is short."""
        if self.disk_is_full():
            text = "the leader's disk is nearly full: free some space on it"
            return DiskFull(text, retry_after_ms=limits.RETRY_AFTER_MS)
        if self.memory_is_short():
            advice = "wait for workers to catch up, or give the nodes more memory"
            text = f"the leader's memory is nearly used up: {advice}"
            reason = ErrorReason.MEMORY_SHORT
            return RateLimited(text, retry_after_ms=limits.RETRY_AFTER_MS, reason=reason)
        self._fewest_declarations = sys.maxsize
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


def _holds_memory(tokens: Iterable[int], machine: Machine) -> bool:
    """Return whether one of some running tasks has steps, a feed or a waiting parent to free."""
    return any(
        has_progressed(task)
        or task.sequence in machine.feeds.by_sequence
        or machine.is_awaited(task.id)
        for task in filter(None, map(machine.record_with_token, tokens))
    )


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
