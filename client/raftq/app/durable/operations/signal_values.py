"""Decodes the signals of a task, and lets it recover from a malformed one.

The wait raises `UnreadableResult`, which the task may catch. If the error escapes instead, the
signal is marked as such. Either the sender or the task's code may be wrong, so each retry reads it
again, and skips it only if a readable signal is there to replace it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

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

SKIPPED: Final = object()
"""Stands for a malformed signal that the wait skips. None is a valid value of a signal."""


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

    async def value_of(
        self,
        driver: StepDriver,
        step: RecordedStep,
        names: Sequence[str],
        value_type: ValueType,
        *,
        is_replacement: bool,
    ) -> object:
        """Decode the signal that has ended a wait for `names`, or return `SKIPPED`.

        Suppose that the task expects an int, and is sent "x". The wait raises `UnreadableResult`,
        and the attempt fails. Once someone has sent 5 as well, a retry skips the "x".

        Args:
            is_replacement: Whether the wait has already skipped a signal.
        """
        earlier_state = self._records.malformed_signals.get(step.name)
        if earlier_state is MalformedSignalState.SKIPPED:
            return SKIPPED
        try:
            return value_type.decode(step.value, "signal", step.signal)
        except UnreadableResult as error:
            has_failed_an_attempt = earlier_state is MalformedSignalState.FAILED_ATTEMPT
            is_last_record = step.position >= self._records.last_position
            # After "x", "y" and 5, skip the "y" at once, unless a later record may depend on it.
            may_skip = has_failed_an_attempt or (is_replacement and is_last_record)
            if may_skip and await self._has_readable(driver, names, value_type):
                self._record(step.name, MalformedSignalState.SKIPPED, error)
                self._attempt.warn("malformed_signal_skipped", step=step.name)
                return SKIPPED
            self.errors_by_wait_name[step.name] = error
            raise

    async def _has_readable(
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

    def advise_and_mark_escaped(self, last_step: RecordedStep | None) -> None:
        """After a failed attempt, add recovery advice to the error of each malformed signal.

        If its wait was the task's last operation, also mark the signal as escaped, so that a retry
        may skip it. Otherwise later steps may depend on the error, so an operator must decide.
        """
        for name, error in self.errors_by_wait_name.items():
            if last_step is not None and last_step.name == name:
                self._record(name, MalformedSignalState.FAILED_ATTEMPT, error)
                error.add_note("Send a correct signal, and retry the task if it is dead.")
            else:
                command = self._restart_advice.text(name)
                error.add_note(f"Send a correct signal, and retry from its wait: {command}.")

    def _record(self, name: str, state: MalformedSignalState, error: UnreadableResult) -> None:
        """Store for later runs what has become of the malformed signal of a wait."""
        prefix = "skipped: " if state is MalformedSignalState.SKIPPED else ""
        text = shortened(prefix + self._attempt.secrets.text(error.message))
        note = notes.encode(Note(malformed_signal_state=state))
        position = self._outbox.next_position()
        self._outbox.add_record(FailedStep(name, position, text, is_replayed=False, note=note))
