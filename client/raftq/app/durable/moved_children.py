"""Matches the recorded calls of child tasks whose functions have moved to another module.

The digests in `Note.child_calls` cover each task's *full name*, such as "shop.tasks.ship", and
released workers depend on that. A task has *moved* if its recorded full name no longer exists and
it is the only task with the short name, which is also how a worker finds it for a waiting call.
An *outline* is an encoded call, and a job has one for each of its tasks; see `digests.py`.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, product
from typing import Any, Final, TypeAlias

from msgspec import Raw

from raftq.app.durable import digests
from raftq.app.durable.notes import Note
from raftq.app.tasks.task import Task

_Jobs: TypeAlias = Sequence[Sequence[Raw]]
_Tasks: TypeAlias = Mapping[str, Task[..., Any]]
_NAMES_BYTES_MAX: Final = 1_000
"""The digests of the largest group leave 4 kB of a note free."""


def full_names(calls: _Jobs) -> list[str] | None:
    """Return the value of `Note.child_tasks`, or None if it would be too large."""
    names = sorted(set(digests.task_names([*chain(*calls)])))
    return names if len(" ".join(names).encode()) <= _NAMES_BYTES_MAX else None


def as_recorded(tasks: _Tasks, planned: _Jobs, calls: _Jobs, note: Note) -> _Jobs:
    """Return `calls` with the former names of moved tasks, wherever a recorded digest has them."""
    full, short = (digests.task_names([*chain(*jobs)]) for jobs in (calls, planned))
    moves = [*filter(None, _possible_moves(tasks, dict(zip(full, short, strict=True)), note))]
    return digests.with_recorded_names(calls, moves, note) if moves and note.child_calls else calls


def _possible_moves(tasks: _Tasks, names: dict[str, str], note: Note) -> Iterator[dict[str, str]]:
    """Yield maps from full names to former ones. `names` maps the full names to the short ones."""
    declared = {f"{task._module}.{task.name}" for task in tasks.values()}
    movable = [
        (full.removesuffix(f".{name}"), name)
        for full, name in names.items()
        # A child may belong to another App. In this one, its short name must identify it.
        if full not in declared or (name in tasks and full == f"{tasks[name]._module}.{name}")
    ]

    def is_gone(module: str, name: str) -> bool:
        member = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        is_in_other_app = isinstance(member, Task) and member._module == module
        return not (
            is_in_other_app or f"{module}.{name}" in declared or f"{module}.{name}" in names
        )

    if note.child_tasks is not None:
        yield {
            f"{module}.{name}": former
            for (module, name), former in product(movable, note.child_tasks)
            if former.endswith(f".{name}") and is_gone(former.removesuffix(f".{name}"), name)
        }
        return
    # A released worker records no names, so try each module that still has a task.
    homes = sorted({str(task._home) for task in tasks.values()})
    for new, old in product(sorted({module for module, _ in movable}), homes):
        moved = [name for module, name in movable if module == new and is_gone(old, name)]
        yield {f"{new}.{name}": f"{old}.{name}" for name in moved}
