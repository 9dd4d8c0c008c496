"""Steps that start child tasks. Their value is the ids of those tasks."""

from collections.abc import Awaitable, Sequence
from functools import partial
from itertools import chain, repeat
from typing import Any, Final
from uuid import UUID

import msgspec

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.operations.children import Children, decode_ids
from raftq.app.durable.operations.runner import OperationRunner, value_or_raise
from raftq.app.durable.operations.spawn_drafts import (
    EMPTY_SPAWN,
    DraftedSpawn,
    MakePlan,
    draft_spawn,
)
from raftq.app.durable.operations.spawn_matcher import (
    NO_ID,
    SpawnMatch,
    SpawnMatcher,
    match_unchanged,
)
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation, Outcome
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.app.tasks.flows import Group, not_a_workflow
from raftq.protocol.steps import RecordedStep, StepKind

_KINDS: Final = (StepKind.VALUE,)


class Spawns:
    """Implements `run.spawn`, which enqueues children once and returns their jobs in every run."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        cursor: ReplayCursor,
        children: Children,
        recorder: StepRecorder,
        matcher: SpawnMatcher,
        runner: OperationRunner,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._cursor: Final = cursor
        self._children: Final = children
        self._recorder: Final = recorder
        self._matcher: Final = matcher
        self._runner: Final = runner

    async def spawn(
        self, driver: StepDriver, name: str, work: object, *, make_plan: MakePlan
    ) -> Any:
        """Start work as a step, and return its job or jobs with the ids of the first run.

        Args:
            work: A call of a task, a workflow or a group.
            make_plan: Builds the tasks to enqueue for `work`.
        """
        _raise_unless_enqueueable(name, work)
        name = self._attempt.checked_name(name)
        is_group = isinstance(work, Group)
        record, _failed_tries = self._cursor.match_call(name)
        if record is None or not record.is_completed:  # The children have yet to be enqueued.
            drafted = draft_spawn(name, work, make_plan)
            jobs = await self._spawn_drafted(driver, name, drafted, is_group=is_group)
        elif (match := match_unchanged(work, record.note)) is not None:  # The usual replay.
            jobs = await self._replay_matched(driver, name, match, is_group=is_group)
        else:  # The children may have changed, so build their tasks to compare them in detail.
            drafted = self._matcher.draft_as_recorded(name, work, make_plan, record.note)
            jobs = await self._spawn_drafted(driver, name, drafted, is_group=is_group)
        return jobs if is_group else jobs[0]

    async def _spawn_drafted(
        self, driver: StepDriver, name: str, spawn: DraftedSpawn, *, is_group: bool
    ) -> list[Job[Any]]:
        """Enqueue a spawn's tasks unless an earlier run has, and return jobs with the real ids."""
        step = value_or_raise(await self._replay_or_enqueue(driver, name, spawn))
        # The recorded ids are the real ones. A replay may list the same jobs in another order.
        recorded_ids = self._decode_ids_or_raise(step, is_group=is_group)
        indexes = self._matcher.match_drafted(step, spawn, len(recorded_ids), is_group=is_group)
        jobs = self._jobs_with_ids(spawn.jobs, [recorded_ids[index] for index in indexes])
        self._children.add_spawned(name, step.value)
        return jobs

    async def _replay_matched(
        self, driver: StepDriver, name: str, match: SpawnMatch, *, is_group: bool
    ) -> list[Job[Any]]:
        """Return the jobs that an earlier run has enqueued, in the order that this run lists."""
        # The spawn has a record to replay, so there is nothing to enqueue.
        step = value_or_raise(await self._replay_or_enqueue(driver, name, EMPTY_SPAWN))
        recorded_ids = self._decode_ids_or_raise(step, is_group=is_group)
        reordered_ids = [recorded_ids[index] for index in match.recorded_indexes]
        jobs = self._jobs_with_ids(match.templates, reordered_ids)
        self._children.add_spawned(name, step.value)
        return jobs

    def _replay_or_enqueue(
        self, driver: StepDriver, name: str, spawn: DraftedSpawn
    ) -> Awaitable[Outcome]:
        """Replay the record of the step `name`, or enqueue the spawn's tasks if it has none."""
        enqueue = partial(self._enqueue_and_record, driver, spawn)
        return self._runner.replay_or_perform(driver, name, _KINDS, spawn.note(), perform=enqueue)

    async def _enqueue_and_record(
        self, driver: StepDriver, spawn: DraftedSpawn, step: DurableOperation
    ) -> RecordedStep:
        """Enqueue a spawn's tasks, and record their ids as the value of its step."""
        step.is_running = True  # The task must not be suspended while this is under way.
        # The request that records a step's value also enqueues its follow-ups, atomically.
        step.follow_ups += [(draft.queue, draft._new_task) for draft in spawn.plan.drafts]
        ids_by_job = [_ids_to_record(job) for job in spawn.jobs]
        return await self._recorder.record_value(driver, step, msgspec.msgpack.encode(ids_by_job))

    def _decode_ids_or_raise(self, step: RecordedStep, *, is_group: bool) -> list[list[UUID]]:
        """Return the task ids of each recorded job, or raise if the step recorded other work."""
        try:
            ids_by_job = decode_ids(step.value)
        except msgspec.DecodeError:  # For example, the value is that of an ordinary step.
            ids_by_job = None
        # Anything but a group has exactly one job.
        if ids_by_job is not None and (is_group or len(ids_by_job) == 1):
            return ids_by_job
        problem = f"step {step.name!r} was recorded for other work"
        raise self._state.mismatch_error(problem, "give it a new name")

    def _jobs_with_ids(
        self, templates: Sequence[Job[Any]], ids_by_job: Sequence[list[UUID]]
    ) -> list[Job[Any]]:
        """Return a job for each list of recorded ids, with the result type of its template.

        Each list has the job's own id, followed by those of its workflow's tasks, if any.
        """
        # If an earlier run spawned three jobs and this one spawns two, all three are returned. The
        # extra one gets the result type of the last template, or none if there is no template.
        extra_template = templates[-1] if templates else self._attempt.app.job(NO_ID)
        padded_templates = chain(templates, repeat(extra_template))
        return [
            template._with_id(ids[0], flow_ids=ids[1:])
            for ids, template in zip(ids_by_job, padded_templates, strict=False)
        ]


def _raise_unless_enqueueable(name: str, work: object) -> None:
    """Raise InvalidStep unless `work` is a call of a task, a workflow or a group."""
    if not hasattr(work, "_plan"):  # Each of those has this method, which builds its tasks.
        raise InvalidStep(f"step {name!r} cannot start this work: {not_a_workflow(work).message}")


def _ids_to_record(job: Job[Any]) -> list[UUID]:
    """Return a job's own id. If its workflow has several tasks, the ids of all of them follow."""
    has_several_tasks = len(job._flow_ids) > 1
    return [job.id, *job._flow_ids] if has_several_tasks else [job.id]
