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

    async def suspend_if_step_gets_another_try(
        self, driver: StepDriver, step: DurableOperation, policy: StepPolicy, error: Exception
    ) -> None:
        """If a failed step gets another try, record the failed try and suspend for the backoff.

        Otherwise return normally, so that the task receives `error`.
        """
        if policy.tries_max is None:  # The step has no `max_attempts`, so only its task is retried.
            return
        # An error that only means that the nodes need an upgrade must not use up a try.
        self._state.requeue_and_raise_if_nodes_too_old(error)
        try_number = len(step.failed_tries) + 1
        delay_ms = policy.retry_delay_ms(error, try_number)
        if delay_ms is None:  # The step gets no further try.
            step.note.is_last_try = True  # This keeps a retry of the task from calling it again.
            return

        self._state.raise_if_stopped()
        error_prefix = f"try {try_number} of {policy.tries_max}: "
        await self._record_failed_try(driver, step, error, error_prefix)
        self._warn_if_backoff_delays_cancellation(step)
        backoff = WaitItem(self._attempt.token, step.name, delay_ms, is_backoff=True)
        # A backoff waits for no signal, so this call always suspends the task.
        await self._suspender.suspend_or_receive_signal(driver, step, backoff)

    def _warn_if_backoff_delays_cancellation(self, step: DurableOperation) -> None:
        """Warn if someone has cancelled the task gracefully while one of its steps is retrying.

        Only a wait that the task calls, such as `run.sleep`, raises `CancelRequested`. A backoff
        does not raise it, so the task's clean-up cannot run until the retries have ended.
        """
        if self._records.has_pending_cancel_request:
            self._attempt.warn("cancel_not_delivered", step=step.name, advice=_CANCEL_ADVICE)

    async def _record_failed_try(
        self, driver: StepDriver, step: DurableOperation, error: Exception, error_prefix: str
    ) -> None:
        """Record a failed try of a step, and the failures that the task caught before the step.

        Args:
            error_prefix: Precedes the error's text, as in "try 2 of 5: ".
        """
        self._failures.drop_nested(step)  # This failure replaces those of the steps nested in it.
        note = structs.replace(step.note, is_followed_by_retry=True)
        position = self._outbox.take_position()
        failed_try = self._failures.count_and_serialize(step, position, error, note, error_prefix)
        self._outbox.add_record(failed_try)
        # The next run must see the caught failures again, or it might not reach this step.
        await self._recorder.flush(driver, self._failures.held_before(step))
