"""Waits for other tasks: `run.join`, and `run.first`, which signals can end too."""

from collections.abc import Sequence
from typing import Any, Final

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.operations.children import Children
from raftq.app.durable.operations.signal_waits import ReceivedSignal, SignalWaits
from raftq.app.durable.operations.waits import Timeout, Waits, parse_timeout
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.app.errors import CodecError, InvalidStep
from raftq.app.jobs.job import Job
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import ChildOutcome, StepKind
from raftq.protocol.versions import Since


class Joins:
    """Implements `run.join` and `run.first`."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        cursor: ReplayCursor,
        children: Children,
        waits: Waits,
        signal_waits: SignalWaits,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._cursor: Final = cursor
        self._children: Final = children
        self._waits: Final = waits
        self._signal_waits: Final = signal_waits

    async def join(
        self, driver: StepDriver, name: str, jobs: Sequence[Job[Any]], timeout: Timeout
    ) -> list[Any]:
        """Wait for the jobs that this run has not joined yet, and return the results of all."""
        if not jobs:
            return []
        name = self._attempt.checked_name(name)
        task_ids = self._children.awaited_ids(name, jobs)
        joined_ids = self._children.joined_ids
        unjoined_ids = [task_id for task_id in task_ids if task_id not in joined_ids]
        timeout_ms, until_ms = parse_timeout(timeout)
        wait = WaitItem(self._attempt.token, name, timeout_ms, until_ms, tasks=unjoined_ids)
        # Replay a recorded wait even if all jobs are joined, because skipping a record diverges.
        if unjoined_ids or self._cursor.has_record_to_replay(name):
            await self._waits.wait(driver, wait, (StepKind.TASKS, StepKind.TIMEOUT))
        else:  # Earlier waits of this run have already read every outcome.
            self._waits.skip(name)
        self._children.mark_joined_and_cache_outcomes(name, jobs)
        return await self._results(driver, jobs)

    async def _results(self, driver: StepDriver, jobs: Sequence[Job[Any]]) -> list[Any]:
        """Return the results of finished jobs, from this task's copies or else from the cluster."""
        results: list[Any] = []
        try:
            for job in jobs:
                outcome = job._finished
                if isinstance(outcome, ChildOutcome):  # The job succeeded, and needs no codec.
                    results.append(job._decode(outcome.result))
                else:  # This raises the job's failure, applies a codec, or fetches a large result.
                    results.append(await driver.result(job))
        except CodecError as error:
            self._state.fail_attempt_and_raise(error)
        return results

    async def first(
        self,
        driver: StepDriver,
        name: str,
        signal_names: Sequence[str],
        jobs: Sequence[Job[Any]],
        timeout: Timeout,
        annotation: Any,
    ) -> ReceivedSignal[Any] | Job[Any]:
        """Implement `run.first`: wait for some signals and jobs, and return the earliest one.

        Args:
            annotation: The type as which a signal's value is decoded.
        """
        name = self._attempt.checked_name(name)
        signals = self._signal_waits.checked_names(signal_names, count_min=0)
        if not (signals or jobs):
            raise InvalidStep(f"step {name!r} needs a signal's name or a job to wait for")
        task_ids = self._children.awaited_ids(name, jobs)
        timeout_ms, until_ms = parse_timeout(timeout)
        wait = WaitItem(  # With `is_first`, one finished job is enough to end the wait.
            self._attempt.token, name, timeout_ms, until_ms, signals, task_ids, is_first=True
        )
        # `run.first` came with the same version of the nodes as recorded failures.
        self._state.require_nodes_since(Since.STEP_FAILURES, "run.first")
        signal_or_record = await self._signal_waits.receive(driver, wait, annotation, is_named=True)
        if isinstance(signal_or_record, ReceivedSignal):
            return signal_or_record
        # A job has ended the wait, and the value of the wait's record is that job's id.
        finished_job = self._find_job_or_raise(name, jobs, task_id=signal_or_record.value)
        self._children.mark_joined_and_cache_outcomes(name, [finished_job])
        return finished_job

    def _find_job_or_raise(self, name: str, jobs: Sequence[Job[Any]], task_id: bytes) -> Job[Any]:
        """Return the job that has ended the wait `name`, given its recorded `task_id`.

        Raises:
            InvalidStep: This replay waits for different jobs, for example because the task has
                started them with `enqueue`, which returns new ids in every replay.
        """
        for job in jobs:
            if job.id.bytes == task_id:
                return job
        raise self._state.mismatch_error(
            f"step {name!r} was recorded for other tasks",
            advice="start them with `spawn`, which does that once",
        )
