"""Steps that start child tasks. Their value is the ids of those tasks."""

from collections.abc import Sequence
from functools import partial
from itertools import chain, repeat
from typing import Any, Final
from uuid import UUID

import msgspec

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.operations.children import Children, decode_ids
from raftq.app.durable.operations.runner import OperationRunner, unwrap
from raftq.app.durable.operations.spawn_drafts import (
    NOT_DRAFTED,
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
from raftq.app.durable.run.operation import DurableOperation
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
            work: A call of a task, a workflow or a group. Each of them has a `_plan`.
            make_plan: Builds the tasks to enqueue for `work`.
        """
        if not hasattr(work, "_plan"):
            raise InvalidStep(
                f"step {name!r} cannot start this work: {not_a_workflow(work).message}"
            )
        name = self._attempt.checked_name(name)
        is_group = isinstance(work, Group)
        record, _ = self._cursor.match_call(name)
        if record is None or not record.is_completed:  # The children have yet to be enqueued.
            drafted = draft_spawn(name, work, make_plan)
            jobs = await self._run_drafted(driver, name, drafted, is_group=is_group)
        elif (match := match_unchanged(work, record.note)) is not None:  # The usual replay.
            jobs = await self._replay_unchanged(driver, name, match, is_group=is_group)
        else:  # The children may have changed, so build their tasks to compare them in detail.
            drafted = self._matcher.draft_as_recorded(name, work, make_plan, record.note)
            jobs = await self._run_drafted(driver, name, drafted, is_group=is_group)
        return jobs if is_group else jobs[0]

    async def _run_drafted(
        self, driver: StepDriver, name: str, spawn: DraftedSpawn, *, is_group: bool
    ) -> list[Job[Any]]:
        """Enqueue a spawn's tasks unless an earlier run has, and return jobs with the real ids."""
        perform = partial(self._enqueue_and_record, driver, spawn)
        step = unwrap(await self._runner.run(driver, name, _KINDS, spawn.note(), perform=perform))
        # The recorded ids are the real ones. A replay may list the same jobs in another order.
        recorded_ids = self._recorded_ids(step, is_group=is_group)
        indexes = self._matcher.match_drafted(step, spawn, len(recorded_ids), is_group=is_group)
        jobs = self._jobs_with_ids(spawn.jobs, [recorded_ids[index] for index in indexes])
        self._children.add_spawned(name, step.value)
        return jobs

    async def _replay_unchanged(
        self, driver: StepDriver, name: str, match: SpawnMatch, *, is_group: bool
    ) -> list[Job[Any]]:
        """Return the recorded jobs of a spawn, in the order in which this run lists them."""
        spawn = NOT_DRAFTED  # The runner replays the record, so it needs no tasks to enqueue.
        perform = partial(self._enqueue_and_record, driver, spawn)
        step = unwrap(await self._runner.run(driver, name, _KINDS, spawn.note(), perform=perform))
        recorded_ids = self._recorded_ids(step, is_group=is_group)
        job_ids = [recorded_ids[index] for index in match.indexes]
        jobs = self._jobs_with_ids(match.templates, job_ids)
        self._children.add_spawned(name, step.value)
        return jobs

    async def _enqueue_and_record(
        self, driver: StepDriver, spawn: DraftedSpawn, step: DurableOperation
    ) -> RecordedStep:
        """Enqueue the tasks and record their ids, in one request.

        The value has one list for each job. It starts with the job's own id, which for a workflow
        is followed by the ids of all its tasks.
        """
        step.is_running = True
        step.follow_ups += [(draft.queue, draft._new_task) for draft in spawn.plan.drafts]
        ids = [[job.id, *(job._flow_ids if len(job._flow_ids) > 1 else ())] for job in spawn.jobs]
        return await self._recorder.record_value(driver, step, msgspec.msgpack.encode(ids))

    def _recorded_ids(self, step: RecordedStep, *, is_group: bool) -> list[list[UUID]]:
        """Return the task ids of each recorded job, or raise if the record is not such a spawn."""
        try:
            recorded = decode_ids(step.value)
        except msgspec.DecodeError:
            recorded = None
        if recorded is None or (not is_group and len(recorded) != 1):
            how = f"step {step.name!r} was recorded for other work"
            raise self._state.mismatch_error(how, "give it a new name")
        return recorded

    def _jobs_with_ids(
        self, templates: Sequence[Job[Any]], job_ids: Sequence[list[UUID]]
    ) -> list[Job[Any]]:
        """Return a job for each list of recorded ids, with the result type of its template."""
        # If old code spawned three jobs and this code spawns two, all three are returned. The extra
        # one gets the result type of the last template.
        extra_template = templates[-1] if templates else self._attempt.app.job(NO_ID)
        return [
            template._with_id(ids[0], ids[1:])
            for ids, template in zip(
                job_ids, chain(templates, repeat(extra_template)), strict=False
            )
        ]
