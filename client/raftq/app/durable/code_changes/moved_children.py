"""Matches the recorded calls of child tasks whose functions have moved to another module.

The digests in `Note.child_calls` cover each task's *full name*, such as "shop.ship", as released
workers expect. A task has moved if its recorded full name no longer exists and it is the only task
with its *short name*, "ship". A worker finds the function of a queued task by the same rule.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any, Final, TypeAlias

from raftq.app.durable.compat.old_spawns import guess_renamings
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.spawn_digests import EncodedJob, JobEncodings, RecordedJobs, TaskName
from raftq.app.tasks.task import Task

_Tasks: TypeAlias = Mapping[str, Task[..., Any]]
_NAMES_BYTES_MAX: Final = 1_000
"""The names must fit into the 4 kB of a note that the digests of the largest group leave free."""


def full_names(jobs: Sequence[EncodedJob]) -> list[str] | None:
    """Return the distinct names of a spawn's tasks, or None if they would not fit into its note."""
    encoded_calls = chain.from_iterable(jobs)  # A job has one call for each task in its workflow.
    names = sorted(set(spawn_digests.task_names(encoded_calls)))
    return names if len(" ".join(names).encode()) <= _NAMES_BYTES_MAX else None


def with_former_modules(
    jobs: JobEncodings, recorded: RecordedJobs, app_tasks: _Tasks
) -> JobEncodings:
    """Return a replayed spawn's jobs, with each moved task under the module that was recorded.

    An earlier run spawned "shop.ship", which has since moved to "mail.ship". The recorded digests
    cover the former name, so the job can match only under that name.
    """
    # Only the jobs and digests without task defaults have modules. The others have just "ship".
    if not recorded.has_digests_without_task_defaults:
        return jobs  # An older worker has made the record.
    search = _MoveSearch(app_tasks, _short_names_by_full_name(jobs))
    renamings = search.possible_renamings(recorded.full_task_names)
    if len(renamings) == 0:
        return jobs
    renamed_jobs = spawn_digests.with_recorded_names(
        jobs.without_task_defaults, renamings, recorded
    )
    return jobs._replace(without_task_defaults=renamed_jobs)


def _short_names_by_full_name(jobs: JobEncodings) -> dict[str, str]:
    """Return the two names of each task in a spawn's jobs, such as {"mail.ship": "ship"}."""
    # Both encodings list the same tasks in the same order, but only one has their modules.
    names_with_modules = spawn_digests.task_names(chain(*jobs.without_task_defaults))
    short_names = spawn_digests.task_names(chain(*jobs.with_task_defaults))
    return dict(zip(names_with_modules, short_names, strict=True))


class _MoveSearch:
    """Finds the former full names of one spawn's children.

    Args:
        app_tasks: The App's tasks by their short names, or by their full names if they share one.
        short_names: Maps the current full name of each child to its short name.
    """

    def __init__(self, app_tasks: _Tasks, short_names: dict[str, str]) -> None:
        self._app_tasks: Final = app_tasks
        self._full_names_in_app: Final = {_full_name(task) for task in app_tasks.values()}
        self._spawned_short_names_by_full_name: Final = short_names

    def possible_renamings(self, recorded_names: list[str] | None) -> list[dict[str, str]]:
        """Return candidate maps from current full names to former ones. No map is empty.

        If "ship" has moved from `shop` to `mail`, the right one is {"mail.ship": "shop.ship"}.

        Args:
            recorded_names: The full names that the children had when the spawn was recorded. It is
                None if an older worker made the record, or if the names did not fit into it.
        """
        children = self._children_that_may_have_moved()
        renamings: Iterable[dict[str, str]]
        if recorded_names is not None:
            renamings = [self._find_former_names(children, recorded_names)]
        else:  # Any module that has a task may be the former one.
            task_modules = {str(task._home) for task in self._app_tasks.values()}
            renamings = guess_renamings(children, task_modules, task_exists=self._task_exists)
        return [renaming for renaming in renamings if len(renaming) > 0]

    def _children_that_may_have_moved(self) -> list[TaskName]:
        """Return the spawn's child tasks whose short names are unique.

        A moved task is recognized by its short name, such as "ship", so that name must be unique.
        """
        return [
            TaskName(module=full_name.removesuffix(f".{short_name}"), short_name=short_name)
            for full_name, short_name in self._spawned_short_names_by_full_name.items()
            if self._has_unique_short_name(full_name, short_name)
        ]

    def _has_unique_short_name(self, full_name: str, short_name: str) -> bool:
        """Return whether a task such as "mail.ship" is the only one in its App named "ship"."""
        is_in_other_app = full_name not in self._full_names_in_app
        if is_in_other_app:
            return True  # That App's tasks are unknown here, so assume that the name is unique.
        # The App lists a task under its short name only if that name is unique.
        identified_task = self._app_tasks.get(short_name)
        if identified_task is None:
            return False
        return full_name == f"{identified_task._module}.{short_name}"

    def _find_former_names(
        self, children: list[TaskName], recorded_names: list[str]
    ) -> dict[str, str]:
        """Map the full name of each child task that has moved to its former full name.

        "mail.ship" has moved from `shop` if "shop.ship" was recorded and no longer exists.
        """
        former_by_current_name: dict[str, str] = {}
        for child in children:
            suffix = f".{child.short_name}"
            for recorded_name in recorded_names:
                if not recorded_name.endswith(suffix):
                    continue
                former_module = recorded_name.removesuffix(suffix)
                if not self._task_exists(TaskName(former_module, child.short_name)):
                    former_by_current_name[child.full_name] = recorded_name
        return former_by_current_name

    def _task_exists(self, name: TaskName) -> bool:
        """Return whether this App or another one has a task with this module and short name."""
        return (
            name.full_name in self._full_names_in_app
            # A task that this run is spawning exists, even if it belongs to another App.
            or name.full_name in self._spawned_short_names_by_full_name
            or _is_defined_in_imported_module(name)
        )


def _is_defined_in_imported_module(name: TaskName) -> bool:
    """Return whether a module is already imported and defines this task, for whichever App."""
    module_globals = getattr(sys.modules.get(name.module), "__dict__", {})
    task = module_globals.get(name.short_name)
    # A task with another `_module` is only imported there, for example after it has moved.
    return isinstance(task, Task) and task._module == name.module


def _full_name(task: Task[..., Any]) -> str:
    """Return a task's name with its module, such as "mail.ship"."""
    return f"{task._module}.{task.name}"
