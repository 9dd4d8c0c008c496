"""The jobs for which a task waits, and the outcomes that the cluster has copied from them."""

from collections.abc import Sequence
from typing import Any, Final
from uuid import UUID

import msgspec

from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.jobs.job import Job
from raftq.protocol import limits
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Cause, TaskStatus
from raftq.protocol.steps import ChildOutcome
from raftq.protocol.wire.encoded import PREFIX as CODEC_PREFIX

_DONE: Final = TaskState.DONE
decode_ids: Final = msgspec.msgpack.Decoder(list[list[UUID]]).decode


def as_jobs(jobs: Any) -> list[Job[Any]]:
    """Return one job or an iterable of jobs as a list, or raise InvalidStep for anything else."""
    listed: list[Any] = list(jobs) if hasattr(jobs, "__iter__") else [jobs]
    for job in listed:
        if not isinstance(job, Job):
            raise InvalidStep(
                f"join waits for jobs, but got {type(job).__qualname__}; pass what spawn returned"
            )
    return listed


class Children:
    """Tracks the tasks that a run has spawned or joined, and gives their jobs the outcomes."""

    def __init__(self, attempt: DurableAttempt, state: RunState, codec: StepCodec) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._outcomes: dict[bytes, ChildOutcome] = {}
        self._codec: Final = codec
        self._spawned_ids: Final[set[UUID]] = set()
        """The ids of the children that `spawn` has returned in this run."""
        self._encoded_ids_by_spawn: Final[dict[str, bytes]] = {}
        """The ids that `has_spawned` has not yet added to `_spawned_ids`."""
        self.joined_ids: Final[set[bytes]] = set()
        """The ids of the tasks whose outcomes a wait of this run has read."""

    def load(self, outcomes: Sequence[ChildOutcome]) -> None:
        """Store the outcomes of child tasks that the cluster has sent with the task's records."""
        self._outcomes = {outcome.id: outcome for outcome in outcomes}

    def add_spawned(self, spawn_name: str, encoded_ids: bytes) -> None:
        """Remember a spawn's children. Their ids stay encoded, to spare the garbage collector."""
        self._encoded_ids_by_spawn[spawn_name] = encoded_ids

    def has_spawned(self, task_id: UUID) -> bool:
        """Return whether this run has spawned a task."""
        self._decode_spawned_ids()  # Few runs call this method, so the ids are decoded lazily.
        return task_id in self._spawned_ids

    def _decode_spawned_ids(self) -> None:
        """Move the ids that are still encoded into `_spawned_ids`."""
        for spawn_name, encoded_ids in list(self._encoded_ids_by_spawn.items()):
            ids_by_job = decode_ids(encoded_ids)
            self._spawned_ids.update(*ids_by_job)
            # Remove the entry last, so that another thread never misses these ids.
            self._encoded_ids_by_spawn.pop(spawn_name, None)

    def awaited_ids(self, name: str, jobs: Sequence[Job[Any]]) -> list[bytes]:
        """Validate the jobs that the wait `name` was given, and return their distinct ids.

        Raises:
            InvalidStep: A job is this task's own or is debounced, or there are too many jobs.
        """
        ids = dict.fromkeys([job.id.bytes for job in jobs])
        if self._attempt.task_id.bytes in ids:
            raise InvalidStep(f"step {name!r} waits for its own task, which would never finish")
        if any([job._is_debounced for job in jobs]):
            raise InvalidStep(
                f"step {name!r} waits for a debounced task, which a newer call can replace; call "
                "the job's result() inside a step instead"
            )
        if len(ids) > limits.STEP_CHILDREN_MAX:
            raise InvalidStep(
                f"step {name!r} waits for {len(ids)} tasks; the limit is {limits.STEP_CHILDREN_MAX}"
            )
        return list(ids)

    def mark_joined_and_cache_outcomes(self, name: str, jobs: Sequence[Job[Any]]) -> None:
        """Mark the jobs of the finished wait `name` as joined, and cache their outcomes in them.

        The cluster has copied the outcomes into this task's records, so `job.result()` needs no
        request, and is the same in every replay. This raises if a job is not in the records, or if
        a codec cannot decode its outcome. It also reports an uncopied result that may expire.
        """
        outcomes_without_copy: list[ChildOutcome] = []
        for job in jobs:  # A join may have a thousand jobs, so the common case calls no helper.
            outcome = self._outcomes.get(job.id.bytes)
            if outcome is None:
                raise self._unrecorded_job_error(name, job)
            if codec_error := self._codec.undecodable_children.get(outcome.id):
                self._state.fail_attempt_and_raise(codec_error)
            self.joined_ids.add(outcome.id)

            if outcome.state is None or outcome.is_result_omitted:
                # The cluster did not know the task, or its result was too large to copy.
                outcomes_without_copy.append(outcome)
                continue
            needs_codec = (outcome.result or b"").startswith(CODEC_PREFIX)
            if outcome.state is _DONE and not needs_codec:
                job._finished = outcome  # This avoids the cost of building a TaskStatus.
            else:  # A job raises a failure, or applies a codec, only if it has a TaskStatus.
                job._finished = _status_of(outcome, outcome.state, self._cause_of(job, outcome))
        self._fail_or_warn_if_result_may_expire(name, outcomes_without_copy)

    def _unrecorded_job_error(self, name: str, job: Job[Any]) -> BaseException:
        """Return the error for a replay in which the wait `name` has a job that was not recorded.

        The usual cause is that the task has started its jobs with `enqueue`, which returns new ids
        in every replay. `run.spawn` enqueues them once, and returns the same ids in every replay.
        """
        return self._state.mismatch_error(
            f"step {name!r} waited for other tasks than {job.id}",
            advice="start them with `spawn`, which does that once",
        )

    def _fail_or_warn_if_result_may_expire(
        self, name: str, outcomes_without_copy: Sequence[ChildOutcome]
    ) -> None:
        """Report the first result of the wait `name` that may expire before a replay reads it.

        A result that is not copied into the task's records lasts only if the cluster has *pinned*
        it, which suspends its TTL. An `@app.durable` fails now, rather than in a later replay. An
        `@app.task` only gets a warning, because it may finish before the result expires.
        """
        unpinned = [outcome for outcome in outcomes_without_copy if not outcome.is_result_pinned]
        if len(unpinned) == 0:
            return
        reason = _why_not_kept(unpinned[0])
        if self._attempt.is_strict:
            self._state.raise_fatal(InvalidStep(f"step {name!r} failed: {reason}"))
        self._attempt.warn("joined_result_not_kept", step=name, reason=reason)

    def _cause_of(self, job: Job[Any], outcome: ChildOutcome) -> Cause | None:
        """If a child workflow was cancelled because one of its tasks failed, return that task.

        For example, `a` dies in a chain of `a` and `b`. The job is that of the cancelled `b`, and
        its cause is `a`.
        """
        if outcome.state is not TaskState.CANCELLED:
            return None
        # The cluster names the cause, which is then the same in every replay. Older nodes name
        # none, so all tasks in the workflow are searched.
        cause_id = outcome.cause_id
        candidate_ids = [cause_id] if cause_id else [task_id.bytes for task_id in job._flow_ids]
        for candidate_id in candidate_ids:
            task = self._outcomes.get(candidate_id)
            if task and task.state and task.state in (TaskState.DEAD, TaskState.EXPIRED):
                # An outcome does not include its task's queue.
                return Cause(id=task.id, queue="", state=task.state, error=task.error)
        return None


def _why_not_kept(outcome: ChildOutcome) -> str:
    """Explain why a replay may be unable to read the result of a joined task."""
    is_task_unknown = outcome.state is None
    if is_task_unknown:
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


def _status_of(outcome: ChildOutcome, state: TaskState, cause: Cause | None) -> TaskStatus:
    """Return a status with a child's outcome. Its other fields are unknown, and left empty."""
    errors = [outcome.error] if outcome.error else []
    return TaskStatus(
        id=outcome.id,
        state=state,
        result=outcome.result,
        errors=errors,
        cause=cause,
        queue="",
        priority=0,
        failures=0,
        crashes=0,
        attempts=0,
        attempts_max=0,
        token=None,
        not_before_at_ms=0,
        enqueued_at_ms=0,
        finished_at_ms=None,
    )
