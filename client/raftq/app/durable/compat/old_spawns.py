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
    """Call `match` with today's task keys and, if it finds nothing, with those of raftq 0.3.0.

    A spawn's digests cover the keys of its children. Inside `unaligned_keys()`, a key function
    receives its arguments as in 0.3.0, which can give a task in a chain another key.

    Args:
        match: Computes the children's keys, and compares the spawn with its record.
    """
    if (result := match()) is not None:
        return result
    with unaligned_keys():
        return match()


def draft_with_best_keys(
    recorded_count: int, *, draft: Callable[[], T], count_matches: Callable[[T], int]
) -> T:
    """Rebuild a replayed spawn with the task keys that match its record best: today's or 0.3.0's.

    A task can compute keys from its arguments, and the record's digests cover them. For a task in
    a chain, raftq 0.3.0 passed other arguments to the key function. `unaligned_keys()` restores
    that behaviour, in case such a worker made the record.

    Args:
        recorded_count: The number of jobs in the record.
        draft: Builds the spawn's child tasks without enqueuing them. It raises InvalidArguments if
            a key cannot be computed.
        count_matches: Returns how many jobs of a result of `draft` match the record.
    """
    try:
        with_current_keys = draft()
    except InvalidArguments:  # The children exist already, so it is too late to reject their keys.
        with unaligned_keys():
            return draft()
    if count_matches(with_current_keys) >= recorded_count:
        return with_current_keys
    with suppress(InvalidArguments), unaligned_keys():
        with_old_keys = draft()
        return max(with_current_keys, with_old_keys, key=count_matches)
    return with_current_keys  # The old keys cannot be computed.


def may_differ_only_in_declarations(
    note: Note, planned: JobOutlines, pairs: Mapping[int, int]
) -> bool:
    """Return whether a changed declaration, such as a new queue, can explain the unpaired jobs.

    An older worker recorded the group [ship(1), ship(2), bill(1)]. If `ship` then gets a new queue,
    both of its jobs stop matching, and `bill` keeps its index. If only one `ship` stops matching,
    or `bill` has another index, the group itself has changed.

    Args:
        note: The note of the recorded spawn.
        planned: The jobs that this run would spawn.
        pairs: Maps the index of each planned job that has a match to that of the recorded job.
    """
    ignores_declarations = bool(note.child_calls)  # Newer records match despite such changes.
    if ignores_declarations or len(planned) != len(note.children or ()):
        return False
    names = [spawn_digests.task_names(outlines) for outlines in planned]
    changed_tasks = {name for index, name in enumerate(names) if index not in pairs}
    unchanged_tasks = {names[index] for index in pairs}
    has_same_order = all(index == recorded_index for index, recorded_index in pairs.items())
    return has_same_order and changed_tasks.isdisjoint(unchanged_tasks)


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
