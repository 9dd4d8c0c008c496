"""Turns the work of a spawn into the tasks to enqueue, and the outlines that identify them."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import Draft, DraftBatch
from raftq.app.tasks.flows import Group
from raftq.protocol.fields import OnConflict

MakePlan: TypeAlias = Callable[[Any], DraftBatch[Any]]


class DraftedSpawn(NamedTuple):
    """The tasks of a spawn, built but not enqueued. Only a group can have more than one job."""

    plan: DraftBatch[Any]
    jobs: list[Job[Any]]
    jobs_with_defaults: JobOutlines
    """For each job, the exact name, queue, keys and arguments of its tasks."""
    jobs_as_written: JobOutlines
    """The same without what the tasks' declarations add, such as a queue or a default."""

    def note(self) -> Note:
        """Return a note with the digests by which a replay recognizes these jobs."""
        full_task_names = moved_children.full_names(self.jobs_as_written)
        return spawn_digests.make_note(
            self.jobs_with_defaults, self.jobs_as_written, full_task_names
        )


EMPTY_SPAWN: Final = DraftedSpawn(
    DraftBatch([], lambda _: ()), jobs=[], jobs_with_defaults=[], jobs_as_written=[]
)


def draft_spawn(name: str, work: object, make_plan: MakePlan) -> DraftedSpawn:
    """Build the tasks that the spawn `name` starts without enqueuing them, or raise InvalidStep.

    A replay compares their *outlines*: the encoded name, queue, keys and arguments of each task.
    """
    plan = make_plan(work)
    jobs = _jobs_of_plan(plan, is_group=isinstance(work, Group))
    _raise_if_not_spawnable(name, plan, jobs)
    drafts_by_job = _group_drafts_by_job(plan.drafts, jobs)
    return DraftedSpawn(
        plan,
        jobs,
        jobs_with_defaults=[[draft._outline() for draft in drafts] for drafts in drafts_by_job],
        # These omit what `@app.task(…)` adds, such as a queue, which a deployment may change.
        jobs_as_written=[[draft._call_outline() for draft in drafts] for drafts in drafts_by_job],
    )


def _jobs_of_plan(plan: DraftBatch[Any], *, is_group: bool) -> list[Job[Any]]:
    """Return the jobs that enqueuing a plan would return: one, or one for each group member."""
    job_or_jobs = plan.outcome({})  # It takes the cluster's replies, and there are none yet.
    return job_or_jobs if is_group else [job_or_jobs]


def _group_drafts_by_job(
    drafts: Sequence[Draft[Any]], jobs: Sequence[Job[Any]]
) -> list[list[Draft[Any]]]:
    """Return the drafts of each job: those of all tasks in its workflow, or else only its own."""
    drafts_by_id = {draft.id: draft for draft in drafts}
    return [[drafts_by_id[task_id] for task_id in job._flow_ids or [job.id]] for job in jobs]


def _raise_if_not_spawnable(name: str, plan: DraftBatch[Any], jobs: Sequence[object]) -> None:
    """Raise InvalidStep for work that a spawn cannot record as fixed task ids."""
    for draft in plan.drafts:
        options = draft._new_task.options
        if options is not None and options.on_conflict is OnConflict.EXISTING:
            raise InvalidStep(
                f"step {name!r} cannot start a task with on_conflict='existing', whose id is not "
                "known beforehand; enqueue it in an ordinary step that returns the job's id"
            )
        if options is not None and options.debounce_key is not None:
            raise InvalidStep(
                f"step {name!r} cannot start a debounced task, which another call may replace; "
                "enqueue it in an ordinary step"
            )
    if any(isinstance(job, list) for job in jobs):  # The job of a nested group is a list.
        raise InvalidStep(
            f"step {name!r} cannot start a group of groups; put their members into one group, or "
            "start each group in a step of its own"
        )
