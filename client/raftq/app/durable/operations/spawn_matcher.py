"""Matches the jobs of a replayed spawn with the recorded ones, which may be in another order."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.compat import old_spawns
from raftq.app.durable.operations.spawn_drafts import BuiltSpawn, MakePlan, build_spawn
from raftq.app.durable.records import notes, spawn_digests
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobEncodings, RecordedJobs
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import Draft
from raftq.app.tasks.flows import Flow, Predecessors, TaskSource
from raftq.app.tasks.keys import unaligned_keys
from raftq.app.tasks.task import TaskOwner
from raftq.protocol.steps import RecordedStep

NO_ID: Final = UUID(int=0)
"""The id of a placeholder job, which a recorded id replaces."""


class SpawnMatch(NamedTuple):
    """Which recorded job belongs to each job that a spawn returns."""

    placeholder_jobs: list[Job[Any]]
    """For each job that the code starts, a job with its result type, but without its real id."""
    recorded_indexes: Sequence[int]
    """For each job to return, the index of its ids in the record."""


def match_unchanged(work: Any, note: Note) -> SpawnMatch | None:
    """Match a replayed spawn with its record, or return None unless it starts the same jobs.

    This is a replay's fast path, which avoids building the child tasks. If it returns None, the
    caller builds the tasks and compares them in full.

    Args:
        work: A call of a task, a workflow, a group, or the Draft that `task.draft(…)` has built.
    """
    if isinstance(work, Draft):
        return None  # The task is already built, so the fast path would save nothing.
    flows: list[Flow[Any]] = getattr(work, "_members", [work])  # Only a group has members.
    recorded = RecordedJobs(note)
    if (match := _match_all_flows(flows, recorded)) is not None:
        return match
    # The record may be from raftq 0.3.0, which computed keys such as unique keys differently.
    with unaligned_keys():
        return _match_all_flows(flows, recorded)


def _match_all_flows(flows: Sequence[Flow[Any]], recorded: RecordedJobs) -> SpawnMatch | None:
    """Match each call or workflow of a spawn with an equal recorded job, or else return None.

    The result is also None for an invalid argument, an empty group or a nested group. The spawn
    then builds its child tasks, which handles those cases.
    """
    no_predecessors = Predecessors()  # The members of a group do not wait for each other.
    try:
        encoded_flows = [flow._outline(no_predecessors) for flow in flows]
    except Exception:  # An argument is invalid.
        return None
    encoded_jobs = [encoded_calls for encoded_calls, _ in encoded_flows]
    # One task returns a flow's result, such as the last one in a chain. A group has no such task.
    result_tasks: list[Any] = [result_task for _, result_task in encoded_flows]
    has_nested_group = any([task is None for task in result_tasks])
    if not flows or has_nested_group:
        return None
    recorded_indexes = spawn_digests.match_all_jobs(encoded_jobs, recorded)
    if recorded_indexes is None:
        return None
    return SpawnMatch(_placeholder_jobs(result_tasks), recorded_indexes)


def _placeholder_jobs(tasks: Sequence[TaskSource[Any]]) -> list[Job[Any]]:
    """Return a job without an id for each task. A replay copies it, and adds the recorded id.

    The job supplies the task's result type. A group often repeats a task, which gets only one job.
    """
    # A task may be wrapped by `.options(…)`. `_task` is the plain one, which can create jobs.
    job_by_task = {task: cast(Any, task)._task.job(NO_ID) for task in set(tasks)}
    return [job_by_task[task] for task in tasks]


class SpawnMatcher:
    """Matches the built tasks of a spawn with its record, and reports if they have changed."""

    def __init__(self, attempt: DurableAttempt, state: RunState, records: LoadedRecords) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records

    def build_for_comparison(
        self, name: str, work: object, make_plan: MakePlan, recorded_note: Note
    ) -> BuiltSpawn:
        """Build the child tasks of a replayed spawn, so that they can be compared with its record.

        The record may come from raftq 0.3.0, which computed keys such as a task's unique key
        differently. This uses the old keys if more jobs then match the record.

        Args:
            work: A call of a task, a workflow or a group.
            make_plan: Builds the child tasks for `work`, without enqueuing them.
        """
        recorded = RecordedJobs(recorded_note)

        def count_matching_jobs(spawn: BuiltSpawn) -> int:
            return len(self._match_allowing_moved_tasks(spawn.encodings, recorded))

        return old_spawns.build_with_best_matching_keys(
            build=partial(build_spawn, name, work, make_plan),
            count_matching_jobs=count_matching_jobs,
            recorded_job_count=recorded.count,
        )

    def recorded_indexes_or_diverge(
        self, spawn_record: RecordedStep, jobs: JobEncodings, recorded_count: int, *, is_group: bool
    ) -> Sequence[int]:
        """Return, for each of this run's jobs, the index of its ids in the spawn's record.

        If [a, b] was recorded and this run spawns [b, a], the result is [1, 0]. A job also matches
        if its task has a new module or a new default, such as its queue. Any other change is a
        divergence, which raises in a strict task, unless a new `version=` or an operator override
        permits the change. If the run continues, unmatched jobs get the leftover indexes.
        """
        recorded = RecordedJobs(notes.decode(spawn_record.note))
        if not recorded.has_digests:  # There is nothing to compare, so assume the recorded order.
            return range(recorded_count)
        recorded_indexes = spawn_digests.match_all_jobs(jobs.with_task_defaults, recorded)
        if recorded_indexes is not None:  # The jobs are unchanged, apart from their order.
            return recorded_indexes

        returned_jobs = jobs.limited_to(recorded.count)  # Further jobs have no ids to return.
        matches = self._match_allowing_moved_tasks(returned_jobs, recorded)
        do_all_match = len(matches) == jobs.job_count == recorded.count
        if not do_all_match:
            self._diverge_if_change_is_forbidden(spawn_record, jobs, matches, is_group=is_group)
        return _fill_with_leftovers(matches, recorded.count)

    def _diverge_if_change_is_forbidden(
        self, record: RecordedStep, jobs: JobEncodings, matches: dict[int, int], *, is_group: bool
    ) -> None:
        """Report a divergence for a spawn whose jobs differ from its record, if that is forbidden.

        The jobs may differ if older code (a lower `version=`) has made the record, or after an
        operator override. Even then, a strict task must keep the members of a group: if [a, b]
        became [a, x], x would get the result of b.

        Args:
            matches: Maps the index of each job that still matches to its index in the record.
        """
        is_any_change_forbidden = self._records.must_match(record)
        if is_any_change_forbidden:
            self._state.raise_or_warn_divergence(
                f"step {record.name!r} was recorded with other child tasks"
            )
        elif is_group and self._attempt.is_strict:
            recorded_jobs = RecordedJobs(notes.decode(record.note))
            # An older worker's digests include a task's defaults, such as its queue. A member may
            # therefore fail to match only because a default has changed, which is allowed.
            if not old_spawns.may_differ_only_in_task_defaults(recorded_jobs, jobs, matches):
                self._state.raise_or_warn_divergence(
                    f"step {record.name!r} was recorded for a group with other members, so "
                    "children would get each other's results"
                )

    def _match_allowing_moved_tasks(
        self, jobs: JobEncodings, recorded: RecordedJobs
    ) -> dict[int, int]:
        """Map each job's index to its index in the record. Omit jobs that match no recorded job.

        A job matches even if the function of its task has since moved to another module.
        """
        app_tasks = cast(TaskOwner, self._attempt.app).tasks
        jobs_with_former_modules = moved_children.with_former_modules(jobs, recorded, app_tasks)
        return spawn_digests.match_jobs_partially(jobs_with_former_modules, recorded)


def _fill_with_leftovers(recorded_index_by_job: dict[int, int], job_count: int) -> list[int]:
    """Return each job's index in the record. Unmatched jobs get the unused indexes, in order.

    If [a, b, c] was recorded and this run spawns [c, x, a], the matches are {0: 2, 2: 0}. The
    result is [2, 1, 0], because x gets the index of b.
    """
    unused_indexes = iter(sorted(set(range(job_count)) - set(recorded_index_by_job.values())))
    return [
        recorded_index_by_job[index] if index in recorded_index_by_job else next(unused_indexes)
        for index in range(job_count)
    ]
