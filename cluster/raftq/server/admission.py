"""What a leader checks before it proposes a client's command: room for it, and its sense."""

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias, TypeGuard, get_args

from msgspec import UNSET, structs

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.calls import Call
from raftq.protocol.commands import (
    Ack,
    ControlCommand,
    DeleteQueue,
    Edit,
    Enqueue,
    EnqueueParts,
    SetQueue,
    SetSchedule,
    Settlement,
    Sweep,
    new_tasks,
)
from raftq.protocol.errors import (
    Conflict,
    DiskFull,
    InvalidRequest,
    NotReady,
    QueueFull,
    RateLimited,
)
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.topics import Bind, Publish, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue
from raftq.protocol.versions import ENTRY_VERSION_WITH_NAMES, ENTRY_VERSION_WITH_TOPICS
from raftq.server.schedules import first_tick
from raftq.server.schedules.cron import five_fields

ClientCommand: TypeAlias = Enqueue | Settlement | ControlCommand
"""What clients may propose as it is. A lease has a call form, and only a leader fires schedules."""
_COMMANDS: Final = frozenset(get_args(ClientCommand))


def is_command(call: Call) -> TypeGuard[ClientCommand]:
    """Tell whether a call is written to the log as it is."""
    return type(call) in _COMMANDS


_NEEDS_ALL_NODES: Final = (
    "needs every node to run this version of raftq: finish the upgrade, or start the node that is "
    "away"
)


def admit(
    command: ClientCommand,
    machine: Machine,
    wall_ms: Callable[[], int],
    disk_is_full: Callable[[], bool] = lambda: False,
    memory_is_short: Callable[[], bool] = lambda: False,
) -> ClientCommand:
    """Return a command as it is to be proposed.

    Args:
        command: What a client asks for.
        machine: The leader's.
        wall_ms: Returns the cluster's wall time.
        disk_is_full: Tells whether enqueues must be refused to keep room for acks.
        memory_is_short: The same of memory.

    Raises:
        QueueFull, DiskFull, RateLimited: There is no room for new tasks.
        InvalidRequest: It is too much for one call, contradicts itself, or changes nothing.
        Conflict, NotReady: Not all nodes would understand it.
    """
    version = machine.entry_version
    if type(command) is Enqueue and _is_plain(command):  # Most of all calls.
        _check_room(machine, command.tasks, disk_is_full, memory_is_short)
        return command
    if version < ENTRY_VERSION_WITH_TOPICS:
        # Workers wait for these, as when the last node of a new cluster starts late.
        if what := _part_of_topics(command):
            raise NotReady(f"{what} {_NEEDS_ALL_NODES}")
        # These travel with the calls of others, which must not wait.
        if version < ENTRY_VERSION_WITH_NAMES and (what := _part_of_names(command)):
            raise Conflict(f"{what} {_NEEDS_ALL_NODES}")
    for queue in target_queues(command):
        if queue in (".", "..") and not machine.has_queue(queue):
            raise InvalidRequest(f"no URL would reach a queue named {queue!r}; choose another name")
    match command:
        case Enqueue(tasks=tasks):
            _check_parents(tasks)
            _check_room(machine, tasks, disk_is_full, memory_is_short)
        case EnqueueParts() | Publish():
            tasks = list(new_tasks(command))
            _check_parents(tasks)
            _check_room(machine, tasks, disk_is_full, memory_is_short)
        case Ack(items=items):
            if any([each.follow_ups for each in items]):
                _check_parents(new_tasks(command))
        case SetSchedule(schedule=schedule):
            now_ms = max(wall_ms(), machine.wall_now_ms)
            if schedule.cron is not None:  # Stored as a leader of any version reads it.
                schedule = structs.replace(schedule, cron=five_fields(schedule.cron))
            return structs.replace(
                command, schedule=schedule, next_at_ms=first_tick(schedule, now_ms)
            )
        # Smaller ones pass as the results in acks do: without them Celery's workers drain nothing.
        case SetValue(value=value) if len(value) > limits.RESULT_BYTES_MAX:
            if shortage := _shortage(disk_is_full, memory_is_short):
                raise shortage[0](shortage[1], retry_after_ms=limits.RETRY_AFTER_MS)
        case Bind(options=options) if options is not None:
            _check_listener(options)
        case Edit():
            _check_edit(command)
        case _:
            pass
    return command


def _is_plain(command: Enqueue) -> bool:
    return command.queue[0] != "." and not [True for each in command.tasks if each.options]


def _part_of_topics(command: ClientCommand) -> str | None:
    """Return what of a command the entries of an older version cannot hold.

    An older node would refuse the whole entry, which newer ones apply.
    """
    if isinstance(command, Bind | Unbind | Publish):
        return "a topic"
    if isinstance(command, SetValue | AddToValue | DeleteValues):
        return "a value"
    if isinstance(command, SetQueue) and command.changes.expires_unused_ms is not UNSET:
        return "a queue that expires"
    return None


def _part_of_names(command: ClientCommand) -> str | None:
    """Return the same of the version before that."""
    if isinstance(command, DeleteQueue):
        return "deleting a queue"
    if isinstance(command, Sweep) and command.filter.name is not None:
        return "choosing tasks by name"
    if any(options.name is not None for options in _options(command)):
        return "naming a task"
    return None


def _options(command: ClientCommand) -> list[TaskOptions]:
    tasks = [command.schedule] if isinstance(command, SetSchedule) else new_tasks(command)
    return [task.options for task in tasks if task.options is not None]


def target_queues(command: ClientCommand) -> list[str | None]:
    """Return the queues that a command may create."""
    queues: list[str | None]
    match command:
        case Publish():
            queues = [None]
        case Enqueue() | SetQueue() | Bind():
            queues = [command.queue]
        case Ack():
            queues = [part.queue for item in command.items for part in item.follow_ups]
        case EnqueueParts():
            queues = [part.queue for part in command.parts]
        case SetSchedule():
            queues = [command.schedule.queue]
        case Sweep():
            queues = [command.to_queue]
        case _:
            queues = []
    return queues and queues + [options.check_queue for options in _options(command)]


def _check_room(
    machine: Machine,
    tasks: list[NewTask],
    disk_is_full: Callable[[], bool],
    memory_is_short: Callable[[], bool],
) -> None:
    """Refuse new tasks over the limits; everything that makes room always passes.

    A repetition passes too: its caller must learn that the tasks are there.
    """
    live_tasks, live_bytes = machine.live_tasks, machine.live_payload_bytes
    error: type[QueueFull | DiskFull | RateLimited] = QueueFull
    if live_tasks + len(tasks) > limits.TASKS_LIVE_MAX:
        reason = (
            f"the cluster holds {live_tasks} unfinished tasks; the limit is "
            f"{limits.TASKS_LIVE_MAX}: wait for workers to catch up"
        )
    elif live_bytes > limits.PAYLOAD_BYTES_LIVE_MAX:
        reason = (
            f"unfinished tasks hold {live_bytes} payload bytes; the limit is "
            f"{limits.PAYLOAD_BYTES_LIVE_MAX}: wait for workers to catch up"
        )
    elif shortage := _shortage(disk_is_full, memory_is_short):
        error, reason = shortage
    else:
        return
    if any(machine.task(task.id) is None for task in tasks):
        raise error(reason, retry_after_ms=limits.RETRY_AFTER_MS)


def _shortage(
    disk_is_full: Callable[[], bool], memory_is_short: Callable[[], bool]
) -> tuple[type[DiskFull | RateLimited], str] | None:
    if disk_is_full():
        return DiskFull, "the leader's disk is nearly full: free some space on it"
    if memory_is_short():
        advice = "wait for workers to catch up, or give the nodes more"
        return RateLimited, f"the leader's memory is nearly used up: {advice}"
    return None


def _check_parents(tasks: Iterable[NewTask]) -> None:
    """Refuse tasks that depend on too many others, all taken together."""
    count = 0
    for task in tasks:
        if task.options is not None:
            count += len(task.options.depends_on)
    if count > limits.PARENTS_PER_CALL_MAX:
        raise InvalidRequest(
            f"the tasks of one call depend on at most {limits.PARENTS_PER_CALL_MAX} others, all "
            f"taken together, not on {count}: enqueue fewer at a time"
        )


def _check_listener(options: TaskOptions) -> None:
    """Refuse options of a binding by which later publishes would fail for all listeners."""
    if options.depends_on or options.confirm_within_ms or options.check_queue:
        raise InvalidRequest("depends_on and confirm_within are for the publisher, not a binding")
    if options.unique_key or options.unique_ms:
        raise InvalidRequest("a unique key is for the publisher, not a binding")


def _check_edit(command: Edit) -> None:
    """Refuse an edit that contradicts itself, or changes nothing."""
    times = [each for each in (command.delay_ms, command.not_before_at_ms) if each is not None]
    if len(times) > 1:
        raise InvalidRequest("an edit takes either delay_ms or not_before_at_ms, not both")
    if not times and command.priority is None:
        raise InvalidRequest("an edit takes delay_ms, not_before_at_ms or priority; none is given")
