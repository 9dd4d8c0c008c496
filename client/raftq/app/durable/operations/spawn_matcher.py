"""Matches the jobs of a replayed spawn with the recorded ones, which may be in another order."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.compat import old_spawns
from raftq.app.durable.operations.spawn_drafts import DraftedSpawn, MakePlan, draft_spawn
from raftq.app.durable.records import notes, spawn_digests
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines, JobPairs, RecordedJobs
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import Draft
from raftq.app.tasks.flows import Flow, Predecessors
from raftq.app.tasks.task import TaskOwner
from raftq.protocol.steps import RecordedStep

NO_ID: Final = UUID(int=0)
"""The id of a template job, which a recorded id replaces."""


class SpawnMatch(NamedTuple):
    """Which recorded job belongs to each job that a spawn returns."""

    templates: list[Job[Any]]
    """For each job that the code starts, a job with its result type, but without its real id."""
    recorded_indexes: Sequence[int]
    """For each job to return, the index of its ids in the record."""


def match_unchanged(work: Any, note: Note) -> SpawnMatch | None:
    """Match a spawn that starts the same jobs as its record, without building their tasks.

    This is a replay's fast path. If it returns None, the tasks must be built and compared.
    """
    if isinstance(work, Draft):  # Its task has already been built, so there is nothing to save.
        return None
    members: list[Flow[Any]] = getattr(work, "_members", [work])  # Only a group has members.
    recorded = RecordedJobs(note)
    # The digests cover the keys of tasks, which raftq 0.3.0 computed differently.
    return old_spawns.match_with_current_or_old_keys(lambda: _match_members(members, recorded))


def _match_members(members: Sequence[Flow[Any]], recorded: RecordedJobs) -> SpawnMatch | None:
    """Pair each member of a spawn with an equal recorded job, or return None unless all have one.

    Jobs are equal if their tasks have the same *outlines*: names, queues, keys and arguments.
    """
    no_predecessors = Predecessors()
    try:
        descriptions = [member._outline(no_predecessors) for member in members]
    except Exception:
        return None  # The spawn then builds the tasks, which reports the invalid argument.
    jobs_with_defaults = [outlines for outlines, _ in descriptions]
    result_tasks = [result_task for _, result_task in descriptions]
    has_nested_group = not all(result_tasks)  # No single task produces the result of a group.
    if not members or has_nested_group:
        return None  # The fast path does not handle empty or nested groups.
    recorded_indexes = spawn_digests.pair_jobs(jobs_with_defaults, recorded)
    if recorded_indexes is None:
        return None
    return SpawnMatch(_template_jobs(result_tasks), recorded_indexes)


def _template_jobs(task_sources: Sequence[Any]) -> list[Job[Any]]:
    """Return a job for each task, which has its result type but no id. Equal tasks share one."""
    templates = {source: source._task.job(NO_ID) for source in set(task_sources)}
    return [templates[source] for source in task_sources]


class SpawnMatcher:
    """Matches a spawn that had to be drafted, for example because its children have changed."""

    def __init__(self, attempt: DurableAttempt, state: RunState, records: LoadedRecords) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records

    def draft_as_recorded(
        self, name: str, work: object, make_plan: MakePlan, note: Note
    ) -> DraftedSpawn:
        """Build the tasks of a recorded spawn, with the task keys that match most of its jobs.

        Those are either today's keys or those of raftq 0.3.0, which may have made the record.
        """
        recorded = RecordedJobs(note)

        def count_matches(spawn: DraftedSpawn) -> int:
            pairs = self._pair_despite_moves(
                spawn.jobs_with_defaults, spawn.jobs_as_written, recorded
            )
            return len(pairs)

        return old_spawns.draft_with_best_keys(
            recorded.count,
            draft=partial(draft_spawn, name, work, make_plan),
            count_matches=count_matches,
        )

    def match_drafted(
        self, step: RecordedStep, spawn: DraftedSpawn, recorded_count: int, *, is_group: bool
    ) -> Sequence[int]:
        """Return the index in the record of each job to return, and report if the jobs differ."""
        recorded = RecordedJobs(notes.decode(step.note))
        if not recorded.has_digests:  # There is nothing to compare, so jobs keep their positions.
            return range(recorded_count)
        recorded_indexes = spawn_digests.pair_jobs(spawn.jobs_with_defaults, recorded)
        if recorded_indexes is not None:  # The jobs are unchanged, apart from their order.
            return recorded_indexes
        return self._match_changed_jobs(step, spawn, recorded, is_group=is_group)

    def _match_changed_jobs(
        self, step: RecordedStep, spawn: DraftedSpawn, recorded: RecordedJobs, *, is_group: bool
    ) -> list[int]:
        """Return the index in the record of each job, and report if any is not recognizable.

        A job is still recognizable if, for example, its task has only moved to another module.
        """
        # A replay returns as many jobs as were recorded, so any further ones are not paired.
        jobs_with_defaults = spawn.jobs_with_defaults[: recorded.count]
        jobs_as_written = spawn.jobs_as_written[: recorded.count]
        pairs = self._pair_despite_moves(jobs_with_defaults, jobs_as_written, recorded)
        are_all_paired = len(pairs) == len(spawn.jobs_with_defaults) == recorded.count
        if not are_all_paired:
            # In an older worker's record, a job looks different if its task only has a new queue.
            may_be_same_jobs = old_spawns.may_differ_only_in_declarations(
                recorded, spawn.jobs_with_defaults, pairs
            )
            has_other_members = is_group and not may_be_same_jobs
            self._diverge_unless_change_is_allowed(step, has_other_members=has_other_members)
        return _fill_with_leftovers(pairs, recorded.count)

    def _diverge_unless_change_is_allowed(
        self, step: RecordedStep, *, has_other_members: bool
    ) -> None:
        """Diverge because a spawn's jobs differ from its record, unless that is allowed.

        A higher `version=`, for example, allows it. Even then, a strict task must keep the members
        of a group: if [a, b] became [a, x], x would get the result of b.
        """
        if self._records.must_match(step):
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} was recorded with other child tasks"
            )
        elif has_other_members and self._attempt.is_strict:
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} was recorded for a group with other members, so children "
                "would get each other's results"
            )

    def _pair_despite_moves(
        self, jobs_with_defaults: JobOutlines, jobs_as_written: JobOutlines, recorded: RecordedJobs
    ) -> JobPairs:
        """Map each job's index to its index in the record, even if its task has a new module.

        Both lists describe the same jobs. Only the second contains the modules of their tasks.
        """
        app_tasks = cast(TaskOwner, self._attempt.app).tasks
        jobs_under_recorded_names = moved_children.undo_moves(
            app_tasks,
            recorded,
            jobs_with_short_names=jobs_with_defaults,
            jobs_with_full_names=jobs_as_written,
        )
        return spawn_digests.pair_recognizable_jobs(
            jobs_with_defaults, jobs_under_recorded_names, recorded
        )


def _fill_with_leftovers(pairs: JobPairs, job_count: int) -> list[int]:
    """Return each job's index in the record. Unpaired jobs get the unused indexes, in order.

    If [a, b, c] was recorded and this run spawns [c, x, a], the pairs are {0: 2, 2: 0}. The result
    is [2, 1, 0], because x gets the index of b.
    """
    unused_indexes = iter(sorted(set(range(job_count)) - set(pairs.values())))
    return [pairs[index] if index in pairs else next(unused_indexes) for index in range(job_count)]
