"""The records of a task's earlier runs, sorted by their kind and their role in a replay."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import MalformedSignalState, Note
from raftq.app.durable.records.record import RecordKind, StepRecord, load_record
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import PATCH_PREFIX, FailedStep, RecordedStep, StepList

_NOTHING: Final = StepList(b"")


class LoadedRecords:
    """What was recorded before this run began. `ReplayCursor` tracks the progress through it."""

    def __init__(self, stored: StepList = _NOTHING, declared_version: int = 0) -> None:
        self.load(stored, declared_version)

    def load(self, stored: StepList, declared_version: int) -> None:
        """Replace the contents with a task's stored records, and index them for the replay.

        This works in place because a hook may call an operation before the records are read, and
        the parts that it uses already hold this object.

        Args:
            stored: The task's steps, failures and unread signals, as the cluster returns them.
            declared_version: The version that the task's code declares, or 0 for an `@app.task`.
        """
        failures = [load_record(failure) for failure in stored.failures]
        completed = [load_record(step) for step in stored.steps]
        replayed = [failure for failure in failures if failure.is_replayed] + completed

        self.restarts = stored.restarts
        """Counts the restarts from a step, and the new rounds."""
        self.unread_signals = stored.signals
        self.has_pending_cancel = _has_pending_cancel(stored)
        self.last_position = _last_used_position(failures + completed)

        self.by_name = _group_by_name(replayed)
        """For each name, the records of its calls in order: any failures, and then its result."""
        withdrawn_handlers = _positions_of_withdrawn_handlers(failures)
        for records in self.by_name.values():
            _mark_optional(records, withdrawn_handlers)

        self.outcomes = sorted(
            [record for record in replayed if record.kind is not RecordKind.OPERATOR_OVERRIDE],
            key=lambda record: record.order,
        )
        """The records that a replay returns, in the order in which the task received them."""
        self.unfinished_steps = [
            record
            for record in _of_kind(RecordKind.UNFINISHED, failures)
            if record.name not in self.by_name and not _is_within(record, withdrawn_handlers)
        ]
        """The records of steps that have started and still have no outcome, so they run again."""
        self.of_all_calls = self.outcomes + self.unfinished_steps
        """The records of all operations that the task is known to have called."""
        self.reordered_by_repairs = _reordered_by_repairs(self.outcomes, failures)
        """The outcomes whose calls a repair may have put into another order."""
        self.malformed_signals = _malformed_signals(failures, self.last_position)
        """By wait, what has become of its signal, if that could not be decoded."""

        releases = _of_kind(RecordKind.OPERATOR_OVERRIDE, completed)
        self.override_position = max([record.position for record in releases], default=-1)
        """The position at which an operator last let older code continue the task, or -1. No
        earlier record is checked."""
        self.patch_markers = {
            marker.name.removeprefix(PATCH_PREFIX): marker
            for marker in _of_kind(RecordKind.PATCH_MARKER, completed)
        }
        """By patch, the record that `run.patched` returned True."""
        self.patch_trial = next(iter(_of_kind(RecordKind.PATCH_TRIAL, failures)), None)
        """The record with the answers of `run.patched` to try after a failed replay, if any."""
        self.required_patches = self._find_required_patches()
        """The patches that code must declare to continue the task, with their recorded stages."""
        self.new_name_by_original_name = {
            record.note.original_name: record.name
            for record in self.unfinished_steps + self.outcomes
            if record.note.original_name
        }
        """Maps the former name of a step to the name under which it is recorded."""

        self.replay_version = self._effective_version(declared_version)
        """The version with which this run replays. It is 0 unless the task is strict."""
        for record in self.of_all_calls:
            record.is_required = self._is_required(record)
        self.from_older_code = list(filter(self._is_of_lower_version, self.outcomes))
        """The outcomes that would be required if this version had recorded them. A replay finds
        them by name, and may skip or reorder them."""

    def _find_required_patches(self) -> dict[str, PatchStage]:
        """Return the patches that code must declare to continue the task.

        If a call was recorded after `run.patched("tax")` returned True, only code that knows "tax"
        can replay it. A patch that was already in `dropped_patches` is not required. Each name
        is mapped to its stage, which is the keyword of `@app.durable` that listed it.
        """
        required: dict[str, PatchStage] = {}
        for record in self.of_all_calls:
            # An operator may have let older code continue despite the earlier records.
            if record.note.declared_patches and record.position > self.override_position:
                for name, stage in record.note.declared_patches.items():
                    has_taken_new_branch = record.patch_answers.get(name)
                    if has_taken_new_branch and stage is not PatchStage.DROPPED:
                        required[name] = stage
        return required

    def _effective_version(self, declared_version: int) -> int:
        """Return the version with which to replay, which is usually the declared one.

        The exception is an `@app.task`, which has version 0, with records of a patch or of version
        2 or higher, for example after a rollback. It replays as version 1, so that a divergence
        stops it instead of only logging a warning.
        """
        if self.patch_markers or self.required_patches or self.newest_version() > 1:
            return max(declared_version, 1)
        return declared_version

    def _is_required(self, record: StepRecord) -> bool:
        """Return whether every correct replay repeats the call that made a record."""
        # The records of older workers have no positions, which reads as 0.
        has_order = record.position > 0 and not record.note.is_nested_or_threaded
        is_checked = self._must_match(record.position, record.note)
        return has_order and is_checked and not record.is_optional

    def _is_of_lower_version(self, record: StepRecord) -> bool:
        """Return whether a strict task has inherited an outcome from older code, and may skip it.

        That is a record of a lower version, or one from before an operator let this code continue.
        Patch markers do not count, and neither do records that any replay may skip.
        """
        is_lenient = self.replay_version == 0
        if is_lenient or self._must_match(record.position, record.note):
            return False
        is_marker = record.kind is RecordKind.PATCH_MARKER
        is_always_skippable = record.is_optional or record.note.is_nested_or_threaded
        return not (is_marker or is_always_skippable)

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
        if self.replay_version == 0:  # An `@app.task` ignores what `@app.durable` has recorded.
            return note.version == 0
        return note.version >= self.replay_version

    def newest_version(self) -> int:
        """Return the highest version of the code that has recorded a call, or 0.

        If an operator has let older code continue the task, only the calls since then count.
        """
        recent = [
            record for record in self.of_all_calls if record.position > self.override_position
        ]
        return max([record.note.version for record in recent], default=0)

    def last_record_with_answer(self, patch: str) -> StepRecord | None:
        """Return the last record that shows what `run.patched` has answered for a patch."""
        marker = self.patch_markers.get(patch)
        answered = [
            record
            for record in self.of_all_calls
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

    def last_called(self) -> StepRecord | None:
        """Return the record of the last call that a replay is sure to repeat, if there is one.

        Earlier runs have already sent the feed items that a replay emits before that call.
        """
        # Calls inside a step have no number. A repair may have changed the order of others.
        numbered = [
            record
            for record in self.outcomes
            if record.note.call_number
            and not record.is_optional
            and record not in self.reordered_by_repairs
        ]
        return max(numbered, key=lambda record: record.note.call_number, default=None)


def _of_kind(kind: RecordKind, records: Iterable[StepRecord]) -> list[StepRecord]:
    return [record for record in records if record.kind is kind]


def _group_by_name(records: Iterable[StepRecord]) -> dict[str, list[StepRecord]]:
    groups = defaultdict[str, list[StepRecord]](list)
    for record in records:
        groups[record.name].append(record)
    return dict(groups)


def _has_pending_cancel(stored: StepList) -> bool:
    """Return whether a graceful cancellation was requested, and no wait has received it yet."""
    return stored.is_cancel_requested and not any(step.is_cancel_request for step in stored.steps)


def _last_used_position(records: Iterable[StepRecord]) -> int:
    """Return the highest position in use, after which this run numbers its new records.

    The withdrawal of a failure can take a position without adding a record. That position is stored
    as the failure's `last_dependent_position`.
    """
    return max(
        [max(record.position, record.note.last_dependent_position) for record in records], default=0
    )


def _positions_of_withdrawn_handlers(failures: Iterable[StepRecord]) -> list[range]:
    """Return the positions at which the handlers of withdrawn failures may have made records.

    For example, "pay" failed at position 3, its handler ran "alert" at 4, and the failure was
    withdrawn at 5. That gives the range from 4 to 5. "pay" now runs again and may succeed, so a
    replay may never call "alert".
    """
    return [
        range(failure.position + 1, failure.note.last_dependent_position + 1)
        for failure in failures
        if failure.note.last_dependent_position
    ]


def _is_within(record: StepRecord, spans: Iterable[range]) -> bool:
    return any(record.position in span for span in spans)


def _mark_optional(records: Sequence[StepRecord], withdrawn_handlers: Sequence[range]) -> None:
    """Set `is_optional` on those records of one name whose calls a replay may never repeat.

    Args:
        records: The records of that name, in the order of its calls.
        withdrawn_handlers: The positions that may belong to handlers of withdrawn failures.
    """
    previous_position = -1
    for record in records:
        # Positions normally rise. But if "pay" was cancelled at 4 while its value was being
        # recorded at 3, the list is [cancellation 4, value 3]. The task never saw that value, and
        # need not call "pay" a second time to get it.
        is_unseen_value = previous_position >= record.position
        record.is_optional = is_unseen_value or _is_within(record, withdrawn_handlers)
        previous_position = record.position


def _reordered_by_repairs(
    outcomes: Iterable[StepRecord], failures: Iterable[StepRecord]
) -> set[StepRecord]:
    """Return the outcomes whose calls may come in another order after `raftq task repair`.

    For example, "a" failed and freed a semaphore, which let "b" begin. After the repair, "a" runs
    again and holds the semaphore, so "b" is called later than it was. This can happen to any
    outcome between the failure and its repair.
    """
    spans = [
        range(failure.position, failure.note.repair_position + 1)
        for failure in failures
        if failure.note.repair_position
    ]
    return {record for record in outcomes if _is_within(record, spans)} if spans else set()


def _malformed_signals(
    failures: Iterable[StepRecord], last_position: int
) -> dict[str, MalformedSignalState]:
    """Return, by wait, whether its undecodable signal was skipped or has just failed an attempt.

    A retry may skip a signal that has failed an attempt, and take a corrected one. That is safe
    only while nothing else has been recorded. If a later run caught the error and ran "reject",
    every replay must raise the error again, so the wait is left out.
    """
    states: dict[str, MalformedSignalState] = {}
    for record in _of_kind(RecordKind.MALFORMED_SIGNAL, failures):
        state = record.note.malformed_signal_state
        if state is None:
            continue
        is_last_record = record.position == last_position
        if state is MalformedSignalState.SKIPPED or is_last_record:
            states[record.name] = state
    return states
