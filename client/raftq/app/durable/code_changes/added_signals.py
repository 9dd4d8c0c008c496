"""Keeps the outcome of a signal wait correct when a deployment adds a name to it.

An unnamed wait gets a generated step name that lists its signals, such as "signal:a|b#2". So other
code may have recorded the same wait under another name.
"""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.state import RunState
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import RecordedStep, StepKind

_GENERATED_NAME: Final = re.compile(r"signal:(.*?)(?:#\d+)?")


class AddedSignals:
    """Matches a signal wait with its record if other code has waited for more or fewer signals."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        patches: Patches,
        reader: StepReader,
        recorder: StepRecorder,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._patches: Final = patches
        self._reader: Final = reader
        self._recorder: Final = recorder

    # ------------------------------------------------------------ finding the record

    def adopt_recorded_name_or_diverge(self, name: str, signals: Sequence[str]) -> str:
        """Return the step name under which other code has recorded this wait, or else `name`.

        An unnamed wait gets a generated `name` that lists its signals. Suppose that old code waited
        for "a", and this code waits for "a" or "b". Then `name` is "signal:a|b", and this returns
        "signal:a". Diverge if the recorded wait has received a signal that this code has removed.
        """
        is_in_subtask = not self._attempt.is_in_task_function
        for record in self._next_unnamed_wait_records(name, is_from_subtask=is_in_subtask):
            if _is_same_wait_with_other_signals(record.step, signals):
                self._reserve_name_unless_recorded(name)
                return record.name
            # Subtasks are concurrent, so in a subtask the record may be that of another wait.
            if not is_in_subtask and _has_code_removed_signals(record.step, signals):
                self.diverge_if_signal_not_awaited(record.step, signals)
        return name

    def _reserve_name_unless_recorded(self, generated_name: str) -> None:
        """Count a name such as "signal:a|b" as used, so that the next such wait gets "#2".

        If the name still has a record to replay, leave the name free for that record's wait.
        """
        if not self._cursor.has_record_to_replay(generated_name):
            self._calls.reserve_name(generated_name)

    def _next_unnamed_wait_records(
        self, name: str, *, is_from_subtask: bool
    ) -> Iterator[StepRecord]:
        """Yield the records of unnamed signal waits that the wait `name` might replay as its own.

        For example, the wait "signal:a|b" might replay "signal:a". Consider only the records that
        the replay expects next. Stop at a record of `name` itself, because an exact match wins.
        """
        for record in self._cursor.due_records(is_from_subtask=is_from_subtask):
            if record.name == name:
                return
            if _is_generated_name(record.name):
                if self._has_older_code_recorded_first(name, record):
                    return  # That exact match wins too. Older code's records are never due.
                if record.is_completed and not _is_timeout_of_second_wait(record):
                    yield record

    def _has_older_code_recorded_first(self, name: str, other_record: StepRecord) -> bool:
        """Return whether older code recorded `name` before `other_record`, and it is unreplayed.

        For example, version 1 recorded the `name` "signal:a", and then version 2 recorded the
        `other_record` "signal:a|b".
        """
        return self._cursor.has_record_to_replay(name) and any(
            record.name == name and record.position < other_record.position
            for record in self._records.from_older_code
        )

    def find_substitute_or_diverge(self, signals: Sequence[str]) -> str | None:
        """For a wait without a record, return the name of the oldest unused record that fits it.

        Suppose that other code has recorded "signal:a|b", and this code waits only for "a". The
        record fits if it holds "a" or a timeout. If it holds "b", the replay diverges.
        """
        for result in self._unused_results_oldest_first():
            if _could_be_record_of_wait_for(result, signals):
                return result.name
            if _has_code_removed_signals(result, signals):  # Otherwise the waits are unrelated.
                self.diverge_if_signal_not_awaited(result, signals)
        return None

    def _unused_results_oldest_first(self) -> list[RecordedStep]:
        """Return the recorded results whose names no call of this run has used."""
        results = self._cursor.next_value_of_each_name()
        unused = [result for result in results if not self._calls.is_reserved(result.name)]
        return sorted(unused, key=lambda result: result.position)

    def annotate_new_wait(self, note: Note, item: WaitItem) -> None:
        """Store in a new wait's note what a later deployment needs if it changes the signals."""
        signals = set(item.signals)
        name_lists_signals = signals == _signals_in_name(item.name)  # As "signal:a|b" does.
        if item.is_first or not name_lists_signals:  # `is_first` means a call of `run.first`.
            # Later code finds the record by name, and reads this list to see what it has added.
            note.signals = item.signals
        elif len(signals) > 0:
            # The name changes with the signals, so later code finds the record by its signals. It
            # must not confuse this wait with a concurrent one for the same signal.
            note.had_earlier_wait_for_same_signal = self._has_open_wait_for_any(signals)

    def _has_open_wait_for_any(self, signals: set[str]) -> bool:
        """Return whether the task is already waiting for one of these signals."""
        waits = [
            operation.wait for operation in list(self._calls.open_operations) if operation.wait
        ]
        return any(not signals.isdisjoint(wait.signals) for wait in waits)

    # ------------------------------------------------------------ checking the outcome

    def diverge_if_signal_not_awaited(self, step: RecordedStep, signals: Sequence[str]) -> None:
        """End a strict task if a wait's record has a signal for which this code does not wait.

        For example, the code waits for "a", and the record has the signal "b".
        """
        if step.signal in signals:
            return
        if self._attempt.is_strict and self._records.must_match(step):
            # `NewerCode` reads this, and suspends the task for code that accepts the signal.
            self._state.unknown_signal = step.signal
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} has received the other signal {step.signal!r}"
            )

    def diverge_if_recorded_timeout_does_not_fit(self, item: WaitItem, record: StepRecord) -> None:
        """Diverge if a wait's record is a timeout that the wait, as it is now, cannot have had.

        Other code waited a day for "a" under the name "reply", and timed out. That record does not
        fit if this code's "reply" has no timeout, or waits only for "b".
        """
        if not _is_timeout(record):
            return
        is_timeout_possible = _could_end_with_timeout(item, record)
        is_other_wait = not is_timeout_possible or _shares_no_signal(item, record)
        if is_other_wait and self._patches.may_be_from_other_code(record):
            self._state.raise_or_warn_divergence(
                f"step {record.name!r} has the timeout of another wait"
            )

    async def rerecord_if_added_signal_arrived(
        self, driver: StepDriver, signals: Sequence[str], record: StepRecord
    ) -> RecordedStep | None:
        """If a signal that this code has added to a wait has arrived, record the wait again.

        Suppose that the old code waited for "a", which has just woken the task. If this code also
        accepts "b", the cluster records whichever arrived first. Return the resulting record, or
        None if the cluster was not asked.
        """
        if self._may_have_acted_on(record):
            return None  # Every replay must see an outcome that the task has acted on.
        if not record.is_completed:
            return None  # The wait was cancelled or failed, so no signal or timeout has ended it.
        added_signals = _added_signals(record, signals)
        has_added_signal_arrived = bool(self._records.signal_arrivals(added_signals))
        can_nodes_rerecord = self._attempt.nodes_combine_waits  # One release added both features.
        if has_added_signal_arrived and can_nodes_rerecord:
            earliest = await self._recorder.rerecord_with_earliest_signal(
                driver, record.name, added_signals
            )
            return await self._reader.decode_step(driver, earliest)
        return None

    def _may_have_acted_on(self, record: StepRecord) -> bool:
        """Return whether an earlier run may already have received the outcome in `record`."""
        has_later_record = record.position != self._records.last_position
        has_earlier_attempt = self._attempt.number > 1  # It may have failed without a record.
        return has_later_record or has_earlier_attempt


def _is_generated_name(name: str) -> bool:
    """Return whether a step name is that of an unnamed signal wait, such as "signal:a|b#2"."""
    return _GENERATED_NAME.fullmatch(name) is not None


def _signals_in_name(name: str) -> set[str]:
    """Return {"a", "b"} for a generated name such as "signal:a|b#2", and nothing for any other."""
    generated = _GENERATED_NAME.fullmatch(name)
    return set(generated[1].split("|")) if generated else set()


def _is_timeout(record: StepRecord) -> bool:
    """Return whether a wait's record is a timeout. A graceful cancellation is stored as one too."""
    return record.is_completed and record.step.kind is StepKind.TIMEOUT


def _is_timeout_of_second_wait(record: StepRecord) -> bool:
    """Return whether a record is the timeout of the second of two concurrent waits for a signal.

    After a deployment, the first wait could mistake that timeout for its own. A received signal
    cannot be mistaken, because the cluster always gives a signal to the first wait.
    """
    return record.note.had_earlier_wait_for_same_signal and _is_timeout(record)


def _has_code_removed_signals(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether a record's name, such as "signal:a|b", lists all of `signals` and more."""
    return _signals_in_name(step.name) > set(signals)


def _could_end_with_timeout(item: WaitItem, timeout_record: StepRecord) -> bool:
    """Return whether the wait `item` could end with this recorded timeout."""
    if timeout_record.step.is_cancel_request:
        return True  # A graceful cancellation is stored as a timeout, and can end any wait.
    has_duration = item.timeout_ms is not None  # A duration of 0 is valid.
    has_deadline = item.until_ms != 0
    return has_duration or has_deadline


def _shares_no_signal(item: WaitItem, record: StepRecord) -> bool:
    """Return whether a record's note lists signals, and `item` waits for none of them."""
    recorded_signals = set(record.note.signals or ())
    return len(recorded_signals) > 0 and recorded_signals.isdisjoint(item.signals)


def _could_be_record_of_wait_for(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether an unnamed wait for `signals` can replay the record of another unnamed wait.

    A wait for "a" can replay the record "signal:a|b" if that has received "a" or has timed out. It
    cannot replay the timeout of "signal:c", which is an unrelated wait.
    """
    if not _is_generated_name(step.name):
        return False
    if step.kind is StepKind.TIMEOUT:
        shared_signals = _signals_in_name(step.name).intersection(signals)
        return len(shared_signals) > 0
    return step.signal in signals


def _is_same_wait_with_other_signals(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether a record may be that of this wait, from code with more or fewer signals."""
    has_code_added_signals = _signals_in_name(step.name) < set(signals)
    have_signals_changed = has_code_added_signals or _has_code_removed_signals(step, signals)
    return have_signals_changed and _could_be_record_of_wait_for(step, signals)


def _added_signals(record: StepRecord, signals: Sequence[str]) -> list[str]:
    """Return the signals that a wait has gained since it was recorded, if it has lost none."""
    recorded_signals = _recorded_signals(record)
    if recorded_signals is None:
        return []
    has_lost_signals = not recorded_signals.issubset(signals)
    return [] if has_lost_signals else sorted(set(signals) - recorded_signals)


def _recorded_signals(record: StepRecord) -> set[str] | None:
    """Return the signals for which a recorded wait was waiting, or None if they are unknown."""
    signals_in_note = record.note.signals
    if _is_generated_name(record.name) and not signals_in_note:
        return _signals_in_name(record.name)  # A name such as "signal:a|b" lists them instead.
    if signals_in_note is None:
        return None  # Older releases did not store the signals of a named wait.
    return set(signals_in_note)
