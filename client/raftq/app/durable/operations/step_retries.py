"""Tries a failed step again if it has `max_attempts`.

Each failed try is recorded, and the task is then suspended for the backoff. Its next run replays up
to the step, and calls its function again.
"""

from typing import Final

from msgspec import structs

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.operations.step_policy import StepPolicy
from raftq.app.durable.operations.suspender import Suspender
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.protocol.commands import WaitItem

_CANCEL_ADVICE: Final = (
    "the retries of a step do not receive a graceful cancellation, so no clean-up runs if they "
    "outlast the grace period; poll in a loop with run.sleep instead"
)


class StepRetries:
    """Records a failed try of a step, and suspends the task until the next one."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        records: LoadedRecords,
        failures: Failures,
        outbox: RecordOutbox,
        recorder: StepRecorder,
        suspender: Suspender,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._failures: Final = failures
        self._outbox: Final = outbox
        self._recorder: Final = recorder
        self._suspender: Final = suspender

    async def suspend_if_retried(
        self, driver: StepDriver, step: DurableOperation, policy: StepPolicy, error: Exception
    ) -> None:
        """If a failed step gets another try, record this one and suspend the task for the backoff.

        Otherwise return, so that the caller raises `error` in the task.
        """
        if policy.attempts_max is None:
            return
        self._state.requeue_if_nodes_too_old(error)
        tries = len(step.failed_tries) + 1
        if (delay_ms := policy.delay_ms(error, tries)) is None:
            step.note.is_last_try = True  # A retry of the whole task must not give it more tries.
            return
        self._state.raise_if_stopped()
        await self._record_try(driver, step, error, f"try {tries} of {policy.attempts_max}: ")
        if self._records.has_pending_cancel:
            self._attempt.warn("cancel_not_delivered", step=step.name, advice=_CANCEL_ADVICE)
        backoff = WaitItem(self._attempt.token, step.name, delay_ms, is_backoff=True)
        await self._suspender.suspend(driver, step, backoff)

    async def _record_try(
        self, driver: StepDriver, step: DurableOperation, error: Exception, prefix: str
    ) -> None:
        """Record a failed try, with the held failures that a replay needs to reach the step.

        Args:
            prefix: Precedes the error's text, as in "try 2 of 5: ".
        """
        self._failures.drop_inner(step)
        note = structs.replace(step.note, is_followed_by_retry=True)
        position = self._outbox.next_position()
        self._outbox.add_record(
            self._failures.register_failure(step, position, error, note, prefix)
        )
        await self._recorder.flush(driver, self._failures.held_before(step))
