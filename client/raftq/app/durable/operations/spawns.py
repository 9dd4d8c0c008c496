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
    NOTHING_TO_ENQUEUE,
    BuiltSpawn,
    MakePlan,
    build_spawn,
)
from raftq.app.durable.operations.spawn_matcher import (
    NO_ID,
    SpawnMatch,
    SpawnMatcher,
    match_unchanged,
)
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.notes import Note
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
        """Enqueue child tasks as a step, and return their job, or a list of jobs for a group.

        A replay enqueues nothing, and returns jobs with the ids that the first run has recorded.

        Args:
            work: A call of a task, a workflow or a group.
            make_plan: Builds the child tasks for `work`, without enqueuing them.
        """
        _raise_unless_enqueueable(name, work)
        name = self._attempt.checked_name(name)
        is_group = isinstance(work, Group)
        record = self._cursor.match_call(name).outcome
        recorded_note = record.note if record is not None and record.is_completed else None

        # Building the child tasks is costly, so a replay first checks whether they are unchanged.
        match = None if recorded_note is None else match_unchanged(work, recorded_note)
        spawn = NOTHING_TO_ENQUEUE
        if match is None:
            spawn = self._build_child_tasks(name, work, make_plan, recorded_note)
        spawn_record = value_or_raise(await self._replay_or_enqueue(driver, name, spawn))
        recorded_ids = self._decode_ids_or_raise(spawn_record, is_group=is_group)

        if match is None:  # A replay may list the jobs in another order, or may have changed them.
            recorded_indexes = self._matcher.recorded_indexes_or_diverge(
                spawn_record, spawn.encodings, len(recorded_ids), is_group=is_group
            )
            match = SpawnMatch(spawn.jobs, recorded_indexes)
        ids_by_job = [recorded_ids[index] for index in match.recorded_indexes]
        jobs = self._jobs_with_ids(match.placeholder_jobs, ids_by_job)
        self._children.add_spawned(name, spawn_record.value)
        return jobs if is_group else jobs[0]

    def _build_child_tasks(
        self, name: str, work: object, make_plan: MakePlan, recorded_note: Note | None
    ) -> BuiltSpawn:
        """Build a spawn's tasks, either to enqueue them or to compare them with its record.

        Args:
            recorded_note: The note of the spawn's record, or None if no run has enqueued the tasks.
        """
        if recorded_note is None:
            return build_spawn(name, work, make_plan)
        return self._matcher.build_for_comparison(name, work, make_plan, recorded_note)

    def _replay_or_enqueue(
        self, driver: StepDriver, name: str, spawn: BuiltSpawn
    ) -> Awaitable[Outcome]:
        """Replay the record of the step `name`, or enqueue the spawn's tasks if it has none."""
        enqueue = partial(self._enqueue_and_record, driver, spawn)
        return self._runner.replay_or_perform(driver, name, _KINDS, spawn.note(), perform=enqueue)

    async def _enqueue_and_record(
        self, driver: StepDriver, spawn: BuiltSpawn, step: DurableOperation
    ) -> RecordedStep:
        """Enqueue a spawn's tasks, and record their ids as the value of its step."""
        step.is_running = True  # The task must not be suspended while this is under way.
        # The request that records a step's value also enqueues its follow-ups, atomically.
        step.follow_ups += [(task.queue, task._new_task) for task in spawn.unsent_tasks]
        ids_by_job = [_ids_to_record(job) for job in spawn.jobs]
        return await self._recorder.record_value(driver, step, msgspec.msgpack.encode(ids_by_job))

    def _decode_ids_or_raise(self, record: RecordedStep, *, is_group: bool) -> list[list[UUID]]:
        """Return the task ids of each recorded job, or raise if the record is for other work."""
        try:
            ids_by_job = decode_ids(record.value)
        except msgspec.DecodeError:  # For example, the value is that of an ordinary step.
            ids_by_job = None
        # Anything but a group has exactly one job.
        if ids_by_job is not None and (is_group or len(ids_by_job) == 1):
            return ids_by_job
        problem = f"step {record.name!r} was recorded for other work"
        raise self._state.mismatch_error(problem, "give it a new name")

    def _jobs_with_ids(
        self, placeholder_jobs: Sequence[Job[Any]], ids_by_job: Sequence[list[UUID]]
    ) -> list[Job[Any]]:
        """Return the jobs of a spawn: copies of the placeholder jobs, with the recorded ids.

        Args:
            placeholder_jobs: Jobs that have the right result types, but may have other ids.
            ids_by_job: Each job's own id. For a workflow of several tasks, all their ids follow.
        """
        # If an earlier run spawned three jobs and this one spawns two, all three are returned. The
        # extra job gets the result type of the last placeholder, or no type without placeholders.
        extra_job = placeholder_jobs[-1] if placeholder_jobs else self._attempt.app.job(NO_ID)
        padded_jobs = chain(placeholder_jobs, repeat(extra_job))
        return [
            job._with_id(ids[0], flow_ids=ids[1:])
            for ids, job in zip(ids_by_job, padded_jobs, strict=False)
        ]


def _raise_unless_enqueueable(name: str, work: object) -> None:
    """Raise InvalidStep unless `work` is a call of a task, a workflow or a group."""
    if not hasattr(work, "_plan"):  # Each of those has this method, which builds its tasks.
        raise InvalidStep(f"step {name!r} cannot start this work: {not_a_workflow(work).message}")


def _ids_to_record(job: Job[Any]) -> list[UUID]:
    """Return a job's own id. If its workflow has several tasks, the ids of all of them follow."""
    has_several_tasks = len(job._flow_ids) > 1
    return [job.id, *job._flow_ids] if has_several_tasks else [job.id]
