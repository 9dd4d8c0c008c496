"""The records of a task's earlier runs, sorted by their kind and their role in a replay."""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final

from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import (
    FIRST_VERSION,
    LENIENT_VERSION,
    MalformedSignalState,
    Note,
)
from raftq.app.durable.records.record import RecordKind, StepRecord, load_record
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import PATCH_PREFIX, FailedStep, RecordedStep, StepList, UnreadSignal

_NOTHING: Final = StepList(b"")
_BEFORE_ALL_POSITIONS: Final = -1
"""It is not 0, because the records of older workers have position 0."""


class LoadedRecords:
    """What was recorded before this run began. `ReplayCursor` tracks the progress through it."""

    # The task as a whole.
    restart_count: int
    """Counts the restarts from a step, and the new rounds."""
    unread_signals: Sequence[UnreadSignal]
    has_pending_cancel_request: bool
    """Whether a graceful cancellation was requested, and no wait has received it yet."""
    last_position: int
    """The highest position in use, after which this run numbers its new records."""
    override_position: int
    """The position of the last operator override, or -1. No earlier record must match its call."""
    replay_version: int
    """The `version=` with which this run replays. It is 0 unless the task is strict."""

    # Its operations.
    by_name: dict[str, list[StepRecord]]
    """For each name, the records of its calls in order: any failures, and then its result."""
    outcomes: list[StepRecord]
    """The records that a replay returns, in the order in which the task received them."""
    unfinished_steps: list[StepRecord]
    """The records of steps that have started and still have no outcome, so they run again."""
    call_records: list[StepRecord]
    """The records of all operations that the task is known to have called."""
    reordered_by_repairs: set[StepRecord]
    """The outcomes whose calls a repair may have put into another order."""
    malformed_signals: dict[str, MalformedSignalState]
    """By wait, what has become of its signal, if that could not be decoded."""

    # The changes of its code.
    patch_markers: dict[str, StepRecord]
    """By patch, the record which shows that `run.patched` returned True."""
    patch_trial: StepRecord | None
    """The record with the answers of `run.patched` to try after a failed replay, if any."""
    required_patches: dict[str, PatchStage]
    """The patches that code must declare to continue the task, with their recorded stages."""
    new_name_by_original_name: dict[str, str]
    """Maps the former name of a step to the name under which it is recorded."""
    from_older_code: list[StepRecord]
    """The outcomes that would be required if this version had recorded them. A replay finds them by
    name, and may skip or reorder them."""

    def __init__(
        self, stored: StepList = _NOTHING, declared_version: int = LENIENT_VERSION
    ) -> None:
        self.load(stored, declared_version)

    # ------------------------------------------------------------ loading

    def load(self, stored: StepList, declared_version: int) -> None:
        """Replace the contents with a task's stored records, and index them for the replay.

        The object is updated in place, because other parts of the engine already hold it.

        Args:
            stored: The task's steps, failures and unread signals, as the cluster returns them.
            declared_version: The version that the task's code declares, or 0 for an `@app.task`.
        """
        failures = [load_record(failure) for failure in stored.failures]
        completed = [load_record(step) for step in stored.steps]

        self.restart_count = stored.restarts
        self.unread_signals = stored.signals
        self.has_pending_cancel_request = _has_pending_cancel(stored)
        self.last_position = _last_used_position(failures + completed)
        self.override_position = _last_override_position(completed)
        self.malformed_signals = _malformed_signal_states(failures, self.last_position)

        # Each of these reads the attributes that the previous ones have set.
        self._index_calls(failures, completed)
        self.reordered_by_repairs = _reordered_by_repairs(self.outcomes, failures)
        self._index_code_changes(failures, completed)
        self.replay_version = self._version_to_replay_with(declared_version)
        for record in self.call_records:
            record.is_required = self._is_required(record)
        self.from_older_code = self._outcomes_from_older_code()

    def _index_calls(self, failures: list[StepRecord], completed: list[StepRecord]) -> None:
        """Index the records of the task's operations, and mark those that a replay may skip."""
        replayable = [failure for failure in failures if failure.is_replayable] + completed
        self.by_name = _group_by_name(replayable)
        self.outcomes = _outcomes_in_order(replayable)
        self.unfinished_steps = _unfinished_steps(failures, names_with_outcome=self.by_name.keys())
        self.call_records = self.outcomes + self.unfinished_steps

        _mark_optional_if_in_handler_of_withdrawn_failure(replayable, failures)
        _mark_optional_if_lost_to_cancellation(self.by_name)

    def _index_code_changes(self, failures: list[StepRecord], completed: list[StepRecord]) -> None:
        """Collect the patches and the renamed steps that earlier runs have recorded."""
        self.patch_markers = {
            marker.name.removeprefix(PATCH_PREFIX): marker
            for marker in _of_kind(RecordKind.PATCH_MARKER, completed)
        }
        trials = _of_kind(RecordKind.PATCH_TRIAL, failures)
        self.patch_trial = trials[0] if trials else None
        self.required_patches = self._find_required_patches()
        self.new_name_by_original_name = {
            record.note.original_name: record.name
            for record in self.unfinished_steps + self.outcomes
            if record.note.original_name
        }

    def _find_required_patches(self) -> dict[str, PatchStage]:
        """Return the patches that code must declare to continue the task, with their stages.

        If a call was recorded after `run.patched("tax")` returned True, only code that knows "tax"
        can replay it. A patch that was already in `dropped_patches` is not required.
        """
        required: dict[str, PatchStage] = {}
        for record in self.call_records:
            # An operator override lets any code continue despite the records before it.
            if record.note.declared_patches and record.position > self.override_position:
                for patch, stage in record.note.declared_patches.items():
                    has_taken_new_branch = record.patch_answers.get(patch)
                    if has_taken_new_branch and stage is not PatchStage.DROPPED:
                        required[patch] = stage
        return required

    def _version_to_replay_with(self, declared_version: int) -> int:
        """Return the declared version, but make an `@app.task` strict if changed code has run it.

        For example, version 2 has recorded steps, and is rolled back to an `@app.task`. The task
        then replays like an `@app.durable` of version 1, which a divergence stops.
        """
        is_declared_durable = declared_version != LENIENT_VERSION
        if is_declared_durable:
            return declared_version
        has_patches = bool(self.patch_markers or self.required_patches)
        was_run_by_changed_code = has_patches or self.newest_version() > FIRST_VERSION
        return FIRST_VERSION if was_run_by_changed_code else LENIENT_VERSION

    def _is_required(self, record: StepRecord) -> bool:
        """Return whether every correct replay repeats the call that made a record."""
        has_position = record.position > 0  # Workers of older releases stored none.
        must_match = self._must_match(record.position, record.note)
        return has_position and must_match and not record.may_be_skipped_by_any_code

    def _outcomes_from_older_code(self) -> list[StepRecord]:
        """Return the outcomes that this code may skip only because other code has recorded them.

        That is code with a lower `version=`, or any code before an operator override.
        """
        if not self.is_strict:
            return []  # An `@app.task` has no version, so no code is older.
        return [
            outcome
            for outcome in self.outcomes
            if not self._must_match(outcome.position, outcome.note)
            and outcome.kind is not RecordKind.PATCH_MARKER  # It is not an operation's outcome.
            and not outcome.may_be_skipped_by_any_code
        ]

    # ------------------------------------------------------------ queries

    @property
    def is_strict(self) -> bool:
        """Whether the task fails if this replay diverges, as an `@app.durable` does."""
        return self.replay_version != LENIENT_VERSION

    def must_match(self, stored: RecordedStep | FailedStep) -> bool:
        """Return whether the replay diverges if a call differs from this record of it.

        For example, version 2 checks its own records, but not those of version 1.
        """
        return self._must_match(stored.position, notes.decode(stored.note))

    def _must_match(self, position: int, note: Note) -> bool:
        """Return whether the replay diverges if a call differs from the record with this note.

        For example, version 2 checks the records of versions 2 and 3, but not those of version 1.
        """
        if position <= self.override_position:
            return False  # An operator has let this code continue despite the record.
        if not self.is_strict:  # An `@app.task` checks only what an `@app.task` has recorded.
            return not note.is_from_durable_task
        return note.version >= self.replay_version

    def newest_version(self) -> int:
        """Return the highest version of the code that has recorded a call, or 0.

        If an operator has let older code continue the task, only the calls since then count.
        """
        since_override = [
            record for record in self.call_records if record.position > self.override_position
        ]
        return max([record.note.version for record in since_override], default=LENIENT_VERSION)

    def last_record_with_answer(self, patch: str) -> StepRecord | None:
        """Return the last record that shows what `run.patched` has answered for a patch."""
        marker = self.patch_markers.get(patch)  # A marker itself stands for the answer True.
        answered = [
            record
            for record in self.call_records
            if patch in record.patch_answers or record is marker
        ]
        return max(answered, key=lambda record: record.position, default=None)

    def signal_arrivals(self, names: Sequence[str]) -> list[int]:
        """Return the arrival times of the unread signals that have one of these names."""
        return [signal.at_ms for signal in self.unread_signals if signal.name in names]

    def finished_names(self) -> set[str]:
        """Return the names of the operations that have returned or raised to the task."""
        return {
            record.name
            for records in self.by_name.values()
            for record in records
            if record.kind is not RecordKind.FAILED_TRY
        }

    def last_surely_repeated_call(self) -> StepRecord | None:
        """Return the record of the last call that a replay is sure to repeat, if there is one.

        Earlier runs have already sent the feed items that a replay emits before that call.
        """
        surely_repeated = [
            record
            for record in self.outcomes
            if record.note.call_number > 0  # For example, a nested call has no number.
            and not record.is_optional
            and record not in self.reordered_by_repairs  # Another call may now be the last.
        ]
        return max(surely_repeated, key=lambda record: record.note.call_number, default=None)


def _of_kind(kind: RecordKind, records: Iterable[StepRecord]) -> list[StepRecord]:
    return [record for record in records if record.kind is kind]


def _group_by_name(records: Iterable[StepRecord]) -> dict[str, list[StepRecord]]:
    groups = defaultdict[str, list[StepRecord]](list)
    for record in records:
        groups[record.name].append(record)
    return dict(groups)


def _outcomes_in_order(records: Iterable[StepRecord]) -> list[StepRecord]:
    """Sort records as the task received them, without operator overrides, which it never sees."""
    outcomes = [record for record in records if record.kind is not RecordKind.OPERATOR_OVERRIDE]
    return sorted(outcomes, key=lambda record: record.order)


def _unfinished_steps(
    failures: Sequence[StepRecord], names_with_outcome: Container[str]
) -> list[StepRecord]:
    """Return the records of the steps that have started, have no outcome, and must run again.

    A step in the `except` block of a withdrawn failure is left out, because a replay may never
    enter that block.
    """
    handler_positions = _handler_positions_of_withdrawn_failures(failures)
    return [
        record
        for record in _of_kind(RecordKind.UNFINISHED, failures)
        if record.name not in names_with_outcome and not _is_within(record, handler_positions)
    ]


def _last_override_position(completed: Iterable[StepRecord]) -> int:
    """Return the position at which an operator last let older code continue the task."""
    overrides = _of_kind(RecordKind.OPERATOR_OVERRIDE, completed)
    return max([override.position for override in overrides], default=_BEFORE_ALL_POSITIONS)


def _has_pending_cancel(stored: StepList) -> bool:
    """Return whether a graceful cancellation was requested, and no wait has received it yet."""
    return stored.is_cancel_requested and not any(step.is_cancel_request for step in stored.steps)


def _last_used_position(records: Iterable[StepRecord]) -> int:
    """Return the highest position in use, after which this run numbers its new records.

    Withdrawing a failure, so that its step runs again, can take a position without adding a record.
    That position is stored as the failure's `last_dependent_position`.
    """
    return max(
        [max(record.position, record.note.last_dependent_position) for record in records], default=0
    )


def _handler_positions_of_withdrawn_failures(failures: Iterable[StepRecord]) -> list[range]:
    """For each withdrawn failure, return the positions that its `except` block may have recorded.

    For example, "pay" failed at position 3, its `except` block called "alert" at 4, and the failure
    was withdrawn at 5. That gives the range from 4 to 5. "pay" now runs again and may succeed, so a
    replay may never call "alert".
    """
    return [
        range(failure.position + 1, failure.note.last_dependent_position + 1)
        for failure in failures
        if failure.note.last_dependent_position > 0  # Only a withdrawal sets it.
    ]


def _is_within(record: StepRecord, position_ranges: Iterable[range]) -> bool:
    return any(record.position in positions for positions in position_ranges)


def _mark_optional_if_in_handler_of_withdrawn_failure(
    records: Iterable[StepRecord], failures: Iterable[StepRecord]
) -> None:
    """Let a replay skip the records that may come from the `except` block of a withdrawn failure.

    The failed step runs again. If it now succeeds, the task never enters that block.
    """
    handler_positions = _handler_positions_of_withdrawn_failures(failures)
    if not handler_positions:  # Most tasks have no withdrawn failure.
        return
    for record in records:
        if _is_within(record, handler_positions):
            record.is_optional = True


def _mark_optional_if_lost_to_cancellation(by_name: Mapping[str, Sequence[StepRecord]]) -> None:
    """Let a replay skip each value that was recorded, but that the task never received.

    For example, the value of "pay" gets position 4. A timeout cancels "pay" while that value is
    being sent, and the cancellation gets position 5. The task need not call "pay" again.

    Args:
        by_name: The records of each name: its failures and cancellations, and then its value.
    """
    for records_of_name in by_name.values():
        for previous, record in pairwise(records_of_name):
            # A name's positions rise, unless a cancellation was numbered after the value.
            was_lost_to_cancellation = record.position <= previous.position
            if was_lost_to_cancellation:
                record.is_optional = True


def _reordered_by_repairs(
    outcomes: Iterable[StepRecord], failures: Iterable[StepRecord]
) -> set[StepRecord]:
    """Return the outcomes whose calls may come in another order after `raftq task repair`.

    For example, "a" failed and freed a semaphore, which let "b" begin. After the repair, "a" runs
    again and holds the semaphore, so "b" is called later than it was. This can happen to any
    outcome between the failure and its repair.
    """
    failure_to_repair_ranges = [
        range(failure.position, failure.note.reordered_until_position + 1)
        for failure in failures
        if failure.note.reordered_until_position > 0  # Only a repair sets it.
    ]
    if not failure_to_repair_ranges:  # Most tasks were never repaired.
        return set()
    return {record for record in outcomes if _is_within(record, failure_to_repair_ranges)}


def _malformed_signal_states(
    failures: Iterable[StepRecord], last_position: int
) -> dict[str, MalformedSignalState]:
    """Return the waits that have skipped an undecodable signal, or that may skip one now.

    A retry may skip a signal that has failed an attempt, and take a corrected one. That is safe
    only while nothing else has been recorded. If a later run has caught the decoding error and
    recorded a step, every replay must raise the error again, so the wait is left out.
    """
    state_by_wait: dict[str, MalformedSignalState] = {}
    for record in _of_kind(RecordKind.MALFORMED_SIGNAL, failures):
        state = record.note.malformed_signal_state
        assert state is not None  # Every record of this kind has a state.
        has_skipped_signal = state is MalformedSignalState.SKIPPED
        is_last_record = record.position == last_position
        if has_skipped_signal or is_last_record:
            state_by_wait[record.name] = state
    return state_by_wait
