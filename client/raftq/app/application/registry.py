"""An App's tasks by name, and the rules for resolving a payload to a task.

Functions with the same name in different modules are different tasks, so a payload carries the
module as well as the name. The module is absent if an older version or another language wrote the
payload, or if the task has an explicit name. It does not match if the function has moved or the
producer declares it elsewhere. In all these cases the payload resolves to the only task of that
name.
"""

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from raftq.app.errors import InvalidTask, UnknownTaskName
from raftq.app.serialization.envelope import Envelope
from raftq.app.tasks.batch import BatchTask, check_own_queue
from raftq.app.tasks.placement import Placement
from raftq.app.tasks.task import Task
from raftq.client.arguments.error_messages import did_you_mean


class Registry(Mapping[str, Task[..., Any]]):
    """Tasks by name. Tasks that share a name are listed as `module.name`."""

    def __init__(self, placement: Placement) -> None:
        self._named: dict[str, list[Task[..., Any]]] = {}
        self._placement = placement
        self._batch_queues: set[str] = set()

    def add(self, task: Task[..., Any]) -> None:
        """Add a task. In an interactive session, a redefinition replaces the earlier task."""
        self._placement.check_task(task.name, task._policy, task._limit is not None)
        is_batch = issubclass(type(task), BatchTask)
        if is_batch or task.queue in self._batch_queues:
            for declared in self.values():
                if not is_interactive_redefinition(declared, task):
                    check_own_queue(task, declared)
        if is_batch:
            self._batch_queues.add(task.queue)
        others = self._named.setdefault(task.name, [])
        for index, other in enumerate(others):
            if is_interactive_redefinition(other, task):
                others[index] = task
                return
            both_explicit = other._module is None and task._module is None
            if both_explicit or other._home == task._home:
                raise InvalidTask(
                    f"two tasks are named {task.name!r}: {_location(other)} and {_location(task)}; "
                    "rename one, for example with @app.task(name='…')"
                )
        others.append(task)

    def resolve_task(self, packed: Envelope) -> Task[..., Any]:
        module = packed.extras.module
        for task in self._named.get(packed.name, ()):
            if task._module == module:
                return task
        return self.named(packed.name)

    def named(self, name: str) -> Task[..., Any]:
        """Return the only task with this name, or the one that has it as an explicit name."""
        task = self.get(name)
        if task is not None:
            return task
        if name in self._named:
            raise UnknownTaskName(
                f"{', '.join(listed for listed in self if listed.endswith(f'.{name}'))} are named "
                f"{name!r}, and the payload does not specify which; declare the intended one with "
                f"@app.task(name={name!r})"
            )
        raise UnknownTaskName(
            f"no task is named {name!r}{did_you_mean(name, self)}; is its module imported here, or "
            "is the producer newer than this worker?"
        )

    def __getitem__(self, key: str) -> Task[..., Any]:
        same = self._named.get(key, [])
        for task in same:
            if len(same) == 1 or task._module is None:
                return task
        module, _, name = key.rpartition(".")
        for task in self._named.get(name, ()):
            if task._module == module:
                return task
        raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        for name, same in self._named.items():
            for task in same:
                is_short = len(same) == 1 or task._module is None
                yield name if is_short else f"{task._module}.{name}"

    def __len__(self) -> int:
        return sum(map(len, self._named.values()))


def is_interactive_redefinition(old: Task[..., Any], new: Task[..., Any]) -> bool:
    """Return whether a function is being redefined in an interactive session or a notebook."""
    return hasattr(sys, "ps1") and _qualified(old) == _qualified(new)


def _qualified(task: Task[..., Any]) -> str:
    return f"{task.function.__module__}.{task.function.__qualname__}"


def _location(task: Task[..., Any]) -> str:
    code = getattr(task.function, "__code__", None)
    where = f" ({code.co_filename}:{code.co_firstlineno})" if code else ""
    return _qualified(task) + where
