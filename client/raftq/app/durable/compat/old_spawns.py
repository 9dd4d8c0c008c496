"""Matches a spawn with the record of an older worker, whose digests are different or fewer."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from typing import TypeVar

from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.spawn_digests import JobOutlines, JobPairs, RecordedJobs, TaskName
from raftq.app.errors import InvalidArguments
from raftq.app.tasks.keys import unaligned_keys

T = TypeVar("T")


def match_with_current_or_old_keys(match: Callable[[], T | None]) -> T | None:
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
    recorded: RecordedJobs, jobs_with_defaults: JobOutlines, pairs: JobPairs
) -> bool:
    """Return whether a changed declaration, such as a new queue, can explain the unpaired jobs.

    An older worker recorded the group [ship(1), ship(2), bill(1)]. If `ship` then gets a new queue,
    both of its jobs stop matching, and `bill` keeps its index. If only one `ship` stops matching,
    or `bill` has another index, the group itself has changed.

    Args:
        pairs: Maps the index of each job that still matches to its index in the record.
    """
    if recorded.has_digests_as_written:  # Those digests would have matched despite such a change.
        return False
    if len(jobs_with_defaults) != recorded.count:
        return False
    names_by_job = [spawn_digests.task_names(job) for job in jobs_with_defaults]
    paired_names = {names_by_job[index] for index in pairs}
    unpaired_names = {names for index, names in enumerate(names_by_job) if index not in pairs}
    has_same_order = all(index == recorded_index for index, recorded_index in pairs.items())
    return has_same_order and unpaired_names.isdisjoint(paired_names)


def guess_renamings(
    children: Sequence[TaskName], task_modules: set[str], *, task_exists: Callable[[TaskName], bool]
) -> Iterator[dict[str, str]]:
    """Yield guesses at the former names of child tasks, for a record that does not list them.

    Each guess assumes that the children in one module have come from one of `task_modules`. It maps
    current full names to former ones, such as {"mail.ship": "shop.ship"}.
    """
    current_modules = {child.module for child in children}
    for current_module, former_module in product(sorted(current_modules), sorted(task_modules)):
        former_by_current_name: dict[str, str] = {}
        for child in children:
            former_name = TaskName(former_module, child.short_name)
            # A task that still exists under the former name has not moved.
            if child.module == current_module and not task_exists(former_name):
                former_by_current_name[child.full_name] = former_name.full_name
        yield former_by_current_name
