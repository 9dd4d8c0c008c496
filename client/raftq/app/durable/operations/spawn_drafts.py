"""Turns the work of a spawn into the tasks to enqueue, and the outlines that identify them."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobOutlines
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import DraftBatch
from raftq.app.tasks.flows import Group
from raftq.protocol.fields import OnConflict

MakePlan: TypeAlias = Callable[[Any], DraftBatch[Any]]


class DraftedSpawn(NamedTuple):
    """The tasks of a spawn. It has one job for each member of its group, or else only one."""

    plan: DraftBatch[Any]
    jobs: list[Job[Any]]
    jobs_with_defaults: JobOutlines
    """For each job, the exact name, queue, keys and arguments of its tasks."""
    jobs_as_written: JobOutlines
    """The same without what the tasks' declarations add, such as a queue or a default."""

    def note(self) -> Note:
        """Return a note with the digests by which a replay recognizes these jobs."""
        return Note(
            children=[spawn_digests.of_job(outlines) for outlines in self.jobs_with_defaults],
            all_children=spawn_digests.of_outlines(self.jobs_with_defaults),
            child_calls=spawn_digests.of_calls(self.jobs_as_written),
            child_tasks=moved_children.full_names(self.jobs_as_written),
        )


NOT_DRAFTED: Final = DraftedSpawn(DraftBatch([], lambda _: ()), [], [], [])
"""For a replayed spawn that matches its record, and so needs no tasks."""


def draft_spawn(name: str, work: object, make_plan: MakePlan) -> DraftedSpawn:
    """Build the tasks of a group or a workflow without enqueuing them, or raise InvalidStep.

    A group has one job for each member, and a job has several tasks if it is a workflow. An
    *outline* is a task's encoded name, queue, keys and arguments, which a replay compares.
    """
    plan = make_plan(work)
    jobs: list[Job[Any]] = plan.outcome({}) if isinstance(work, Group) else [plan.outcome({})]
    _check_plan(name, plan, jobs)
    drafts_by_id = {draft.id: draft for draft in plan.drafts}
    # `_flow_ids` lists the tasks of a workflow. Any other job is a single task.
    drafts_of_jobs = [
        [drafts_by_id[task_id] for task_id in job._flow_ids or [job.id]] for job in jobs
    ]
    # `planned` includes what `@app.task(…)` adds, such as a queue. `calls` omits that, so that a
    # replay still recognizes a child whose declaration has changed.
    planned = [[draft._outline() for draft in drafts] for drafts in drafts_of_jobs]
    calls = [[draft._call_outline() for draft in drafts] for drafts in drafts_of_jobs]
    return DraftedSpawn(plan, jobs, planned, calls)


def _check_plan(name: str, plan: DraftBatch[Any], jobs: Sequence[object]) -> None:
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
