"""Matches a spawn with the record of an older worker, whose digests are different or fewer."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import product
from typing import TypeVar

from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.spawn_digests import JobEncodings, RecordedJobs, TaskName
from raftq.app.errors import InvalidArguments
from raftq.app.tasks.keys import unaligned_keys

T = TypeVar("T")


def build_with_best_matching_keys(
    *, build: Callable[[], T], count_matching_jobs: Callable[[T], int], recorded_job_count: int
) -> T:
    """Build a replayed spawn with the task keys that match its record best: today's or 0.3.0's.

    A task can compute keys from its arguments, and the record's digests cover them. For a task in
    a chain, raftq 0.3.0 passed different arguments to the key function. `unaligned_keys()` restores
    that behaviour, in case a worker of that release has made the record.

    Args:
        build: Builds the spawn's child tasks without enqueuing them. It raises InvalidArguments if
            a key cannot be computed.
        count_matching_jobs: Returns how many jobs of a built spawn match the record.
    """
    try:
        with_current_keys = build()
    except InvalidArguments:  # An earlier run has enqueued the tasks, so the old keys may work.
        with unaligned_keys():
            return build()
    if count_matching_jobs(with_current_keys) >= recorded_job_count:
        return with_current_keys
    with suppress(InvalidArguments), unaligned_keys():
        with_old_keys = build()
        return max(with_current_keys, with_old_keys, key=count_matching_jobs)
    return with_current_keys  # The old keys cannot be computed.


def may_differ_only_in_task_defaults(
    recorded: RecordedJobs, jobs: JobEncodings, matches: dict[int, int]
) -> bool:
    """Return whether a task's new default, such as its queue, can explain a spawn's unmatched jobs.

    An older worker recorded the group [ship(1), ship(2), bill(1)]. If `ship` then gets a new queue,
    both of its jobs stop matching, and `bill` keeps its index. If only one `ship` stops matching,
    or `bill` has another index, the group itself has changed.

    Args:
        matches: Maps the index of each job that matches to its index in the record.
    """
    if recorded.has_digests_without_task_defaults:
        return False  # These digests ignore a new default, so the jobs would have matched.
    if jobs.job_count != recorded.count:
        return False
    # A job is identified here by the name of its task, or by all task names in its workflow.
    names_by_job = [spawn_digests.task_names(job) for job in jobs.with_task_defaults]
    matched_names = {names_by_job[index] for index in matches}
    unmatched_names = {names for index, names in enumerate(names_by_job) if index not in matches}
    is_any_task_partly_matched = bool(matched_names & unmatched_names)
    has_same_order = all(index == recorded_index for index, recorded_index in matches.items())
    return has_same_order and not is_any_task_partly_matched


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
