"""The jobs for which a task waits, and the outcomes that the cluster has copied from them."""

from collections.abc import Sequence
from typing import Any

from raftq.app.durable.journal import StepJournal
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.protocol import limits
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Cause, TaskStatus
from raftq.protocol.steps import ChildOutcome


def as_jobs(jobs: Any) -> list[Job[Any]]:
    listed: list[Any] = list(jobs) if hasattr(jobs, "__iter__") else [jobs]
    for job in listed:
        if not isinstance(job, Job):
            raise InvalidStep(
                f"join waits for jobs, but got {type(job).__qualname__}; pass what spawn returned"
            )
    return listed


def awaited_ids(journal: StepJournal, name: str, jobs: Sequence[Job[Any]]) -> list[bytes]:
    """Return the distinct ids of some jobs, or raise InvalidStep if a task cannot wait for them."""
    ids = dict.fromkeys([job.id.bytes for job in jobs])
    if journal.task_id.bytes in ids:
        raise InvalidStep(f"step {name!r} waits for its own task, which would never finish")
    if any(job._is_debounced for job in jobs):
        raise InvalidStep(
            f"step {name!r} waits for a debounced task, which a newer call can replace; call the "
            "job's result() inside a step instead"
        )
    if len(ids) > limits.STEP_CHILDREN_MAX:
        raise InvalidStep(
            f"step {name!r} waits for {len(ids)} tasks; the limit is {limits.STEP_CHILDREN_MAX}"
        )
    return list(ids)


def fill_outcomes(journal: StepJournal, name: str, jobs: Sequence[Job[Any]]) -> None:
    """Give each job the outcome that was copied into this task, which outlives its result TTL.

    A job without one reads its outcome from the cluster, which normally has pinned it. If not, a
    strict task ends now instead of in a later replay. Any other task may finish in time.
    """
    unkept: ChildOutcome | None = None
    for job in jobs:
        outcome = journal.children.get(job.id.bytes)
        if outcome is None:
            raise InvalidStep(
                f"step {name!r} waited for other tasks than {job.id}, so this run has enqueued its "
                "tasks again; start them with `spawn`, which does that once"
            )
        if journal.codec and (error := journal.codec.undecodable_children.get(outcome.id)):
            journal.fail(error)
        journal.joined.add(job.id.bytes)
        if outcome.state is not None and not outcome.is_result_omitted:
            job._end(_status_of(outcome, outcome.state, _cause_of(journal, job, outcome)))
        elif not outcome.is_result_pinned:
            unkept = unkept or outcome
    if unkept is not None:
        if journal.is_strict:
            journal.fatal = InvalidStep(f"step {name!r} failed: {_not_kept(unkept)}")
            raise journal.fatal
        journal.warn("joined_result_not_kept", step=name, reason=_not_kept(unkept))


def _not_kept(outcome: ChildOutcome) -> str:
    """Explain why a replay may be unable to read the result of a joined task."""
    if outcome.state is None:
        reason = "it is in another group, its result TTL ended before the wait, or it never existed"
    else:
        reason = (
            "it was erased or expired before the wait, or the joined results exceed "
            f"{limits.PINNED_RESULT_BYTES_MAX // limits.MIB} MiB or the cluster's capacity"
        )
    return (
        f"the result of task {outcome.uuid} cannot be kept for replays, because {reason}; store "
        "large results elsewhere and return a reference, start the task with `spawn`, or call the "
        "job's result() inside a step"
    )


def _cause_of(journal: StepJournal, job: Job[Any], outcome: ChildOutcome) -> Cause | None:
    """Return the task whose failure cancelled the rest of a child workflow."""
    if outcome.state is TaskState.CANCELLED:
        # The other members may still change, and older nodes do not name the cause.
        members = [outcome.cause_id] if outcome.cause_id else [id_.bytes for id_ in job._flow_ids]
        for member in map(journal.children.get, members):
            if member and member.state and member.state in (TaskState.DEAD, TaskState.EXPIRED):
                return Cause(id=member.id, queue="", state=member.state, error=member.error)
    return None


def _status_of(outcome: ChildOutcome, state: TaskState, cause: Cause | None) -> TaskStatus:
    errors = [outcome.error] if outcome.error else []
    return TaskStatus(
        outcome.id, "", state, 0, 0, 0, 0, 0, None, outcome.result, errors, 0, 0, None, cause=cause
    )
