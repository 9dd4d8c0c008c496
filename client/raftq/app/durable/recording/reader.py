"""Reads what the cluster has stored about a task, and decodes it with the App's codecs."""

from typing import Final

from raftq.app.codecs.step_records import StepCodec, has_encoded
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.state import RunState
from raftq.protocol.steps import RecordedStep, StepKind, StepList, UnreadSignal


class StepReader:
    """Reads and decodes a task's records, and stops the run if its lease or a codec fails."""

    def __init__(self, attempt: DurableAttempt, state: RunState, codec: StepCodec) -> None:
        self._task_id: Final = attempt.task_id
        self._uses_codec: Final = attempt.app._codecs.is_active
        self._state: Final = state
        self._codec: Final = codec

    async def read_records(self, driver: StepDriver) -> StepList:
        """Return the decoded records of a task whose lease has reported that it has some.

        If the records are gone, the task has finished elsewhere, so the run is abandoned.
        """
        read = driver.send(lambda client: client.steps(self._task_id))
        stored = await self._state.abandon_if_lease_is_lost(read)
        has_records = bool(stored.steps or stored.failures or stored.restarts)
        if not has_records:
            # The cluster drops the records when a task finishes.
            self._state.abandon_and_raise("the task has finished since it was leased")
        # Even an App without codecs can have encoded records, such as a signal from another App.
        needs_decoding = self._uses_codec or has_encoded(stored)
        if not needs_decoding:
            return stored
        decoding = self._codec.decode(stored, may_block=driver.is_blocking)
        return await self._state.fail_attempt_on_codec_error(decoding)

    async def read_last_failure_ms(self, driver: StepDriver) -> int:
        """Return when the task's latest failed attempt ended, or 0."""
        read = driver.send(lambda client: client.task(self._task_id))
        status = await self._state.abandon_if_lease_is_lost(read)
        failed = [attempt for attempt in status.history if attempt.end == "failed"]
        return failed[-1].ended_at_ms if failed else 0

    async def decode_step(self, driver: StepDriver, step: RecordedStep) -> RecordedStep:
        """Decode the outcome of a wait, such as the value of the signal that it has received.

        Even an App without codecs must do this, because the signal's sender may have used some.
        """
        decoding = self._codec.decode_step(step, may_block=driver.is_blocking)
        return await self._state.fail_attempt_on_codec_error(decoding)

    async def decode_signal(self, driver: StepDriver, signal: UnreadSignal) -> bytes:
        """Return the decoded value of a signal that no wait has received."""
        # The codec decodes only steps, so wrap the value in one.
        wrapper = RecordedStep(name="", kind=StepKind.SIGNAL, at_ms=0, value=signal.value)
        decoded = await self.decode_step(driver, wrapper)
        return decoded.value
