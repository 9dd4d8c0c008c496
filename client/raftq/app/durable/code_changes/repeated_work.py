"""Keeps changed code from repeating or replacing work that other code has done or tried.

A replay may skip and reorder the records of older code, which has a lower `version=`, so only these
checks apply to them. A new operation is *inserted* if older code has already got beyond it.
"""

from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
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

    def check_and_mark_if_inserted(self, operation: DurableOperation) -> None:
        """Diverge if a new operation may redo what the task did before its code was changed.

        If the operation was inserted before recorded steps, this also sets `Note.is_inserted`.
        """
        has_records_to_compare = self._records.from_older_code or self._records.unfinished_steps
        if not has_records_to_compare:
            return  # This is the common case, in which none of the checks can find anything.
        self.check_unfinished_steps(f"reached the new step {operation.name!r}")
        self._diverge_if_renamed(operation)
        operation.note.is_inserted = self._did_older_code_get_beyond(operation)
        if operation.note.is_inserted:
            self._diverge_if_patch_is_undecidable()
            self._cursor.inserted_step_names.append(operation.name)

    def check_unfinished_steps(self, event: str) -> None:
        """Check that the run has not skipped a step that an earlier run began and did not finish.

        For example, "charge" failed, but may have charged the card, so nothing may replace it.

        Args:
            event: What the task has just done, such as "returned".
        """
        self._diverge_if_changed_code_skipped_unfinished_step(event)
        self._requeue_if_guessed_patch_skipped_unfinished_step()

    def _diverge_if_changed_code_skipped_unfinished_step(self, event: str) -> None:
        """Diverge if this run has not called a step that other code has left unfinished."""
        for record in self._records.unfinished_steps:
            if not record.is_called and self._patches.is_from_other_code(record):
                self._state.raise_or_warn_divergence(
                    f"the task {event} without calling the failed {record.name!r}"
                )

    def _requeue_if_guessed_patch_skipped_unfinished_step(self) -> None:
        """Replay with another answer of `run.patched`, if this one has skipped an unfinished step.

        The answer for an undeclared patch can be a guess. The other branch may call that step.
        """
        if self._patches.should_try_other_branch:
            has_chosen_other_answers = self._patches.start_next_trial_if_any()
            if has_chosen_other_answers:
                self._state.stop_and_raise(NEXT_TRIAL)

    def _diverge_if_renamed(self, operation: DurableOperation) -> None:
        """Diverge if a new operation would repeat the work of older code under another name.

        Version 1 recorded `run.step("pay", charge, 5)`. Version 2 calls that step "charge", which
        has no record, and so would charge again.
        """
        for record in self._records_under_former_name(operation):
            self._state.raise_or_warn_divergence(
                f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
            )

    def _records_under_former_name(self, operation: DurableOperation) -> list[StepRecord]:
        """Return the records of older code that may be a new operation under another name."""
        same_work = [
            record
            for record in self._records.from_older_code
            if _is_same_work(operation.note, record.note)
        ]
        # A task that has replayed this work, and now asks for it again, means to do it twice.
        is_repeated_on_purpose = any(record.is_called for record in same_work)
        if not is_repeated_on_purpose:
            return same_work
        # Older code may have done it twice too. Only a record that lies ahead can be that repeat.
        ahead = operation.older_code_records_ahead
        return [record for record in same_work if record in ahead and not record.is_called]

    def _did_older_code_get_beyond(self, operation: DurableOperation) -> bool:
        """Return whether older code has already begun steps that come after a new operation.

        For example, version 1 recorded "a" and "c", and version 2 inserts "b" between them.
        """
        if any(not record.is_called for record in operation.older_code_records_ahead):
            return True
        return self._are_unfinished_steps_of_older_code_ahead()

    def _are_unfinished_steps_of_older_code_ahead(self) -> bool:
        """Return whether this run has yet to reach the steps that older code left unfinished."""
        unfinished = self._unfinished_steps_of_older_code()
        has_caught_up = any(record.is_called for record in unfinished)
        if has_caught_up:
            return False
        return any(record in unfinished for record in self._cursor.unfinished_steps_ahead())

    def _unfinished_steps_of_older_code(self) -> set[StepRecord]:
        """Return the records of the unfinished steps that only older code has started.

        A step can have several such records, but only the first has a version. So steps are
        excluded by name.
        """
        unfinished = self._records.unfinished_steps
        names_of_current_code = {
            record.name for record in unfinished if not self._has_lower_version(record)
        }
        return {record for record in unfinished if record.name not in names_of_current_code}

    def _has_lower_version(self, record: StepRecord) -> bool:
        """Return whether a record has a lower `version=` than the code that replays it."""
        recorded_version = max(record.note.version, 1)  # A missing one reads as 0, and may be 1.
        return recorded_version < self._records.replay_version

    def _diverge_if_patch_is_undecidable(self) -> None:
        """Diverge if the run has passed a patch of which older code may have taken either branch.

        A step that is inserted after it could redo the work of the other branch.
        """
        if patch_name := self._patches.undecidable_patch_name:
            self._state.raise_or_warn_divergence(
                f"a lower version may have taken the other branch of {patch_name!r}"
            )

    def warn_if_recorded_step_was_replaced(self, *, has_returned: bool) -> None:
        """Warn if this code has both inserted a step and skipped one that older code recorded.

        The inserted step may be a replacement, in which case the work was done twice.

        Args:
            has_returned: Whether the task's function has returned, so that no more calls follow.
        """
        inserted_names = self._cursor.inserted_step_names
        if not inserted_names:
            return
        skipped_names = self._cursor.skipped_older_code_names(has_returned=has_returned)
        if skipped_names:
            self._attempt.warn(
                "steps_replaced",
                late=inserted_names[0],
                skipped=skipped_names[0],
                advice=_REPLACED_ADVICE,
            )


def _is_same_work(new: Note, old: Note) -> bool:
    """Return whether two spawns share a child, or two steps their function and arguments."""
    are_spawns = bool(new.children and old.children)
    if are_spawns:
        shared_children = spawn_digests.of_any_job(new) & spawn_digests.of_any_job(old)
        return bool(shared_children)
    if not new.function_digest:
        return False  # It is not a step, or its function is unknown.
    is_same_function = new.function_digest == old.function_digest
    return is_same_function and new.arguments_digest == old.arguments_digest
