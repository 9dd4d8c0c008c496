"""Keeps changed code from repeating or replacing work that other code has done or tried.

A replay may skip and reorder the records of a lower version, so only these checks apply to them. A
new operation is *late* if a lower version has already passed its place in the code.
"""

from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState

_REPLACED_ADVICE: Final = (
    "if the late step replaces a skipped one, that work was done twice; declare such a change with "
    "patches=[…] and run.patched, or run.options(formerly=…), and check it with `raftq replay`"
)


class RepeatedWorkGuard:
    """Stops changed code before it repeats recorded work, or skips a step that was started."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        records: LoadedRecords,
        cursor: ReplayCursor,
        patches: Patches,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._records: Final = records
        self._cursor: Final = cursor
        self._patches: Final = patches

    def check_new_operation(self, operation: DurableOperation) -> None:
        """Diverge if an operation without a record would repeat or replace other code's work.

        This also sets `Note.is_inserted` if a lower version has already passed its place in the code.
        """
        if self._records.from_older_code or self._records.unfinished_steps:
            self.check_unfinished_steps(f"reached the new step {operation.name!r}")
            self._diverge_if_renamed(operation)
            self._mark_late_or_diverge(operation)

    def check_unfinished_steps(self, event: str) -> None:
        """Stop the run if it has skipped a step that other code began and did not finish.

        Other code called "charge", which failed, but may have charged the card. A run that skips
        it diverges. If the answer of an undeclared patch was a guess, and may have caused the skip,
        the task is requeued to try the other answer.

        Args:
            event: What the task has just done, such as "returned".
        """
        for record in self._records.unfinished_steps:
            if not record.is_called and self._patches.is_from_other_code(record):
                self._state.raise_or_warn_divergence(
                    f"the task {event} without calling the failed {record.name!r}"
                )
        if self._patches.has_missed_unfinished_steps and self._patches.start_next_trial():
            self._state.stop_and_unwind(NEXT_TRIAL)

    def _diverge_if_renamed(self, operation: DurableOperation) -> None:
        """Diverge if a new operation would repeat a lower version's work under another name.

        Version 1 recorded `run.step("pay", charge, 5)`. Version 2 calls that step "charge", which
        has no record, and so would charge again.
        """
        same_work = [
            record
            for record in self._records.from_older_code
            if _is_same_work(operation.note, record.note)
        ]
        # If this run has replayed such a record and now makes the call again, it means to repeat
        # the work. Then only a record that still lies ahead can be this step under its old name.
        is_repeated_on_purpose = any(record.is_called for record in same_work)
        for record in same_work:
            is_still_ahead = record in operation.older_code_records_ahead and not record.is_called
            if is_still_ahead or not is_repeated_on_purpose:
                self._state.raise_or_warn_divergence(
                    f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
                )

    def _mark_late_or_diverge(self, operation: DurableOperation) -> None:
        """Mark a new operation as late if a lower version has already passed its place.

        Version 1 recorded "a" and "c". Version 2 inserts "b" between them, so "b" is late. The
        replay diverges if "b" follows a patch of which version 1 may have taken the other branch.
        """
        precedes_outcomes = any(
            not record.is_called for record in operation.older_code_records_ahead
        )
        operation.note.is_inserted = precedes_outcomes or self._precedes_older_unfinished_steps()
        if operation.note.is_inserted:
            if patch := self._patches.undecidable_patch_name:
                self._state.raise_or_warn_divergence(
                    f"a lower version may have taken the other branch of {patch!r}"
                )
            self._cursor.inserted_step_names.append(operation.name)

    def _precedes_older_unfinished_steps(self) -> bool:
        """Return whether this run has yet to reach the unfinished steps of a lower version.

        Once it has called any of them again, it has caught up with that version.
        """
        # A step can have several such records, but only the first has a version, so group them
        # by name. A missing version reads as 0, and may have been 1.
        unfinished, version = self._records.unfinished_steps, self._records.replay_version
        names_of_this_version = {
            step.name for step in unfinished if max(step.note.version, 1) >= version
        }
        older_steps = {step for step in unfinished if step.name not in names_of_this_version}
        if any(step.is_called for step in older_steps):
            return False
        return not older_steps.isdisjoint(self._cursor.unfinished_steps_ahead())

    def warn_if_replaced(self, *, has_returned: bool) -> None:
        """Warn if this code has both inserted a step and skipped one that a lower version recorded.

        The inserted step may be a replacement, in which case the work was done twice.

        Args:
            has_returned: Whether the task's function has returned, so that no more calls follow.
        """
        late = self._cursor.inserted_step_names
        if late and (skipped := self._cursor.skipped_older_code_names(has_returned=has_returned)):
            self._attempt.warn(
                "steps_replaced", late=late[0], skipped=skipped[0], advice=_REPLACED_ADVICE
            )


def _is_same_work(new: Note, old: Note) -> bool:
    """Return whether two spawns share a child, or two steps their function and arguments."""
    if new.children and old.children:
        return not spawn_digests.of_any_job(new).isdisjoint(spawn_digests.of_any_job(old))
    return bool(new.function_digest) and (new.function_digest, new.arguments_digest) == (
        old.function_digest,
        old.arguments_digest,
    )
