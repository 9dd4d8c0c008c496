"""Keeps the keyless calls of released clients unlimited.

Up to raftq 0.3.0, a call opts out of its task's limit by having no limit key. A declaration would
cover such a call, so it gets `UNLIMITED_KEY`. That happens only for declared names: a task with a
key takes more memory, and a limit that is added later must bind the calls that wait. The node that
holds the client's connection cannot decide this, because it may not have applied a declaration yet.
"""

from collections.abc import Callable
from typing import Any, TypeAlias, TypeVar

from msgspec import structs

from raftq.core.commands.older_schedules import ReleasedSetSchedule
from raftq.core.limiting.limiter import Limiter
from raftq.core.state.table import Table
from raftq.core.tasks.names import function_of
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Checkpoint,
    Command,
    EndRuns,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    SetSchedule,
)
from raftq.protocol.placement import spread_group
from raftq.protocol.task_limits import DeclareLimit, limit_key_in, with_opt_out
from raftq.protocol.topics import Bind, Binding
from raftq.protocol.wire.entries import Entry

_Part = TypeVar("_Part", Enqueue, EnqueuePart)
_IsDeclared: TypeAlias = Callable[[str, str | None], bool]


def with_opt_outs(table: Table, entry: Entry) -> Entry:
    """Return an entry in which the keyless calls of released clients are exempt."""
    limiter = table.limiter
    if not isinstance(limiter, Limiter):
        return entry
    commands, released = list(entry.commands), set(entry.released_places)
    earlier: set[tuple[str, str | None]] = set()

    def is_declared(queue: str, name: str | None) -> bool:
        found = limiter.names.declaration(queue, name or "")
        # A withdrawn declaration counts, because renewing it covers the calls since its start.
        return (found is not None and limiter.is_set(found.key)) or (queue, name) in earlier

    for place, command in enumerate(commands):
        if isinstance(command, DeclareLimit):
            earlier.update([(task.queue, task.name) for task in command.tasks])
        elif place not in released:
            continue
        elif isinstance(command, SetSchedule):
            commands[place] = ReleasedSetSchedule(*structs.astuple(command))
        elif isinstance(command, Bind):
            commands[place] = _binding(table, command, is_declared)
        elif earlier or limiter.names.declared:
            commands[place] = _with_exempt_tasks(table, command, is_declared)
    return structs.replace(entry, commands=commands)


def _with_exempt_tasks(table: Table, command: Command, is_declared: _IsDeclared) -> Command:
    def with_follow_ups(item: Any) -> Any:
        if not (isinstance(item, AckItem | AgainItem | Checkpoint) and item.follow_ups):
            return item
        parts = [_part(table, part, is_declared) for part in item.follow_ups]
        return structs.replace(item, follow_ups=parts)

    match command:
        case Enqueue():
            return _part(table, command, is_declared)
        case EnqueueParts(parts=parts):
            return structs.replace(command, parts=[_part(table, x, is_declared) for x in parts])
        case Checkpoint():
            checkpoint: Command = with_follow_ups(command)
            return checkpoint
        case Ack() | EndRuns():
            return structs.replace(command, items=[*map(with_follow_ups, command.items)])
        case _:
            return command


def _part(table: Table, part: _Part, is_declared: _IsDeclared) -> _Part:
    is_spread = part.queue in table.groups.revisions
    is_limited: dict[str | None, bool] = {}
    tasks = list(part.tasks)
    for position, task in enumerate(tasks):
        # With a key, the home group would keep a task whose id names another group.
        if limit_key_in(task) is not None or (is_spread and spread_group(task.id)):
            continue
        name = (task.options and task.options.name) or function_of(task.payload)
        if name not in is_limited:
            is_limited[name] = is_declared(part.queue, name)
        if is_limited[name]:
            tasks[position] = with_opt_out(task)
    table.spend(len(tasks))
    return structs.replace(part, tasks=tasks) if any(is_limited.values()) else part


def _binding(table: Table, command: Bind, is_declared: _IsDeclared) -> Bind:
    """Exempt a new or changed binding. An older worker's limit has the task's name as its key."""
    is_repeat = table.bindings.by_key.get(command.key) == Binding(*structs.astuple(command))
    if is_repeat or limit_key_in(command) is not None:
        return command
    is_limited = is_declared(command.queue, command.name) or table.limiter.is_set(
        command.name or ""
    )
    return with_opt_out(command) if is_limited else command
