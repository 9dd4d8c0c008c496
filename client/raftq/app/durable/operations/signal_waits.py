"""Waits that a signal can end: `run.wait_signal`, and the signals of `run.first`."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Generic, TypeVar

from msgspec import structs

from raftq.app.durable.code_changes.added_signals import AddedSignals
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.operations.signal_values import SignalValues
from raftq.app.durable.operations.waits import Timeout, Waits, parse_timeout
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.serialization.value_types import signal_type
from raftq.protocol import limits
from raftq.protocol.commands import ClosingWaitItem, WaitItem
from raftq.protocol.steps import RecordedStep, StepKind
from raftq.protocol.versions import Since

V = TypeVar("V")
_NAMES_CHARACTERS_MAX: Final = 100
"""The part of a generated step name that lists the signals. A longer list ends with its hash."""


@dataclass(frozen=True, slots=True)
class ReceivedSignal(Generic[V]):
    """The result of `wait_signal`: the signal that arrived first, and its value."""

    __module__ = "raftq.app.tasks.durable_waits"  # Stored values contain this module name.

    name: str
    value: V


class SignalWaits:
    """Names a wait for signals, waits, and returns the first signal that is not skipped."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        values: SignalValues,
        added_signals: AddedSignals,
        waits: Waits,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._values: Final = values
        self._added_signals: Final = added_signals
        self._waits: Final = waits

    async def wait(
        self,
        driver: StepDriver,
        names: Sequence[str],
        step_name: str | None,
        timeout: Timeout,
        annotation: Any,
        is_closing: bool,
    ) -> ReceivedSignal[Any]:
        """Implement `run.wait_signal`.

        Args:
            names: The signals that can end the wait.
            step_name: The name of the wait, or None to name it after its signals.
            annotation: The type as which the signal's value is decoded.
            is_closing: The user's `close=True`: after a timeout, the task rejects further signals.
        """
        signals = self.checked_names(names, count_min=1)
        if is_closing:
            self._raise_if_cannot_close(timeout)
        if step_name is None:
            name = self._generate_name(signals)
        else:
            name = self._attempt.checked_name(step_name)
        item_class = ClosingWaitItem if is_closing else WaitItem
        item = item_class(self._attempt.token, name, *parse_timeout(timeout), signals=signals)
        received = await self.receive(driver, item, annotation, is_named=step_name is not None)
        assert isinstance(received, ReceivedSignal)  # Only `run.first` can end with a job.
        return received

    def _raise_if_cannot_close(self, timeout: Timeout) -> None:
        """Reject a wait with `close=True` if it has no timeout, or if the nodes are too old."""
        if timeout is None:
            raise InvalidStep("a wait with close=True needs a timeout, at which the task closes")
        self._state.require_nodes_since(Since.ROUNDS, "a wait with close=True")

    def checked_names(self, names: Sequence[str], *, count_min: int) -> list[str]:
        """Return the distinct signal names of a wait in sorted order, or raise InvalidStep."""
        signals = sorted({self._attempt.checked_name(name, "signal") for name in names})
        if not count_min <= len(signals) <= limits.SIGNALS_PER_WAIT_MAX:
            raise InvalidStep(
                f"a wait names {len(signals)} signals; expected {count_min} to "
                f"{limits.SIGNALS_PER_WAIT_MAX}"
            )
        return signals

    def _generate_name(self, signals: Sequence[str]) -> str:
        """Return the step name for an unnamed wait, such as "signal:no|yes" or "signal:no|yes#2".

        If earlier code waited here for "yes" alone, the wait keeps its recorded name "signal:yes".
        """
        signals_with_secrets_masked = self._attempt.secrets.text("|".join(signals))
        name = self._calls.numbered_name(f"signal:{_shortened(signals_with_secrets_masked)}")
        return self._added_signals.adopt_recorded_name_or_diverge(name, signals)

    async def receive(
        self, driver: StepDriver, item: WaitItem, annotation: Any, *, is_named: bool
    ) -> ReceivedSignal[Any] | RecordedStep:
        """Wait for a signal, and return it with its decoded value.

        If a malformed signal is skipped, wait again under the step name "NAME (2)", and so on. If
        a job ends a `run.first` before any signal does, return the wait's record instead.

        Args:
            annotation: The type as which the signal's value is decoded.
            is_named: Whether the user has named the wait. A generated name changes when the code
                lists other signals, so the record of the wait may have another name.
        """
        kinds = _kinds_that_can_end(item)
        find_substitute = None
        if not is_named:
            find_substitute = partial(self._added_signals.find_substitute_or_diverge, item.signals)
        record = await self._waits.wait(
            driver, item, kinds, annotation, find_substitute=find_substitute
        )
        first_wait_name = record.name
        skipped_count = 0
        while record.kind is StepKind.SIGNAL:
            self._added_signals.diverge_if_signal_not_awaited(record, item.signals)
            value_type = signal_type(self._attempt.app.serializer, annotation)
            decoded = await self._values.decode_or_skip(
                driver, record, item.signals, value_type, follows_skipped_signal=skipped_count > 0
            )
            if decoded is not None:
                return ReceivedSignal(record.signal, decoded.value)
            skipped_count += 1  # The signal was malformed, so wait for the next one.
            next_wait_name = f"{_shortened(first_wait_name)} ({skipped_count + 1})"
            item = structs.replace(item, name=next_wait_name)
            record = await self._waits.wait(driver, item, kinds, annotation)
        return record


def _kinds_that_can_end(item: WaitItem) -> list[StepKind]:
    """Return the kinds of event that can end a wait for signals."""
    if item.is_first:  # The wait is a `run.first`, which a finished job can end too.
        return [StepKind.SIGNAL, StepKind.TIMEOUT, StepKind.TASKS]
    return [StepKind.SIGNAL, StepKind.TIMEOUT]


def _shortened(text: str) -> str:
    """Shorten a part of a step name, and keep it unique with its hash."""
    if len(text) <= _NAMES_CHARACTERS_MAX:
        return text
    digest = hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]
    return f"{text[:_NAMES_CHARACTERS_MAX]}~{digest}"
