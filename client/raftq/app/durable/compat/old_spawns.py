"""Matches a spawn with the record of an older worker, whose digests are different or fewer."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import TypeVar

from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines
from raftq.app.errors import InvalidArguments
from raftq.app.tasks.keys import unaligned_keys

T = TypeVar("T")


def match_with_either_keys(*, match: Callable[[], T | None]) -> T | None:
    """Match a spawn with today's keys, or else with the keys that 0.3.0 gave to chained tasks."""
    if (result := match()) is not None:
        return result
    with unaligned_keys():
        return match()


def draft_with_best_keys(
    recorded_count: int, *, draft: Callable[[], T], count_matches: Callable[[T], int]
) -> T:
    """Draft a recorded spawn, with the keys of 0.3.0 if those match more of its recorded jobs."""
    try:
        drafted = draft()
    except InvalidArguments:  # The children exist, so their keys cannot be rejected any more.
        with unaligned_keys():
            return draft()
    if count_matches(drafted) < recorded_count:
        with suppress(InvalidArguments), unaligned_keys():
            return max(drafted, draft(), key=count_matches)
    return drafted


def may_differ_only_in_declarations(
    note: Note, planned: JobOutlines, pairs: Mapping[int, int]
) -> bool:
    """Return whether a changed declaration, such as a new queue, can explain the unpaired jobs.

    Only a record without `Note.child_calls` leaves that open. Such a change affects all calls of a
    task, and moves no member.

    Args:
        pairs: Maps the index of each planned job that has a match to that of the recorded job.
    """
    if note.child_calls or len(planned) != len(note.children or ()):
        return False
    names = [spawn_digests.task_names(outlines) for outlines in planned]
    changed = {name for index, name in enumerate(names) if index not in pairs}
    unchanged = {names[index] for index in pairs}
    has_moved_member = any(index != recorded_index for index, recorded_index in pairs.items())
    return not has_moved_member and changed.isdisjoint(unchanged)


def guess_moves(
    children: Sequence[tuple[str, str]], modules: set[str], *, is_gone: Callable[[str, str], bool]
) -> Iterator[dict[str, str]]:
    """Yield the possible former names of children, for a record without `Note.child_tasks`.

    Each guess assumes that the children in one module have come from one other module.

    Args:
        children: The current module and the short name of each child task.
        modules: The modules that still have a task.
        is_gone: Returns whether no task has a module and a short name any more.
    """
    current_modules = {module for module, _ in children}
    for current, former in product(sorted(current_modules), sorted(modules)):
        yield {
            f"{current}.{name}": f"{former}.{name}"
            for module, name in children
            if module == current and is_gone(former, name)
        }
