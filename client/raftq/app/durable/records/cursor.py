"""How far the current run has got through the records of earlier runs.

A record is *called* once the run has repeated the call that made it, and *received* once that call
has returned. Between the two, an async operation waits for its turn.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final

from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import RecordKind, StepRecord, load_record
from raftq.protocol.steps import RecordedStep


class ReplayCursor:
    """Tracks which records this run has called and received, and which still lie ahead of it."""

    def __init__(self, records: LoadedRecords) -> None:
        self._records: Final = records
        self.rewind()

    def rewind(self) -> None:
        """Move to the first record, after the records have been loaded."""
        records = self._records
        self._unreceived = {name: deque(calls) for name, calls in records.by_name.items()}
        """By name, the records that this run has not received yet."""
        self._received_by_version: dict[int, int] = {}
        """By the version that recorded it, the highest position that this run has received."""
        self._furthest_required: StepRecord | None = None
        """Of the required records that this run has received, the one with the highest position."""
        self.uncalled_required = {record: None for record in records.outcomes if record.is_required}
        """The required records that this run has not called yet, in order."""
        self.inserted_step_names = [
            record.name for record in records.outcomes if record.note.is_inserted
        ]
        """The operations that were inserted at a point that a lower version had passed."""

    # ------------------------------------------------------------ moving the cursor

    def match_call(self, name: str) -> tuple[StepRecord | None, list[StepRecord]]:
        """Find the records for the next call of a name, and mark them as called.

        Returns:
            The outcome, or None if the call is new, and the step's own retries that preceded it.
        """
        retries: list[StepRecord] = []
        self.mark_name_reached(name)
        for record in self._unreceived.get(name, ()):
            self._mark_called(record)
            if record.kind is not RecordKind.FAILED_TRY:
                return record, retries
            retries.append(record)
        return None, retries

    def mark_name_reached(self, name: str) -> None:
        """Mark the records as called that a call of `name` passes, other than its outcomes.

        - The records of that step's unfinished runs, for example after a worker was stopped.
        - The markers of patches that lead to that step. If `if run.patched("tax"):` has been
          deleted above the step "add-tax", calling the step still counts as passing the marker.
        """
        for record in self._records.unfinished_steps:
            if record.name == name:
                record.is_called = True
        for marker in self._records.patch_markers.values():
            leads_to_this_call = marker.note.implied_by_step == name
            if leads_to_this_call and marker.note.version <= self._records.replay_version:
                self._mark_called(marker)

    def mark_patch_reached(self, patch: str) -> None:
        """Mark the marker of a patch as called, if the task has one."""
        if marker := self._records.patch_markers.get(patch):
            self._mark_called(marker)

    def _mark_called(self, record: StepRecord) -> None:
        record.is_called = True
        self.uncalled_required.pop(record, None)

    def on_received(self, position: int, note: Note) -> None:
        """Advance the cursor to the position of an outcome that the task has received.

        A late step does not advance it. If version 1 recorded "a" at 1 and "b" at 2, and version 2
        inserts "x" between them, "x" gets position 3 although "b" still lies ahead.
        """
        if not note.is_inserted and position > self._received_by_version.get(note.version, 0):
            self._received_by_version[note.version] = position

    def receive(self, record: StepRecord) -> StepRecord | None:
        """Advance the cursor to a replayed record, and return any record that has overtaken it.

        If "a" originally returned before "b", but this run has already received "b", then receiving
        "a" returns the record of "b". The usual result is None. Only required records are compared.

        Returns:
            A required record that originally came after this one but has already been received, or
            None if there is none, or if the order of this record does not matter.
        """
        self.on_received(record.position, record.note)
        if not record.is_required:
            return None
        furthest = self._furthest_required
        if furthest is not None and furthest.position > record.position:
            return furthest
        self._furthest_required = record
        return None

    def consume_records(self, name: str) -> None:
        """Drop the records that `match_call` returned, so that the next call gets the next ones."""
        records = self._unreceived.get(name)
        while records:  # Drop the step's own retries, and the one outcome after them.
            if records.popleft().kind is not RecordKind.FAILED_TRY:
                return

    def keep_for_next_call(self, step: RecordedStep) -> None:
        """Keep a recorded value that never reached the task, for the next call of its name.

        For example, `asyncio.timeout` cancels "pay" while its value is being recorded. If the task
        calls "pay" again, it gets that value. It need not call again, so the record is optional.
        """
        record = load_record(step)
        record.is_optional = True
        self._unreceived.setdefault(step.name, deque()).append(record)

    def take_uncalled_required_names(self) -> list[str]:
        """Return the names of the required records that this run has not called, only once.

        They are no longer expected afterwards, so a task that continues is not reported for them
        again.
        """
        names = list(dict.fromkeys([record.name for record in list(self.uncalled_required)]))
        self.uncalled_required.clear()
        return names

    # ------------------------------------------------------------ the records of one name

    def next_record(self, name: str) -> StepRecord | None:
        """Return the first record of a name that this run has not received."""
        records = self._unreceived.get(name)
        return records[0] if records else None

    def has_record_to_replay(self, name: str) -> bool:
        """Return whether a name has a record that this run has not received."""
        return bool(self._unreceived.get(name))

    def has_result_to_replay(self, name: str) -> bool:
        """Return whether a recorded result of this name is still to be received."""
        records = self._unreceived.get(name)
        # A name's failures come first, so only its last record can be a result.
        return records[-1].is_completed if records else False

    # ------------------------------------------------------------ what lies ahead

    @property
    def _highest_received(self) -> int:
        return max(self._received_by_version.values(), default=0)

    def is_ahead(self, record: StepRecord) -> bool:
        """Return whether this run has yet to reach the call that made a record.

        If version 1 recorded "a", "b" and "c", and this run has received only "b", then "c" is
        ahead and "a" was skipped. Only outcomes of the record's own version show that it was
        skipped.
        """
        received = self._received_by_version.get(record.note.version, 0)
        return not record.is_called and record.position >= received

    def older_code_records_ahead(self) -> list[StepRecord]:
        """Return the outcomes of lower versions that this run has not got to yet."""
        return [record for record in self._records.from_older_code if self.is_ahead(record)]

    def unfinished_steps_ahead(self) -> list[StepRecord]:
        """Return the records of unfinished steps that this run has not got to yet."""
        return self._uncalled_ahead(self._records.unfinished_steps)

    def _uncalled_ahead(self, records: list[StepRecord]) -> list[StepRecord]:
        """Return the uncalled records that follow every outcome that this run has received."""
        received = self._highest_received
        return [record for record in records if not record.is_called and record.position > received]

    def did_earlier_run_get_further(self, *, has_open_operations: bool) -> bool:
        """Return whether an earlier run got further than this run has so far.

        Args:
            has_open_operations: Whether this run has called an operation that has not ended yet.
        """
        if (
            self.uncalled_required
            or self.unfinished_steps_ahead()
            or self.older_code_records_ahead()
        ):
            return True
        # What remains are records that a replay may skip, such as a step inside another step. They
        # prove nothing while an operation is open, because they may belong to it or its handler.
        if has_open_operations:
            return False
        return bool(self._uncalled_ahead(self._records.outcomes))

    def due_records(self, *, is_from_subtask: bool) -> Iterator[StepRecord]:
        """Yield the required records whose calls a strict task could be repeating right now.

        If "ship" was originally called after "pay" had returned, it is due once this run has
        received "pay". Several branches can each have a record due, and the function itself at most
        one.

        Args:
            is_from_subtask: True for the calls of asyncio tasks that the function has started, and False
                for those of the function itself.
        """
        if not self._records.replay_version:
            return  # The task is not strict.
        received = self._highest_received
        for record in self.uncalled_required:
            if (
                record.kind is RecordKind.PATCH_MARKER
                or record.note.is_from_subtask != is_from_subtask
            ):
                continue
            if record.note.called_after_position <= received:
                yield record
            if not is_from_subtask:
                return  # The function makes one call at a time, so only its first can be due.

    def unreceived_results(self) -> Iterator[RecordedStep]:
        """Yield the results that the next call of each name would get, except optional ones.

        A signal wait without a record searches them for one that was recorded under another name.
        """
        for records in list(self._unreceived.values()):
            if records and records[0].is_completed and not records[0].is_optional:
                yield records[0].step

    def skipped_older_code_names(self, *, has_returned: bool) -> list[str]:
        """Return the names of the outcomes that a lower version recorded and this run skipped.

        Args:
            has_returned: Whether the task's function has returned. If so, every uncalled record was
                skipped. Until then, one that is still ahead may yet be called.
        """
        uncalled = [record for record in self._records.from_older_code if not record.is_called]
        return [record.name for record in uncalled if has_returned or not self.is_ahead(record)]
