"""How far the current run has got through the records of earlier runs.

A record is *called* once the run has repeated the call that made it, and *received* once that call
has returned. Between the two, an async operation waits for its turn.
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from msgspec import Struct

from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import RecordKind, StepRecord, load_record
from raftq.protocol.steps import RecordedStep


class CallRecords(Struct, frozen=True):
    """What earlier runs have recorded of one call."""

    outcome: StepRecord | None
    """It is None if the call is new."""
    failed_tries: list[StepRecord]
    """The tries that the step's own `max_attempts` has retried, so that the task never saw them."""


class ReplayCursor:
    """Tracks which records this run has called and received, and which still lie ahead of it."""

    uncalled_required: dict[StepRecord, None]
    """The required records that this run has not called yet, as an ordered set."""
    inserted_step_names: list[str]
    """The operations that newer code has added at a point that older code had already passed."""
    _unreceived_by_name: dict[str, deque[StepRecord]]
    """By name, the records whose calls have not ended in this run, oldest first."""
    _last_received_position_by_version: dict[int, int]
    """By the version that recorded it, the highest position that this run has received."""
    _furthest_received_required: StepRecord | None
    """Of the required records that this run has received, the one with the highest position."""

    def __init__(self, records: LoadedRecords) -> None:
        self._records: Final = records
        self.reset_to_loaded_records()

    def reset_to_loaded_records(self) -> None:
        """Start over with the records that are now loaded, as if the task had made no call yet."""
        by_name, outcomes = self._records.by_name, self._records.outcomes
        self.uncalled_required = {record: None for record in outcomes if record.is_required}
        self._unreceived_by_name = {name: deque(records) for name, records in by_name.items()}
        self._last_received_position_by_version = {}
        self._furthest_received_required = None
        # A step is inserted if newer code has added it between two steps that older code recorded.
        self.inserted_step_names = [record.name for record in outcomes if record.note.is_inserted]

    # ------------------------------------------------------------ moving the cursor

    def match_call(self, name: str) -> CallRecords:
        """Find the records for the next call of a name, and mark them as called.

        A name's records start with the failed tries of that call, followed by its outcome.
        They stay in place until the call ends, and `consume_records` removes them.
        """
        if self._records.unfinished_steps or self._records.patch_markers:
            self.mark_name_reached(name)
        failed_tries: list[StepRecord] = []
        for record in self._unreceived_by_name.get(name, ()):
            self._mark_called(record)
            if record.kind is not RecordKind.FAILED_TRY:
                return CallRecords(record, failed_tries)
            failed_tries.append(record)
        return CallRecords(None, failed_tries)

    def mark_name_reached(self, name: str) -> None:
        """Mark a step's unfinished starts, and the patch markers directly before it, as called.

        They are not outcomes of the step, and would otherwise look skipped.
        """
        self._mark_unfinished_starts_called(name)
        self._mark_patches_before_step_called(name)

    def _mark_unfinished_starts_called(self, name: str) -> None:
        """Mark the records which show that earlier runs started a step, and did not finish it."""
        for record in self._records.unfinished_steps:
            if record.name == name:
                record.is_called = True

    def _mark_patches_before_step_called(self, step_name: str) -> None:
        """Mark the patch markers that were recorded directly before a step as called.

        This lets a user delete `if run.patched("tax"):` above the step "add-tax". The task then no
        longer calls `run.patched`, so the call of "add-tax" counts for the marker of "tax".
        """
        for marker in self._records.patch_markers.values():
            if marker.note.skippable_at_step == step_name:
                # Code that is older than the marker cannot be the code that deleted the `if`.
                is_from_newer_code = marker.note.version > self._records.replay_version
                if not is_from_newer_code:
                    self._mark_called(marker)

    def mark_patch_reached(self, patch: str) -> None:
        """Mark the marker of a patch as called, if the task has one."""
        if marker := self._records.patch_markers.get(patch):
            self._mark_called(marker)

    def _mark_called(self, record: StepRecord) -> None:
        record.is_called = True
        self.uncalled_required.pop(record, None)

    def mark_position_received(self, position: int, note: Note) -> None:
        """Remember the position of an outcome that the task has received, if it is the highest yet.

        Each `version=` of the code has its own highest position, because two versions may call the
        same steps in different orders.
        """
        if note.is_inserted:
            # Version 1 recorded "a" at 1 and "b" at 2, and version 2 inserts "x" between them. "x"
            # gets position 3, which must not make "b" look skipped.
            return
        highest_position = self._last_received_position_by_version.get(note.version, 0)
        if position > highest_position:
            self._last_received_position_by_version[note.version] = position

    def advance_and_find_later_returned(self, record: StepRecord) -> StepRecord | None:
        """Advance to a replayed record, and return the record that has overtaken it in this run.

        For example, "a" originally returned before "b", but this run has already received "b". For
        the record of "a", the result is the record of "b". It is None if the order is unchanged.
        """
        self.mark_position_received(record.position, record.note)
        if not record.is_required:  # Only required records have to keep their order.
            return None
        furthest = self._furthest_received_required
        if furthest is not None and furthest.position > record.position:
            return furthest
        self._furthest_received_required = record
        return None

    def consume_records(self, name: str) -> None:
        """Remove the records of a call that has ended: its failed tries, and then its outcome."""
        records = self._unreceived_by_name.get(name)
        while records:
            removed = records.popleft()
            if removed.kind is not RecordKind.FAILED_TRY:
                return  # That was the outcome. Any further records belong to the next call.

    def keep_for_next_call(self, step: RecordedStep) -> None:
        """Keep a recorded value that never reached the task, for the next call of its name.

        For example, `asyncio.timeout` cancels "pay" while its value is being recorded. If the task
        calls "pay" again, it gets that value. It need not call again, so the record is optional.
        """
        record = load_record(step)
        record.is_optional = True
        self._unreceived_by_name.setdefault(step.name, deque()).append(record)

    def take_uncalled_required_names(self) -> list[str]:
        """Remove the required records that this run has not called, and return their names.

        An `@app.task` continues after skipping records. Removing them prevents a second warning.
        """
        records = list(self.uncalled_required)  # Other threads may change the original.
        distinct_names = list(dict.fromkeys([record.name for record in records]))
        self.uncalled_required.clear()
        return distinct_names

    # ------------------------------------------------------------ the records of one name

    def next_record(self, name: str) -> StepRecord | None:
        """Return the first record of a name that this run has not received."""
        records = self._unreceived_by_name.get(name)
        return records[0] if records else None

    def has_record_to_replay(self, name: str) -> bool:
        """Return whether a name has a record that this run has not received."""
        return bool(self._unreceived_by_name.get(name))

    def has_result_to_replay(self, name: str) -> bool:
        """Return whether a recorded result of this name is still to be received."""
        records = self._unreceived_by_name.get(name)
        # A name's failures come first, so only its last record can be a result.
        return records[-1].is_completed if records else False

    # ------------------------------------------------------------ what lies ahead

    @property
    def _last_received_position(self) -> int:
        """The highest position of an outcome that this run has received, or 0."""
        return max(self._last_received_position_by_version.values(), default=0)

    def is_ahead(self, record: StepRecord) -> bool:
        """Return whether this run may still call a record: it has neither called nor skipped it.

        If "a", "b" and "c" are recorded, and this run has received only "b", then it has skipped
        "a", and "c" is ahead. Only the records of one `version=` are compared, because another
        version may call the same steps in another order.
        """
        last_received_position = self._last_received_position_by_version.get(record.note.version, 0)
        was_skipped = record.position < last_received_position
        return not (record.is_called or was_skipped)

    def older_code_records_ahead(self) -> list[StepRecord]:
        """Return the outcomes of older code that this run has not reached yet."""
        return [record for record in self._records.from_older_code if self.is_ahead(record)]

    def unfinished_steps_ahead(self) -> list[StepRecord]:
        """Return the records of unfinished steps that this run has not reached yet."""
        return self._not_yet_reached(self._records.unfinished_steps)

    def _not_yet_reached(self, records: list[StepRecord]) -> list[StepRecord]:
        """Return the uncalled records that lie after every outcome that this run has received."""
        last_received_position = self._last_received_position
        return [
            record
            for record in records
            if not record.is_called and record.position > last_received_position
        ]

    def did_earlier_run_get_further(self, *, has_open_operations: bool) -> bool:
        """Return whether an earlier run got further than this run has so far.

        Args:
            has_open_operations: Whether this run has called an operation that has not ended yet.
        """
        return (
            bool(self.uncalled_required)
            or bool(self.unfinished_steps_ahead())
            or bool(self.older_code_records_ahead())
            or self._has_skippable_outcome_ahead(has_open_operations=has_open_operations)
        )

    def _has_skippable_outcome_ahead(self, *, has_open_operations: bool) -> bool:
        """Return whether a record that a replay may skip, such as a nested step's, lies ahead."""
        if has_open_operations:
            return False  # The record may be nested in an open operation, rather than follow it.
        return bool(self._not_yet_reached(self._records.outcomes))

    def due_records(self, *, is_from_subtask: bool) -> Iterator[StepRecord]:
        """Yield the required records whose calls an `@app.durable` could be repeating right now.

        If "ship" was originally called after "pay" had returned, it is due once this run has
        received "pay".

        Args:
            is_from_subtask: True for the calls of subtasks, and False for the function's own calls.
        """
        if not self._records.is_strict:
            return  # An `@app.task` may skip recorded calls, so its next call is unknown.
        last_received_position = self._last_received_position
        candidates = self._uncalled_operation_records(is_from_subtask=is_from_subtask)
        if not is_from_subtask:
            candidates = islice(candidates, 1)  # The task's function makes one call at a time.
        for record in candidates:
            if record.note.called_after_position <= last_received_position:
                yield record

    def _uncalled_operation_records(self, *, is_from_subtask: bool) -> Iterator[StepRecord]:
        """Yield the uncalled required records of either the subtasks or the task's function."""
        for record in self.uncalled_required:
            is_of_operation = record.kind is not RecordKind.PATCH_MARKER
            if is_of_operation and record.note.is_from_subtask == is_from_subtask:
                yield record

    def next_value_of_each_name(self) -> Iterator[RecordedStep]:
        """For each name whose next call would get a recorded value, yield that value.

        A signal wait that has no record looks among these values, because other code may have
        recorded the same wait under another name.
        """
        for records in list(self._unreceived_by_name.values()):  # Other threads may add names.
            if not records:
                continue
            next_record = records[0]
            # An optional record may belong to code that no longer runs, such as a skipped `except`
            # block, so another wait must not take it.
            if next_record.is_completed and not next_record.is_optional:
                yield next_record.step

    def skipped_older_code_names(self, *, has_returned: bool) -> list[str]:
        """Return the names of the outcomes that older code recorded and this run skipped.

        Args:
            has_returned: Whether the task's function has returned. If so, every uncalled record was
                skipped. Until then, one that is still ahead may yet be called.
        """
        uncalled = [record for record in self._records.from_older_code if not record.is_called]
        return [record.name for record in uncalled if has_returned or not self.is_ahead(record)]
