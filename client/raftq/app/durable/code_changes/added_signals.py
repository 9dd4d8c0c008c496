"""Keeps the outcome of a signal wait correct when a deployment adds a name to it.

An unnamed wait gets a generated step name that lists its signals, such as "signal:a|b#2". So other
code may have recorded the same wait under another name.
"""

import re
from collections.abc import Sequence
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
        """Return the name under which other code has recorded an unnamed wait, or else `name`.

        Old code waited for "a", and recorded "signal:a". New code waits for "a" or "b", so its
        generated `name` is "signal:a|b", and this returns "signal:a". The replay can diverge here
        if the recorded wait has received a signal that this code no longer accepts.
        """
        if self._attempt.is_in_task_function:
            record = self._match_next_record_of_function_or_diverge(name, signals)
        else:
            record = self._match_next_records_of_subtasks(name, signals)
        if record is None:
            return name
        self._skip_generated_name(name)
        return record.name

    def _skip_generated_name(self, name: str) -> None:
        """Reserve the generated name of a wait that uses the name of its old record instead.

        The next wait for the same signals then gets the suffix "#2", as it would in a new task. But
        if `name` has a record, then that record belongs to a later wait, which needs the name.
        """
        is_needed_by_later_wait = self._cursor.has_record_to_replay(name)
        if not is_needed_by_later_wait:
            self._calls.reserve_name(name)

    def _match_next_record_of_function_or_diverge(
        self, name: str, signals: Sequence[str]
    ) -> StepRecord | None:
        """Return the next record of the task's function, if it is this wait with other signals.

        For example, the wait `name` is "signal:a|b", and the next record is "signal:a". Return None
        if the wait should keep `name`. Diverge if the record has a signal that this code removed.
        """
        record = next(self._cursor.due_records(is_from_subtask=False), None)
        if record is None or self._should_use_own_record(name, candidate=record):
            return None
        if not _can_be_matched_by_signals(record):
            return None
        if _is_same_wait_with_other_signals(record.step, signals):
            return record
        # Diverge now, or the wait might take a record of `name` that belongs to a later wait.
        self._diverge_if_ended_by_removed_signal(record.step, signals)
        return None

    def _match_next_records_of_subtasks(
        self, name: str, signals: Sequence[str]
    ) -> StepRecord | None:
        """Return the record that code with more or fewer signals has made for a subtask's wait.

        For example, the wait `name` is "signal:a|b", and the record is "signal:a". The candidates
        are the records whose calls subtasks could be repeating at this point of the replay. Return
        None if the wait should keep `name`.
        """
        for record in self._cursor.due_records(is_from_subtask=True):
            if self._should_use_own_record(name, candidate=record):
                return None
            is_comparable = _can_be_matched_by_signals(record)
            if is_comparable and _is_same_wait_with_other_signals(record.step, signals):
                return record
        return None

    def _should_use_own_record(self, name: str, *, candidate: StepRecord) -> bool:
        """Return whether an unnamed signal wait should replay a record with its generated `name`.

        That is so if `candidate`, which the replay expects next, has that name. It is also so if
        older code has recorded that name before `candidate`. For example, version 1 recorded
        "signal:a", and then version 2 recorded "signal:a|b". A wait for "a" takes the first record.
        """
        if candidate.name == name:
            return True
        if not _is_generated_name(candidate.name):
            return False  # The candidate is no unnamed signal wait, so it cannot match anyway.
        if not self._cursor.has_record_to_replay(name):
            return False  # Any record of `name` has already been replayed.
        return any(
            record.name == name and record.position < candidate.position
            for record in self._records.from_older_code
        )

    def find_substitute_or_diverge(self, signals: Sequence[str]) -> str | None:
        """For a wait without a record, return the name of the oldest unused record that fits it.

        Suppose that other code has recorded "signal:a|b", and this code waits only for "a". If that
        wait received "a" or timed out, this one uses its record. After "b", the replay diverges.
        """
        for result in self._unused_results_oldest_first():
            if _could_be_record_of_wait_for(result, signals):
                return result.name
            self._diverge_if_ended_by_removed_signal(result, signals)
        return None

    def _unused_results_oldest_first(self) -> list[RecordedStep]:
        """Return the recorded results whose names no call of this run has used."""
        results = self._cursor.next_value_of_each_name()
        unused = [result for result in results if not self._calls.is_reserved(result.name)]
        return sorted(unused, key=lambda result: result.position)

    def annotate_new_wait(self, note: Note, item: WaitItem) -> None:
        """Store in a new wait's note what changed code will need to recognize its record."""
        signals = set(item.signals)
        is_race = item.is_first  # The wait is a `run.first`.
        name_lists_signals = signals == _signals_in_name(item.name)  # As "signal:a|b" does.
        if is_race or not name_lists_signals:
            # Later code compares its signals with this list, even if a race has none yet.
            note.signals = item.signals
        elif len(signals) > 0:
            # Code with other signals generates another name, so it finds this record by its signals
            # alone. It could then confuse two concurrent waits for the same signal.
            note.has_competing_wait = self._has_open_wait_for_any(signals)

    def _has_open_wait_for_any(self, signals: set[str]) -> bool:
        """Return whether the task is already waiting for one of these signals."""
        waits = [
            operation.wait for operation in list(self._calls.open_operations) if operation.wait
        ]
        return any(not signals.isdisjoint(wait.signals) for wait in waits)

    # ------------------------------------------------------------ checking the outcome

    def _diverge_if_ended_by_removed_signal(
        self, step: RecordedStep, signals: Sequence[str]
    ) -> None:
        """Diverge if "b" ended the recorded wait "signal:a|b", and this code waits only for "a"."""
        has_code_removed_signals = _signals_in_name(step.name) > set(signals)
        if has_code_removed_signals:
            self.diverge_if_signal_not_awaited(step, signals)

    def diverge_if_signal_not_awaited(self, step: RecordedStep, signals: Sequence[str]) -> None:
        """End a strict task if a wait's record has a signal for which this code does not wait.

        For example, the code waits for "a", and the record has the signal "b".
        """
        if step.signal in signals:
            return
        if self._attempt.is_strict and self._records.must_match(step):
            # With this, the end of the run can requeue the task for newer code with that signal.
            self._state.unknown_signal = step.signal
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} has received the other signal {step.signal!r}"
            )

    def diverge_if_timeout_of_other_wait(self, item: WaitItem, record: StepRecord) -> None:
        """Diverge if a wait would replay the timeout of a different wait with the same name.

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

    async def replace_with_earlier_signal(
        self, driver: StepDriver, signals: Sequence[str], record: StepRecord
    ) -> None:
        """Replace the outcome in `record` if a signal that this code has added arrived before it.

        Suppose that the old code waited for "a", which has just woken the task. If this code also
        accepts "b", and "b" arrived first, the cluster records "b" instead.
        """
        if self._may_have_acted_on(record):
            return  # Every replay must see an outcome that the task has acted on.
        added_signals = _added_signals(record, signals)
        has_added_signal_arrived = bool(self._records.signal_arrivals(added_signals))
        can_nodes_rerecord = self._attempt.nodes_combine_waits  # One release added both features.
        if has_added_signal_arrived and can_nodes_rerecord:
            # The cluster compares the arrival times, and keeps "a" if that was first.
            earliest = await self._recorder.rerecord_with_earliest_signal(
                driver, record.name, added_signals
            )
            record.stored = await self._reader.decode_step(driver, earliest)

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


def _can_be_matched_by_signals(record: StepRecord) -> bool:
    """Return whether a wait with another generated name may take this record by its signals.

    Suppose that two concurrent waits were open for "a", and the second one timed out. After a
    deployment, the first one could mistake that timeout for its own. A received signal is safe to
    match, because the cluster always gives a signal to the first wait.
    """
    if not record.is_completed:
        return False  # The operation was cancelled or failed, so it has no signal or timeout.
    is_timeout_of_second_wait = record.note.has_competing_wait and _is_timeout(record)
    return not is_timeout_of_second_wait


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
        return False  # It is not the record of an unnamed signal wait.
    if step.kind is StepKind.TIMEOUT:
        shared_signals = _signals_in_name(step.name).intersection(signals)
        return len(shared_signals) > 0
    return step.signal in signals


def _is_same_wait_with_other_signals(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether a record may be that of this wait, from code with more or fewer signals."""
    recorded_signals, awaited_signals = _signals_in_name(step.name), set(signals)
    has_gained_signals = awaited_signals > recorded_signals
    has_lost_signals = awaited_signals < recorded_signals
    have_signals_changed = has_gained_signals or has_lost_signals
    return have_signals_changed and _could_be_record_of_wait_for(step, signals)


def _added_signals(record: StepRecord, signals: Sequence[str]) -> list[str]:
    """Return the signals that a wait has gained since it was recorded, if it has lost none."""
    if not record.is_completed:
        return []  # The wait was cancelled or failed, so there is no event to replace.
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
