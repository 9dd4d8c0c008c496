"""Matches the recorded calls of child tasks whose functions have moved to another module.

The digests in `Note.child_calls` cover each task's *full name*, such as "shop.tasks.ship", and
released workers depend on that. A task has moved if its recorded full name no longer exists and it
is the only task with the short name, which is also how a worker finds it for a waiting call.
"""

import sys
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any, Final, TypeAlias

from raftq.app.durable.compat.old_spawns import guess_moves
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines
from raftq.app.tasks.task import Task

_Tasks: TypeAlias = Mapping[str, Task[..., Any]]
_NAMES_BYTES_MAX: Final = 1_000
"""The digests of the largest group leave 4 kB of a note free."""


def full_names(calls: JobOutlines) -> list[str] | None:
    """Return the full names of a spawn's tasks for `Note.child_tasks`, or None if too large."""
    names = sorted(set(spawn_digests.task_names(chain(*calls))))
    return names if len(" ".join(names).encode()) <= _NAMES_BYTES_MAX else None


def as_recorded(tasks: _Tasks, planned: JobOutlines, calls: JobOutlines, note: Note) -> JobOutlines:
    """Return `calls` with each moved task under the full name that it was recorded with.

    Old code spawned "shop.tasks.ship", which has since moved to "mail.tasks.ship". The recorded
    digests cover the old name, so the call can match only under that one.

    Args:
        tasks: The App's tasks, by their short names.
        planned: The spawn's children under their short names, such as "ship".
        calls: The same children under their current full names, such as "mail.tasks.ship".
        note: The note of the recorded spawn.
    """
    current_names = spawn_digests.task_names(chain(*calls))
    short_names = spawn_digests.task_names(chain(*planned))
    search = _MoveSearch(tasks, dict(zip(current_names, short_names, strict=True)))
    moves = [move for move in search.possible_moves(note.child_tasks) if move]
    if not (moves and note.child_calls):
        return calls
    return spawn_digests.with_recorded_names(calls, moves, note)


class _MoveSearch:
    """Finds the former full names of one spawn's children.

    Args:
        tasks: The App's tasks, by their short names.
        children: Maps the current full name of each child to its short name.
    """

    def __init__(self, tasks: _Tasks, children: dict[str, str]) -> None:
        self._tasks: Final = tasks
        self._children: Final = children
        self._declared: Final = {_full_name(task) for task in tasks.values()}

    def possible_moves(self, recorded_names: list[str] | None) -> Iterable[dict[str, str]]:
        """Return candidate maps from current full names to former ones, for the caller to try.

        If "ship" has moved from `shop` to `mail`, the right one is {"mail.ship": "shop.ship"}.

        Args:
            recorded_names: The full names that the children had when the spawn was recorded. It is
                None if an older worker made the record, or if the names did not fit into it.
        """
        movable = self._movable_children()
        if recorded_names is not None:
            return [self._find_former_names(movable, recorded_names)]
        # Without the recorded names, any module that has a task may be the former one.
        task_modules = {str(task._home) for task in self._tasks.values()}
        return guess_moves(movable, task_modules, is_gone=self._is_gone)

    def _movable_children(self) -> list[tuple[str, str]]:
        """Return the current module and the short name of each child that may have moved."""
        movable: list[tuple[str, str]] = []
        for full_name, short_name in self._children.items():
            if self._may_have_moved(full_name, short_name):
                module = full_name.removesuffix(f".{short_name}")
                movable.append((module, short_name))
        return movable

    def _find_former_names(
        self, children: list[tuple[str, str]], recorded_names: list[str]
    ) -> dict[str, str]:
        """Map each child to a recorded task that had its short name and no longer exists."""
        former_names: dict[str, str] = {}
        for module, short_name in children:
            suffix = f".{short_name}"
            for recorded_name in recorded_names:
                if not recorded_name.endswith(suffix):
                    continue
                former_module = recorded_name.removesuffix(suffix)
                if self._is_gone(former_module, short_name):
                    former_names[module + suffix] = recorded_name
        return former_names

    def _may_have_moved(self, full_name: str, short_name: str) -> bool:
        """Return whether a child may be the task that another module had under its short name.

        "mail.ship" may be the former "shop.ship", unless the App has a second task named "ship".
        """
        is_in_other_app = full_name not in self._declared
        if is_in_other_app:
            return True  # The names of that App's tasks are unknown, so assume that it is unique.
        # Tasks that share a short name are listed as "module.name", so a lookup of "ship" finds
        # this child only if the name identifies it.
        return (
            short_name in self._tasks
            and full_name == f"{self._tasks[short_name]._module}.{short_name}"
        )

    def _is_gone(self, module: str, name: str) -> bool:
        """Return whether the task `module.name` no longer exists, and so may have moved."""
        full_name = f"{module}.{name}"
        if full_name in self._declared or full_name in self._children:
            return False
        # It may still exist in another App, so look for it in its module, if that is imported.
        member = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        is_in_other_app = isinstance(member, Task) and member._module == module
        return not is_in_other_app


def _full_name(task: Task[..., Any]) -> str:
    return f"{task._module}.{task.name}"
