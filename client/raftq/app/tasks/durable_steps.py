"""Steps that record a value: the call of a function, or the start of child tasks."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast
from uuid import UUID

import msgspec

from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.serialization.step_values import step_type
from raftq.app.tasks.drafts import DraftBatch
from raftq.app.tasks.durable.step_calls import acall, call
from raftq.app.tasks.flows import not_a_workflow
from raftq.app.tasks.step_journal import RunningStep, StepJournal, running_step
from raftq.protocol.fields import OnConflict
from raftq.protocol.steps import StepKind

J = TypeVar("J")


def step(
    journal: StepJournal,
    name: str,
    function: Callable[..., object],
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> Any:
    name = journal.checked_name(name)
    kind = step_type(journal.app.serializer, name, _checked_function(name, function))
    if (found := journal.claim(name, StepKind.VALUE)) is not None:
        return kind.decode(found.value, "step", name)
    try:
        running = journal.begin(name)
        outer = running_step.set(running)
        try:
            value = call(name, function, args, kwargs, None)
        finally:
            running_step.reset(outer)
        if inspect.iscoroutine(value):
            value.close()
            raise InvalidStep(
                f"the function of step {name!r} is async: write `await run.astep(…)` in an "
                "`async def` task"
            )
        stored = kind.encode(name, value, journal.task_name, journal.secrets)
        return kind.decode(journal.record(running, stored), "step", name)
    finally:
        journal.end(name)


async def astep(
    journal: StepJournal,
    name: str,
    function: Callable[..., object],
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> Any:
    name = journal.checked_name(name)
    kind = step_type(journal.app.serializer, name, _checked_function(name, function))
    if (found := journal.claim(name, StepKind.VALUE)) is not None:
        return kind.decode(found.value, "step", name)
    try:
        running = journal.begin(name)
        outer = running_step.set(running)
        try:
            value = await acall(name, function, args, kwargs, None)
        finally:
            running_step.reset(outer)
        stored = kind.encode(name, value, journal.task_name, journal.secrets)
        return kind.decode(await journal.arecord(running, stored), "step", name)
    finally:
        journal.end(name)


def _checked_function(name: str, function: object) -> Callable[..., object]:
    if callable(function):
        return function
    if inspect.iscoroutine(function):
        function.close()
    raise InvalidStep(
        f"step {name!r} needs a function, but got {type(function).__qualname__}; write "
        "step(name, function, argument), not step(name, function(argument))"
    )


def check_work(name: str, work: object) -> None:
    """Raise InvalidStep unless `work` is something that a step can start."""
    if not hasattr(work, "plan"):
        raise InvalidStep(f"step {name!r} cannot start this work: {not_a_workflow(work).message}")


def spawn(journal: StepJournal, name: str, plan: DraftBatch[J]) -> J:
    name = journal.checked_name(name)
    if (found := journal.claim(name, StepKind.VALUE)) is not None:
        return _recorded_jobs(journal, name, plan, found.value)
    try:
        running = journal.begin(name)
        return _recorded_jobs(journal, name, plan, journal.record(running, _add(running, plan)))
    finally:
        journal.end(name)


async def aspawn(journal: StepJournal, name: str, plan: DraftBatch[J]) -> J:
    name = journal.checked_name(name)
    if (found := journal.claim(name, StepKind.VALUE)) is not None:
        return _recorded_jobs(journal, name, plan, found.value)
    try:
        running = journal.begin(name)
        stored = await journal.arecord(running, _add(running, plan))
        return _recorded_jobs(journal, name, plan, stored)
    finally:
        journal.end(name)


def _add(running: RunningStep, plan: DraftBatch[Any]) -> bytes:
    """Add tasks to a step, and return its value: for each job, its id and those of its workflow."""
    for draft in plan.drafts:
        options = draft.new_task.options
        if options is not None and options.on_conflict is OnConflict.EXISTING:
            raise InvalidStep(
                f"step {running.name!r} cannot start a task with on_conflict='existing', whose id "
                "is not known beforehand; enqueue it in an ordinary step that returns the job's id"
            )
        if options is not None and options.debounce_key is not None:
            raise InvalidStep(
                f"step {running.name!r} cannot start a debounced task, which another call may "
                "replace; enqueue it in an ordinary step"
            )
    jobs = _as_list(plan.outcome())
    if any(isinstance(each, list) for each in jobs):
        raise InvalidStep(
            f"step {running.name!r} cannot start a group of groups; put their members into one "
            "group, or start each group in a step of its own"
        )
    running.follow_ups += [(draft.queue, draft.new_task) for draft in plan.drafts]
    ids = [[job.id, *(job.flow_ids if len(job.flow_ids) > 1 else ())] for job in jobs]
    return msgspec.msgpack.encode(ids)


def _recorded_jobs(journal: StepJournal, name: str, plan: DraftBatch[J], stored: bytes) -> J:
    """Return the jobs that a step started. A replay's plan has new ids, and only supplies types."""
    outcome = plan.outcome()
    planned, is_group = _as_list(outcome), isinstance(outcome, list)
    try:
        recorded = msgspec.msgpack.decode(stored, type=list[list[UUID]])
    except msgspec.DecodeError:
        recorded = None
    if recorded is None or not (is_group or len(recorded) == 1):
        raise InvalidStep(f"step {name!r} was recorded for other work; give it a new name")
    jobs: list[Job[Any]] = []
    for at, (job_id, *flow_ids) in enumerate(recorded):
        job = planned[min(at, len(planned) - 1)] if planned else journal.app.job(job_id)
        jobs.append(job.with_id(job_id, flow_ids))
        journal.spawned.update([job_id, *flow_ids])
    return cast(J, jobs if is_group else jobs[0])


def _as_list(outcome: object) -> list[Job[Any]]:
    return cast("list[Job[Any]]", outcome if isinstance(outcome, list) else [outcome])
