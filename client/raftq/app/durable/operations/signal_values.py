"""Decodes the signals of a task, and lets it recover from a malformed one.

The wait raises `UnreadableResult`, which the task may catch. If the error fails the attempt
instead, that is recorded. Either the sender or the task's code may be wrong, so each retry decodes
the signal again, and skips it only if a valid signal is there to replace it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.records import notes
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import MalformedSignalState, Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.restart_advice import RestartAdvice
from raftq.app.durable.run.texts import shortened
from raftq.app.errors import UnreadableResult
from raftq.app.serialization.value_types import ValueType
from raftq.protocol.steps import FailedStep, RecordedStep


class DecodedValue(NamedTuple):
    """The value of a signal that is not skipped. The value itself may be None."""

    value: object


class SignalValues:
    """Decodes the signal that has ended a wait, and decides whether to skip a malformed one."""

    def __init__(
        self,
        attempt: DurableAttempt,
        records: LoadedRecords,
        outbox: RecordOutbox,
        reader: StepReader,
        restart_advice: RestartAdvice,
    ) -> None:
        self._attempt: Final = attempt
        self._records: Final = records
        self._outbox: Final = outbox
        self._reader: Final = reader
        self._restart_advice: Final = restart_advice
        self.errors_by_wait_name: Final[dict[str, UnreadableResult]] = {}
        """By wait, the errors that malformed signals have raised in this run."""

    async def decode_or_skip(
        self,
        driver: StepDriver,
        record: RecordedStep,
        names: Sequence[str],
        value_type: ValueType,
        *,
        follows_skipped_signal: bool,
    ) -> DecodedValue | None:
        """Decode the signal in a wait's record. If it is malformed, return None or raise.

        Suppose that the task expects an int, and is sent "x". This raises `UnreadableResult`, and
        the attempt fails. Once someone has sent 5 as well, the retry skips the "x": this
        returns None, so that the wait continues and receives the 5.

        Args:
            names: The signals that the wait accepts.
            follows_skipped_signal: Whether the same wait has just skipped another signal.
        """
        if self._records.malformed_signals.get(record.name) is MalformedSignalState.SKIPPED:
            return None  # An earlier run has skipped the signal, so every replay does.
        try:
            return DecodedValue(value_type.decode(record.value, "signal", record.signal))
        except UnreadableResult as error:
            may_skip = self._may_skip(record, follows_skipped_signal=follows_skipped_signal)
            if may_skip and await self._has_valid_unread_signal(driver, names, value_type):
                self._record_state(record.name, MalformedSignalState.SKIPPED, error)
                self._attempt.warn("malformed_signal_skipped", step=record.name)
                return None
            # If the attempt fails, `prepare_retry_of_malformed_signals` reads this.
            self.errors_by_wait_name[record.name] = error
            raise

    def _may_skip(self, record: RecordedStep, *, follows_skipped_signal: bool) -> bool:
        """Return whether a wait may skip the malformed signal in `record`, instead of raising."""
        if self._records.malformed_signals.get(record.name) is MalformedSignalState.FAILED_ATTEMPT:
            return True  # The task did not handle this signal's error, which failed an attempt.
        if record.position < self._records.last_position:
            # A later record exists, so the task may have caught the error and acted on it. The
            # replay must raise the error again to take the same path.
            return False
        # The task first gets a chance to catch the error. Of several malformed signals in a row,
        # however, only the first needs to fail an attempt.
        return follows_skipped_signal

    async def _has_valid_unread_signal(
        self, driver: StepDriver, names: Sequence[str], value_type: ValueType
    ) -> bool:
        """Return whether an unread signal with one of these names has a value of this type."""
        for signal in self._records.unread_signals:
            if signal.name in names:
                value = await self._reader.decode_signal(driver, signal)
                with suppress(UnreadableResult):
                    value_type.decode(value, "signal", signal.name)
                    return True
        return False

    def prepare_retry_of_malformed_signals(self, last_step: RecordedStep | None) -> None:
        """After a failed attempt, add advice to the error of each malformed signal of this run.

        If the task did nothing after the signal's wait, also allow a retry to skip the signal.

        Args:
            last_step: The record that the task received last, if there is one.
        """
        for wait_name, error in self.errors_by_wait_name.items():
            was_last_operation = last_step is not None and last_step.name == wait_name
            if was_last_operation:
                self._let_retry_skip_signal(wait_name, error)
                error.add_note("Send a correct signal, and retry the task if it is dead.")
            else:  # Later steps may depend on the error, so an operator must decide.
                command = self._restart_advice.text(wait_name)
                error.add_note(f"Send a correct signal, and retry from its wait: {command}.")

    def _let_retry_skip_signal(self, wait_name: str, error: UnreadableResult) -> None:
        """Record that a wait's signal has failed an attempt, after which a retry may skip it."""
        self._record_state(wait_name, MalformedSignalState.FAILED_ATTEMPT, error)

    def _record_state(
        self, wait_name: str, state: MalformedSignalState, error: UnreadableResult
    ) -> None:
        """Record for later runs that a malformed signal was skipped, or failed an attempt."""
        prefix = "skipped: " if state is MalformedSignalState.SKIPPED else ""
        text = shortened(prefix + self._attempt.secrets.text(error.message))
        note = notes.encode(Note(malformed_signal_state=state))
        position = self._outbox.take_position()
        # The record has the format of a failure, but no replay raises it: it only carries the note.
        self._outbox.add_record(FailedStep(wait_name, position, text, is_replayed=False, note=note))
