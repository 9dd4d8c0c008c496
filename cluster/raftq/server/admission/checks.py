"""The capacity and validity checks that a leader runs before it proposes a client's command.

A `VersionGate` names a feature and the first version of the log's entry format that has it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final, TypeAlias, TypeGuard

from msgspec import UNSET, structs

from raftq.core.machine import Machine
from raftq.core.state.signal_keys import key_of
from raftq.protocol import limits
from raftq.protocol.added_fields import ADDED_FIELDS, Extensible
from raftq.protocol.calls import Call
from raftq.protocol.commands import (
    Ack,
    AnyWaitItem,
    Checkpoint,
    ControlCommand,
    Edit,
    EndRuns,
    Enqueue,
    EnqueueFollowUps,
    EnqueueParts,
    KeyedSignal,
    KeyedSignalWithStart,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    Settlement,
    Signal,
    SignalWithStart,
    StepCommand,
    Sweep,
    follow_ups_of,
    new_tasks,
)
from raftq.protocol.cron_syntax import portable_cron
from raftq.protocol.errors import (
    Conflict,
    ErrorReason,
    InvalidRequest,
    NotReady,
    QueueFull,
    UnavailableError,
)
from raftq.protocol.feeds import Emit
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.groups import SpreadQueue
from raftq.protocol.history import MarkSecrets
from raftq.protocol.operations import LOGGED, OPEN_WAITS, Admission, VersionGate, calls_with
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Enqueued, EnqueuedTask
from raftq.protocol.task_limits import DeclareLimit, SetOverride
from raftq.protocol.topics import (
    Bind,
    Binding,
    Copy,
    OverridingPublish,
    Publish,
    Published,
    PublishFollowUp,
    copy_for,
    matches,
    overrides_of,
)
from raftq.protocol.values import SetResult, SetValue
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.server.schedules.ticks import first_tick

ClientCommand: TypeAlias = Enqueue | Settlement | StepCommand | Emit | MarkSecrets | ControlCommand
"""The calls that go into the log directly. A lease arrives as a `LeaseCall`, and only the leader
fires schedules."""
_Keyed: TypeAlias = KeyedSignal | KeyedSignalWithStart
_NeverDebounced: TypeAlias = SetSchedule | Bind | Publish
_WITH_NEW_TASKS: Final = calls_with(Admission.NEW_TASKS)
_WITHOUT_RESERVE: Final = calls_with(Admission.NO_RESERVE)
_CONTROL_MESSAGE_BYTES_MAX: Final = 16 * limits.KIB
_CONTROL_BACKLOG_MAX: Final = 100
_DURABLE_BYTES_FOR_ENQUEUES: Final = limits.DURABLE_BYTES_MAX // 16 * 15


def is_command(call: Call) -> TypeGuard[ClientCommand]:
    return type(call) in LOGGED


NEEDS_ALL_NODES: Final = (
    "needs every node to run this version of raftq: finish the upgrade, or start the node that is "
    "down"
)


def admit(
    command: ClientCommand,
    machine: Machine,
    wall_ms: Callable[[], int],
    shortage: Callable[[], UnavailableError | None] = lambda: None,
    has_reserve: Callable[[], bool] = lambda: False,
) -> ClientCommand:
    """Validate a client's command and return it in the form in which it is proposed.

    Args:
        shortage: Returns the error while the remaining disk space or memory is reserved for acks.
        has_reserve: Returns whether the control messages of workers can still be stored.

    Raises:
        QueueFull, DiskFull, RateLimited: There is no capacity for new tasks.
        InvalidRequest: The command is too large, contradicts itself, or changes nothing.
        Conflict, NotReady: Some nodes are too old to apply the command.
    """
    version = machine.entry_version
    if version < ENTRY_VERSION:
        command = _for_version(command, version)
    if isinstance(command, _NeverDebounced) and _has_debounce(command):
        raise InvalidRequest("a schedule, a binding or a published task cannot be debounced")
    for queue in target_queues(command):
        if queue in (".", "..") and not machine.has_queue(queue):
            raise InvalidRequest(f"queue name {queue!r} is not valid in a URL; choose another name")
    if type(command) in _WITH_NEW_TASKS:
        tasks = new_tasks(command)
        _check_parents(tasks)
        error = _limit_error(machine, len(tasks)) or shortage()
        if error is not None and not _is_exempt(command, machine, has_reserve):
            raise error
        return command
    if type(command) in _WITHOUT_RESERVE and (error := shortage()):
        raise error
    match command:
        case Ack(items=items):
            if any([item.follow_ups for item in items]):
                _check_parents(new_tasks(command))
        case Checkpoint() | EndRuns() | EnqueueFollowUps() | PublishFollowUp():
            _check_parents(new_tasks(command))
        case SetSchedule(schedule=schedule):
            now_ms = max(wall_ms(), machine.wall_now_ms)
            if schedule.cron is not None:  # Store the expanded form, which every version reads.
                schedule = structs.replace(schedule, cron=portable_cron(schedule.cron))
            return structs.replace(
                command, schedule=schedule, next_at_ms=first_tick(schedule, now_ms)
            )
        # A smaller value may be the result of a task, so `Reserve` decides on it.
        case SetValue(value=value) if len(value) > limits.RESULT_BYTES_MAX:
            if error := shortage():
                raise error
        case Bind(options=options) if options is not None:
            _check_binding_options(options)
        case Edit():
            _check_edit(command)
        case _:
            pass
    return command


def _for_version(command: ClientCommand, version: int) -> ClientCommand:
    """Reject a command that is newer than the cluster's entry version, or downgrade it.

    An older node would reject the whole log entry, while newer nodes would apply it.
    """
    gates = [*_gates_of_fields(command), *LOGGED[type(command)].gates]
    if unmet := [gate for gate in gates if version < gate.version]:
        gate = min(unmet, key=_reporting_order)
        raise gate.error(f"{gate.feature} {NEEDS_ALL_NODES}", reason=ErrorReason.NEEDS_UPGRADE)
    if type(command) is SetResult and version < Since.RESULT_VALUES:
        return SetValue(*structs.astuple(command))  # The same write, but it stays in memory.
    if type(command) is OverridingPublish and version < Since.EXPLICIT_DEFAULTS:
        return Publish(command.topic, command.task)
    return command


def _reporting_order(gate: VersionGate) -> tuple[int, bool]:
    """Return the sort key that decides which of several unmet gates is reported.

    The oldest comes first, and on a tie `NotReady`, which clients retry, precedes `Conflict`. Older
    gates tie with that of topics, or the task name in every publish of an App would hide it.
    """
    return max(gate.version, Since.TOPICS), gate.error is Conflict


def _gates_of_fields(command: ClientCommand) -> Iterator[VersionGate]:
    """Yield a gate for each option in use that was introduced later than the command itself."""
    if isinstance(command, SetQueue) and command.changes.expires_unused_ms is not UNSET:
        yield VersionGate(Since.EXPIRING_QUEUES, "a queue that expires", NotReady)
    if isinstance(command, SetQueue) and command.changes.history_ms is not UNSET:
        yield VersionGate(Since.HISTORY_RETENTION, "the retention of a queue's history")
    if isinstance(command, Sweep) and command.filter.name is not None:
        yield VersionGate(Since.TASK_NAMES, "choosing tasks by name")
    if isinstance(command, Sweep) and (criteria := command.filter.newest_criteria):
        yield VersionGate(Since.BULK_FILTERS, f"choosing tasks by {criteria[0]}")
    if isinstance(command, EndRuns) and any(isinstance(x, AnyWaitItem) for x in command.items):
        yield OPEN_WAITS
    # These raise `Conflict`: retries of `NotReady` would stall a batch with other callers' tasks.
    maps = _extensible_maps(command)
    for field in ADDED_FIELDS:
        if any(map(field.is_set_in, maps)):
            yield VersionGate(field.since, field.feature)


def _extensible_maps(command: ClientCommand) -> Sequence[Extensible | None]:
    match command:
        case SetSchedule(schedule=schedule):
            return [schedule, schedule.options]
        case Bind():
            return [command.options]
        case SetLimit() | SetOverride():
            return [command.limit]
        case DeclareLimit():
            return [command.limit, command.per_fair_key]
        case SetQuota():
            return [command.quota]
        case _:
            return _options(command)


def _has_debounce(command: ClientCommand) -> bool:
    all_options = [command.options] if isinstance(command, Bind) else _options(command)
    return any(
        options and (options.debounce_key or options.debounce_max_ms) for options in all_options
    )


def _options(command: ClientCommand) -> list[TaskOptions]:
    tasks = [command.schedule] if isinstance(command, SetSchedule) else new_tasks(command)
    return [task.options for task in tasks if task.options is not None]


def target_queues(command: ClientCommand) -> list[str | None]:
    """Return the queues that a command may create."""
    queues: list[str | None]
    match command:
        case Enqueue() | SetQueue() | SetOverride() | Bind():
            queues = [command.queue]
        case Ack():
            queues = [part.queue for item in command.items for part in item.follow_ups]
        case EnqueueParts(parts=parts) | Checkpoint(follow_ups=parts):
            queues = [part.queue for part in parts]
        case EndRuns():
            queues = [part.queue for part in follow_ups_of(command)]
        case Publish():
            queues = [None]  # Its bound queues exist, but its task may name a check queue.
        case SpreadQueue():
            queues = [command.spread.queue]
        case SetSchedule():
            queues = [command.schedule.queue]
        case Sweep():
            queues = [command.to_queue]
        case _:
            return []
    return queues and queues + [x.check_queue for x in _options(command) if x.check_queue]


def _limit_error(machine: Machine, new_count: int) -> QueueFull | None:
    """Return the error for new tasks above the cluster's limits."""
    if machine.live_tasks + new_count > limits.TASKS_LIVE_MAX:
        usage = f"the cluster holds {machine.live_tasks} unfinished tasks"
        limit = limits.TASKS_LIVE_MAX
    elif machine.live_payload_bytes > limits.PAYLOAD_BYTES_LIVE_MAX:
        usage = f"unfinished tasks hold {machine.live_payload_bytes} payload bytes"
        limit = limits.PAYLOAD_BYTES_LIVE_MAX
    elif machine.durable_bytes > _DURABLE_BYTES_FOR_ENQUEUES:
        usage = f"the steps and signals of unfinished tasks hold {machine.durable_bytes} bytes"
        limit = limits.DURABLE_BYTES_MAX  # Its last 16th is reserved for running tasks.
    else:
        return None
    return QueueFull(
        f"{usage}; the limit is {limit}: wait for workers to catch up, or discard dead tasks",
        retry_after_ms=limits.RETRY_AFTER_MS,
    )


def _is_exempt(command: ClientCommand, machine: Machine, has_reserve: Callable[[], bool]) -> bool:
    """Return whether a command passes although there is no capacity for new tasks."""
    if response_if_stored(command, machine) is not None:
        return True  # Its tasks all exist, so it is a retry.
    if isinstance(command, SignalWithStart) and is_awaited_signal(command, machine):
        return True  # It starts nothing, and `Reserve` decides on the signal.
    return has_reserve() and _is_control_message(command, machine)


def is_awaited_signal(command: Signal | SignalWithStart, machine: Machine) -> bool:
    """Return whether a signal would end the wait of an existing task, or is a duplicate."""
    if isinstance(command, _Keyed) and machine.has_signal_key(key_of(command)):
        return True
    if isinstance(command, Signal):
        task = machine.record_of(command.id)
    else:  # Find the existing task that would receive the signal in place of the new one.
        queue, new_task = command.parts[0].queue, command.parts[0].tasks[0]
        task = machine.record_of(new_task.id)
        if task is None and not machine.was_forgotten(new_task.id):
            existing = machine.existing_task(queue, new_task)
            task = None if existing is None else machine.record_of(existing.id)
    wait = None if task is None or task.durable is None else task.durable.wait
    return wait is not None and command.name in wait.signals


def _is_control_message(command: ClientCommand, machine: Machine) -> bool:
    """Return whether a command is one small message for temporary queues that are nearly empty.

    A Celery worker exchanges such messages with its peers, and does not start if that fails.
    """
    if isinstance(command, Publish):
        task = command.task
        queues = [binding.queue for binding in matching_bindings(command.topic, machine)]
    elif isinstance(command, Enqueue) and len(command.tasks) == 1:
        task, queues = command.tasks[0], [command.queue]
    else:
        return False
    return len(task.payload) <= _CONTROL_MESSAGE_BYTES_MAX and all(
        queue in machine.expiring_queues and unfinished_tasks(machine, queue) < _CONTROL_BACKLOG_MAX
        for queue in queues
    )


def unfinished_tasks(machine: Machine, queue: str) -> int:
    counts = machine.queue(queue).counts
    return sum([count for state, count in counts.items() if state not in TERMINAL_STATES])


def matching_bindings(topic: str, machine: Machine) -> list[Binding]:
    candidates = machine.bindings.candidates(topic)
    return [binding for binding in candidates if matches(binding.pattern, topic)]


def response_if_stored(command: ClientCommand, machine: Machine) -> Enqueued | Published | None:
    """Return the response to an enqueue or a publish whose tasks all exist, or else None.

    Raises:
        Conflict: Another task has one of the ids.
    """
    match command:
        case Enqueue():
            requested = ((command.queue, task) for task in command.tasks)
        case EnqueueParts() if not isinstance(command, SignalWithStart):
            requested = ((part.queue, task) for part in command.parts for task in part.tasks)
        case Publish():
            return _stored_copies(command, machine)
        case _:
            return None
    stored: list[EnqueuedTask] = []
    for queue, task in requested:
        if (existing := machine.existing_task(queue, task)) is None:
            return None
        stored.append(existing)
    return Enqueued(stored)


def _stored_copies(command: Publish, machine: Machine) -> Published | None:
    copies: dict[str, Copy] = {}
    for binding in sorted(matching_bindings(command.topic, machine), key=attrgetter("key")):
        if binding.listener not in copies:
            task = machine.existing_task(
                binding.queue, copy_for(binding, command.task, overrides_of(command))
            )
            if task is None:
                return None
            copies[binding.listener] = Copy(task.id, task.state, False, binding.queue, binding.name)
    return Published(list(copies.values())) if copies else None


def _check_parents(tasks: Iterable[NewTask]) -> None:
    count = 0
    for task in tasks:
        if task.options is not None:
            count += len(task.options.depends_on)
    if count > limits.PARENTS_PER_CALL_MAX:
        raise InvalidRequest(
            f"the tasks of one call may have at most {limits.PARENTS_PER_CALL_MAX} parents in "
            f"total, but these have {count}: enqueue fewer at a time"
        )


def _check_binding_options(options: TaskOptions) -> None:
    """Reject binding options that would make later publishes fail for all listeners."""
    if options.depends_on or options.confirm_within_ms or options.check_queue:
        raise InvalidRequest("depends_on and confirm_within are for the publisher, not a binding")
    if options.unique_key or options.unique_ms:
        raise InvalidRequest("a unique key is an option for the publisher, not for a binding")


def _check_edit(command: Edit) -> None:
    times = [time for time in (command.delay_ms, command.not_before_at_ms) if time is not None]
    if len(times) > 1:
        raise InvalidRequest("an edit takes either delay_ms or not_before_at_ms, not both")
    if not times and command.priority is None:
        raise InvalidRequest("an edit takes delay_ms, not_before_at_ms or priority; none was given")
