"""Waits for other tasks: `run.join`, and `run.first`, which signals can end too."""

from collections.abc import Sequence
from typing import Any, Final

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.operations.children import Children
from raftq.app.durable.operations.signal_waits import ReceivedSignal, SignalWaits
from raftq.app.durable.operations.waits import Timeout, Waits, expiry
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
        unjoined = [task_id for task_id in task_ids if task_id not in self._children.joined]
        item = WaitItem(self._attempt.token, name, *expiry(timeout), tasks=unjoined)
        # A recorded wait is replayed even with nothing left to join, or it would look skipped.
        if unjoined or self._cursor.has_record_to_replay(name):
            await self._waits.wait(driver, item, (StepKind.TASKS, StepKind.TIMEOUT))
        else:  # Earlier waits of this run have already read every outcome.
            self._waits.skip(name)
        self._children.fill_outcomes(name, jobs)
        return await self._results(driver, jobs)

    async def _results(self, driver: StepDriver, jobs: Sequence[Job[Any]]) -> list[Any]:
        """Return the results of finished jobs, from this task's copies or else from the cluster."""
        results: list[Any] = []
        try:
            for job in jobs:
                if isinstance(job._finished, ChildOutcome):  # `fill_outcomes` has set this copy.
                    results.append(job._decode(job._finished.result))
                else:
                    results.append(await driver.result(job))
        except CodecError as error:
            self._state.stop_and_fail_attempt(error)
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
        item = WaitItem(  # With `is_first`, one finished job ends the wait instead of all of them.
            self._attempt.token, name, *expiry(timeout), signals, task_ids, is_first=True
        )
        self._state.require_nodes_since(Since.STEP_FAILURES, "run.first")
        ended = await self._signal_waits.receive(driver, item, annotation, is_named=True)
        if isinstance(ended, ReceivedSignal):
            return ended
        # A job has ended the wait, and the value of the record is its id.
        winner = next((job for job in jobs if job.id.bytes == ended.value), None)
        if winner is None:
            raise self._state.mismatch_error(
                f"step {name!r} was recorded for other tasks",
                "start them with `spawn`, which does that once",
            )
        self._children.fill_outcomes(name, [winner])
        return winner
