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

_GENERATED: Final = re.compile(r"signal:(.*?)(?:#\d+)?")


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

    def recorded_name(self, name: str, signals: Sequence[str]) -> str:
        """Return the name under which other code has recorded this wait, or else `name`.

        Old code waited for "a", and recorded "signal:a". New code waits for "a" or "b", so `name`
        is "signal:a|b", and this returns "signal:a". Only the records that the replay may call next
        can match, so a wait keeps its place in a race.
        """
        is_in_main_function = (
            self._attempt.is_in_task_function
        )  # Not in an asyncio task that it started.
        for record in self._cursor.due_records(is_from_subtask=not is_in_main_function):
            if record.name == name or self._has_lower_version_record(name, before=record):
                return name  # The wait was recorded under its own name.
            if not record.is_completed:
                continue
            if _has_changed_signals(record.step, signals):
                if record.note.has_competing_wait and record.step.kind is StepKind.TIMEOUT:
                    # Two waits for one signal were open, and the second timed out. This call may be
                    # the first. (A signal would be unambiguous, because it goes to the first.)
                    continue
                if not self._cursor.has_record_to_replay(name):
                    # Use the name up, so that a repeat of this wait is "#2" in old and new code.
                    self._calls.reserve_name(name)
                return record.name
            if is_in_main_function and _has_more_signals(record.step, signals):
                # The due wait has received a signal that this code lacks. Diverge now, because a
                # record of `name` may be a later wait's.
                self.diverge_if_signal_not_awaited(record.step, signals)
        return name

    def _has_lower_version_record(self, name: str, *, before: StepRecord) -> bool:
        """Return whether a lower version recorded `name` earlier than the signal wait `before`.

        Version 1 recorded "signal:a", and version 2 later recorded "signal:a|b". A wait for "a"
        must then take the first record, although the second would fit too.
        """
        has_generated_name = bool(_signals_in_name(before.name))
        if not (has_generated_name and self._cursor.has_record_to_replay(name)):
            return False
        return any(
            record.name == name and record.position < before.position
            for record in self._records.from_older_code
        )

    def find_substitute(self, signals: Sequence[str]) -> str | None:
        """For a wait without a record, return the name of the oldest unused record that can end it.

        Suppose that other code has recorded "signal:a|b", and this code waits only for "a". If that
        wait received "a" or timed out, this one uses its record. After "b", the replay diverges.
        """
        results = self._cursor.unreceived_results()
        unclaimed = [step for step in results if not self._calls.is_reserved(step.name)]
        for step in sorted(unclaimed, key=lambda step: step.position):
            if _can_end(step, signals):
                return step.name
            if _has_more_signals(step, signals):
                self.diverge_if_signal_not_awaited(
                    step, signals
                )  # Diverges if it has a signal like "b" above.
        return None

    def annotate_new_wait(self, note: Note, item: WaitItem) -> None:
        """Store in a new wait's note what changed code will need to recognize its record."""
        signals = set(item.signals)
        is_run_first = item.is_first  # The user's program has called `run.first`.
        if is_run_first or signals != _signals_in_name(item.name):
            note.signals = item.signals  # A name such as "approval" does not list them.
        elif signals:
            # The name lists them, as in "signal:a|b". Changed code finds only such records by their
            # signals, and so could confuse this wait with another open one for "a" or "b".
            waits = [operation.wait for operation in list(self._calls.open) if operation.wait]
            note.has_competing_wait = any(not signals.isdisjoint(wait.signals) for wait in waits)

    # ------------------------------------------------------------ checking the outcome

    def diverge_if_signal_not_awaited(self, step: RecordedStep, signals: Sequence[str]) -> None:
        """End a strict task if, for example, it waits for "a" and the record has the signal "b"."""
        if step.signal in signals or not self._attempt.is_strict:
            return
        if self._records.must_match(step):
            self._state.unknown_signal = step.signal
            self._state.raise_or_warn_divergence(
                f"step {step.name!r} has received the other signal {step.signal!r}"
            )

    def diverge_if_timeout_of_other_wait(self, item: WaitItem, record: StepRecord) -> None:
        """Diverge if a wait would replay the timeout of a different wait with the same name.

        Other code waited a day for "a" under the name "reply", and timed out. That record does not
        fit if this code's "reply" has no timeout, or waits only for "b".
        """
        if not (record.is_completed and record.step.kind is StepKind.TIMEOUT):
            return
        has_timeout = item.timeout_ms is not None or item.until_ms
        cannot_expire = not (has_timeout or record.step.is_cancel_request)
        recorded_signals = set(record.note.signals or ())
        had_other_signals = bool(recorded_signals) and recorded_signals.isdisjoint(item.signals)
        if (cannot_expire or had_other_signals) and self._patches.is_from_other_code(record):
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
        if record.position != self._records.last_position or self._attempt.number > 1:
            # The task may already have acted on "a": it has recorded something since, or an
            # earlier attempt may have received "a" and then failed.
            return
        added = _added_signals(record, signals)
        has_added_signal_arrived = bool(self._records.signal_arrivals(added))
        if (
            has_added_signal_arrived and self._attempt.nodes_combine_waits
        ):  # Older nodes cannot do this.
            step = await self._recorder.rerecord_with_earliest_signal(driver, record.name, added)
            record.stored = await self._reader.decode_step(driver, step)


def _signals_in_name(name: str) -> set[str]:
    """Return {"a", "b"} for a generated name such as "signal:a|b#2", and nothing for any other."""
    generated = _GENERATED.fullmatch(name)
    return set(generated[1].split("|")) if generated else set()


def _has_more_signals(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether an unnamed wait was for all of these signals and for further ones."""
    return _signals_in_name(step.name) > set(signals)


def _can_end(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether the record of an unnamed wait could be that of a wait for these signals."""
    listed = _signals_in_name(step.name)
    if step.kind is StepKind.TIMEOUT:
        return not listed.isdisjoint(signals)
    return bool(listed) and step.signal in signals


def _has_changed_signals(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether a record may be that of this wait, from code with more or fewer signals."""
    listed, wanted = _signals_in_name(step.name), set(signals)
    has_gained_or_lost_signals = listed < wanted or listed > wanted
    return has_gained_or_lost_signals and _can_end(step, signals)


def _added_signals(record: StepRecord, signals: Sequence[str]) -> list[str]:
    """Return the signals that a wait has gained since it was recorded, if it has lost none."""
    recorded = set(record.note.signals or ()) or _signals_in_name(record.name)
    # An older record of a named wait lists its signals in neither place.
    are_known = record.note.signals is not None or bool(recorded)
    if record.is_completed and are_known and recorded < set(signals):
        return sorted(set(signals) - recorded)
    return []
