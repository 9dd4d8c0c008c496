"""Decodes the signals of a task, and lets it recover from a malformed one.

The wait raises `UnreadableResult`, which the task may catch. If the error escapes instead, the
signal is marked as such. Either the sender or the task's code may be wrong, so each retry reads it
again, and skips it only if a readable signal is there to replace it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from raftq.app.durable import notes
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.failures import shortened
from raftq.app.durable.notes import Malformed, Note
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay
from raftq.app.durable.restart_advice import RestartAdvice
from raftq.app.errors import UnreadableResult
from raftq.app.serialization.stored_results import ValueType
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import FailedStep, RecordedStep, StepKind, UnreadSignal

SKIPPED: Final = object()


class Signals:
    def __init__(self, attempt: DurableAttempt, recorder: StepRecorder) -> None:
        self._attempt: Final = attempt
        self._recorder: Final = recorder
        self._unread: Sequence[UnreadSignal] = ()
        self._marks: dict[str, Malformed] = {}
        self._last_position = 0
        self.raised: Final[dict[str, UnreadableResult]] = {}
        self.expected: Final[dict[str, tuple[WaitItem, Any]]] = {}
        """By name, this code's waits and their signals' types. `raftq replay` reads them."""
        self.unknown: str | None = None
        """A signal that has ended a wait for which this code does not list it."""

    def load(self, unread: Sequence[UnreadSignal], replay: Replay) -> None:
        self._unread, self._marks = unread, replay.malformed
        self._last_position = replay.last_position

    def arrivals(self, names: Sequence[str]) -> list[int]:
        """Return when the signals of these names arrived that were unread when the run began."""
        return [signal.at_ms for signal in self._unread if signal.name in names]

    async def value_of(
        self,
        driver: StepDriver,
        step: RecordedStep,
        names: Sequence[str],
        kind: ValueType,
        is_replacement: bool,
    ) -> object:
        """Return the value of the signal that has ended a wait for `names`, or `SKIPPED`.

        `is_replacement` means that the wait has already skipped a signal. If this one is malformed
        too, and nothing was recorded after it, it may be skipped without failing another attempt.
        """
        mark = self._marks.get(step.name)
        if mark is Malformed.SKIPPED:
            return SKIPPED
        try:
            return kind.decode(step.value, "signal", step.signal)
        except UnreadableResult as error:
            # A remaining `mark` is ESCAPED: this signal has already failed an earlier attempt.
            may_skip = mark or (is_replacement and step.position >= self._last_position)
            if may_skip and await self._has_readable(driver, names, kind):
                self._mark(step.name, Malformed.SKIPPED, error)
                self._attempt.warn("malformed_signal_skipped", step=step.name)
                return SKIPPED
            self.raised[step.name] = error
            raise

    async def _has_readable(
        self, driver: StepDriver, names: Sequence[str], kind: ValueType
    ) -> bool:
        """Return whether an unread signal with one of these names can be decoded as `kind`."""
        for signal in self._unread:
            if signal.name in names:
                step = RecordedStep("", StepKind.SIGNAL, at_ms=0, value=signal.value)
                step = await self._recorder.decoded(driver, step)  # The codecs take only steps.
                with suppress(UnreadableResult):
                    kind.decode(step.value, "signal", signal.name)
                    return True
        return False

    def advise_and_mark_escaped(
        self, last_step: RecordedStep | None, restart: RestartAdvice
    ) -> None:
        """After a failed attempt, add recovery advice to the error of each malformed signal.

        If its wait was the task's last operation, also mark the signal as escaped, so that a retry
        may skip it. Otherwise later steps may depend on the error, so an operator must decide.
        """
        for name, error in self.raised.items():
            if last_step is not None and last_step.name == name:
                self._mark(name, Malformed.ESCAPED, error)
                error.add_note("Send a correct signal, and retry the task if it is dead.")
            else:
                error.add_note(
                    f"Send a correct signal, and retry from its wait: {restart.text(name)}."
                )

    def _mark(self, name: str, mark: Malformed, error: UnreadableResult) -> None:
        prefix = "skipped: " if mark is Malformed.SKIPPED else ""
        text = shortened(prefix + self._attempt.secrets.text(error.message))
        note, position = notes.encode(Note(malformed=mark)), self._recorder.next_position()
        self._recorder.add_unsent(FailedStep(name, position, text, is_replayed=False, note=note))
