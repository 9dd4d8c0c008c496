"""Turns the work of a spawn into the tasks to enqueue, and the encodings that identify them."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.app.durable.code_changes import moved_children
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.spawn_digests import JobEncodings
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import Draft, DraftBatch
from raftq.app.tasks.flows import Group
from raftq.protocol.fields import OnConflict

MakePlan: TypeAlias = Callable[[Any], DraftBatch[Any]]
"""Builds the tasks for a call, a workflow or a group, without enqueuing them."""


class BuiltSpawn(NamedTuple):
    """The tasks of a spawn, built but not enqueued. Only a group can have more than one job."""

    unsent_tasks: Sequence[Draft[Any]]
    jobs: list[Job[Any]]
    """The jobs of those tasks. Their ids are new, so a replay replaces them with recorded ones."""
    encodings: JobEncodings
    """The name, queue, keys and arguments of each job's tasks, which a replay compares."""

    def note(self) -> Note:
        """Return a note with the digests by which a replay recognizes these jobs."""
        full_task_names = moved_children.full_names(self.encodings.without_task_defaults)
        return spawn_digests.make_note(self.encodings, full_task_names)


NOTHING_TO_ENQUEUE: Final = BuiltSpawn(
    unsent_tasks=[],
    jobs=[],
    encodings=JobEncodings(with_task_defaults=[], without_task_defaults=[]),
)


def build_spawn(name: str, work: object, make_plan: MakePlan) -> BuiltSpawn:
    """Build the tasks that the spawn `name` starts, without enqueuing them, or raise InvalidStep.

    Args:
        work: A call of a task, a workflow or a group.
    """
    batch = make_plan(work)
    # The worker chooses the tasks' ids, so it can create their jobs without the cluster's replies.
    no_replies: dict[bytes, Any] = {}
    job_or_jobs = batch.outcome(no_replies)
    jobs: list[Job[Any]] = job_or_jobs if isinstance(work, Group) else [job_or_jobs]
    _raise_if_not_spawnable(name, batch.drafts, jobs)
    return BuiltSpawn(batch.drafts, jobs, _encode_jobs(jobs, batch.drafts))


def _encode_jobs(jobs: Sequence[Job[Any]], unsent_tasks: Sequence[Draft[Any]]) -> JobEncodings:
    """Encode the name, queue, keys and arguments of each job's tasks, for a replay to compare."""
    tasks_by_job = _group_tasks_by_job(unsent_tasks, jobs)
    return JobEncodings(
        with_task_defaults=[[task._outline() for task in tasks] for tasks in tasks_by_job],
        # These omit what `@app.task(…)` adds, such as a queue, which a deployment may change.
        without_task_defaults=[[task._call_outline() for task in tasks] for tasks in tasks_by_job],
    )


def _group_tasks_by_job(
    unsent_tasks: Sequence[Draft[Any]], jobs: Sequence[Job[Any]]
) -> list[list[Draft[Any]]]:
    """Return the tasks of each job: all tasks in its workflow, or else only its own."""
    tasks_by_id = {task.id: task for task in unsent_tasks}
    return [[tasks_by_id[task_id] for task_id in job._flow_ids or [job.id]] for job in jobs]


def _raise_if_not_spawnable(
    name: str, unsent_tasks: Sequence[Draft[Any]], jobs: Sequence[object]
) -> None:
    """Raise InvalidStep for work that a spawn cannot record as fixed task ids."""
    for task in unsent_tasks:
        options = task._new_task.options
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
