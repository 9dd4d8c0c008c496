"""Steps that start child tasks."""

from collections.abc import Sequence
from typing import Any, TypeVar, cast
from uuid import UUID

import msgspec

from raftq.app.durable import digests, notes, rules
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.drafts import DraftBatch
from raftq.app.tasks.flows import not_a_workflow
from raftq.protocol.fields import OnConflict
from raftq.protocol.steps import RecordedStep, StepKind

J = TypeVar("J")


def check_work(name: str, work: object) -> None:
    """Raise InvalidStep unless `work` is something that a step can start."""
    if not hasattr(work, "_plan"):
        raise InvalidStep(f"step {name!r} cannot start this work: {not_a_workflow(work).message}")


async def spawn(journal: StepJournal, driver: StepDriver, name: str, plan: DraftBatch[J]) -> J:
    name, planned = journal.attempt.checked_name(name), plan.outcome()
    jobs = cast("list[Job[Any]]", planned if isinstance(planned, list) else [planned])
    _check_plan(name, plan, jobs)
    drafts = {draft.id: draft for draft in plan.drafts}
    children = [digests.of_job([drafts[id_] for id_ in job._flow_ids or [job.id]]) for job in jobs]

    async def perform(step: DurableOperation) -> RecordedStep:
        """Record, for each job, its id and those of its workflow."""
        step.is_running = True
        step.follow_ups += [(draft.queue, draft._new_task) for draft in plan.drafts]
        ids = [[job.id, *(job._flow_ids if len(job._flow_ids) > 1 else ())] for job in jobs]
        return await journal.recorder.record_value(driver, step, msgspec.msgpack.encode(ids))

    note = Note(children=children)
    step = rules.returned(
        await rules.operate(journal, driver, name, (StepKind.VALUE,), note, perform)
    )
    recorded = _recorded_ids(step, is_group=isinstance(planned, list))
    started: list[Job[Any]] = []
    for at, index in enumerate(_match_children(journal, step, children, len(recorded))):
        # A replay's plan has new ids, and only supplies the types of the results.
        job_id, *flow_ids = recorded[index]
        job = jobs[min(at, len(jobs) - 1)] if jobs else journal.attempt.app.job(job_id)
        started.append(job._with_id(job_id, flow_ids))
        journal.children.note_spawned(recorded[index])
    return cast(J, started if isinstance(planned, list) else started[0])


def _match_children(
    journal: StepJournal, step: RecordedStep, planned: Sequence[bytes], count: int
) -> Sequence[int]:
    """Return the recorded job for each planned one. A set has another order in every process."""
    note = notes.decode(step.note)
    if note.children is None or note.children == planned:
        return range(count)
    indexes, is_match = digests.pair_jobs(planned, note.children)
    if not is_match and note.version == journal.attempt.version:
        journal.state.diverge(f"step {step.name!r} was recorded with other child tasks")
    return indexes


def _check_plan(name: str, plan: DraftBatch[Any], jobs: Sequence[object]) -> None:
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
    if any(isinstance(job, list) for job in jobs):
        raise InvalidStep(
            f"step {name!r} cannot start a group of groups; put their members into one group, or "
            "start each group in a step of its own"
        )


def _recorded_ids(step: RecordedStep, *, is_group: bool) -> list[list[UUID]]:
    try:
        recorded = msgspec.msgpack.decode(step.value, type=list[list[UUID]])
    except msgspec.DecodeError:
        recorded = None
    if recorded is None or not (is_group or len(recorded) == 1):
        raise InvalidStep(f"step {step.name!r} was recorded for other work; give it a new name")
    return recorded
