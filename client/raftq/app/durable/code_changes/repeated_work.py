"""Keeps changed code from repeating or replacing work that other code has done or tried.

A replay may skip and reorder the records of older code, which has a lower `version=`, so only these
checks apply to them. A new operation is *inserted* if older code has already started later steps.
"""

from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches
from raftq.app.durable.records import spawn_digests
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import FIRST_VERSION, Note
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

    def check_for_repeat_and_mark_insertion(self, operation: DurableOperation) -> None:
        """Diverge if a new operation may redo what the task did before its code was changed.

        Also mark the operation as inserted if older code has already begun the steps after it.
        """
        has_records_to_compare = bool(
            self._records.from_older_code or self._records.unfinished_steps
        )
        if not has_records_to_compare:
            return  # This is the common case, in which none of the checks can find anything.
        self.stop_if_unfinished_step_skipped(f"reached the new step {operation.name!r}")
        self._diverge_if_recorded_under_other_name(operation)
        self._mark_if_inserted(operation)

    def stop_if_unfinished_step_skipped(self, event: str) -> None:
        """Stop a run that has skipped a step which an earlier run began and did not finish.

        For example, "charge" failed, but may have charged the card, so no other step may replace
        it. The skip can come from changed code, or from a wrong answer of `run.patched`.

        Args:
            event: What the task has just done, such as "returned".
        """
        self._diverge_if_changed_code_skipped_unfinished_step(event)
        self._requeue_if_patch_answer_skipped_unfinished_step()

    def _diverge_if_changed_code_skipped_unfinished_step(self, event: str) -> None:
        """Diverge if this run has not called a step that another deployment has left unfinished.

        Args:
            event: What the task has done instead, such as "returned".
        """
        for record in self._records.unfinished_steps:
            if not record.is_called and self._patches.may_be_from_other_code(record):
                self._state.raise_or_warn_divergence(
                    f"the task {event} without calling the failed {record.name!r}"
                )

    def _requeue_if_patch_answer_skipped_unfinished_step(self) -> None:
        """Stop the run and replay the task, if `run.patched` may have chosen the wrong branch.

        If a patch is not declared, raftq may not know which branch an earlier run took. If the
        chosen branch has skipped an unfinished step, the other branch may be the one that calls it.
        """
        if self._patches.should_try_other_branch:
            has_untried_answers = self._patches.store_next_trial_if_any()
            if has_untried_answers:
                self._state.stop_and_raise(NEXT_TRIAL)

    def _diverge_if_recorded_under_other_name(self, operation: DurableOperation) -> None:
        """Diverge if a new operation would repeat work that older code recorded by another name.

        Version 1 recorded `run.step("pay", charge, 5)`. Version 2 calls that step "charge", which
        has no record, and so would charge again.
        """
        for record in self._older_records_repeated_by(operation):
            self._state.raise_or_warn_divergence(
                f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
            )

    def _older_records_repeated_by(self, operation: DurableOperation) -> list[StepRecord]:
        """Return the records of older code whose work a new operation would repeat by mistake."""
        records_of_same_work = [
            record
            for record in self._records.from_older_code
            if _is_same_work(operation.note, record.note)
        ]
        has_replayed_same_work = any(record.is_called for record in records_of_same_work)
        if has_replayed_same_work:
            # This run has replayed the work, so it repeats it on purpose, as with a second
            # reminder. That is a mistake only if older code has recorded the second one too.
            return [
                record
                for record in _older_records_after(operation)
                if record in records_of_same_work
            ]
        return records_of_same_work

    def _mark_if_inserted(self, operation: DurableOperation) -> None:
        """Mark a new operation as inserted if older code has finished or begun a later step.

        For example, version 1 recorded "a" and "c", and version 2 inserts "b" between them.
        """
        has_later_outcomes = bool(_older_records_after(operation))
        operation.note.is_inserted = has_later_outcomes or self._is_older_unfinished_step_ahead()
        if operation.note.is_inserted:
            self._diverge_if_older_patch_answer_is_unknown()
            self._cursor.inserted_step_names.append(operation.name)

    def _is_older_unfinished_step_ahead(self) -> bool:
        """Return whether this run has yet to reach the steps that older code left unfinished."""
        older_steps = self._unfinished_steps_of_older_code()
        # Older code stopped at these steps, so this run catches up by calling any one of them.
        has_caught_up = any(step.is_called for step in older_steps)
        if has_caught_up:
            return False
        # This run may also have skipped the steps, in which case they are no longer ahead.
        return any(step in older_steps for step in self._cursor.unfinished_steps_ahead())

    def _unfinished_steps_of_older_code(self) -> set[StepRecord]:
        """Return the records of the unfinished steps that only older code has started."""
        records = self._records.unfinished_steps
        # To save space, a step that fails repeatedly stores its version in only one of its records.
        highest_version_by_name = {record.name: FIRST_VERSION for record in records}
        for record in records:
            if record.note.version > highest_version_by_name[record.name]:
                highest_version_by_name[record.name] = record.note.version
        this_version = self._records.replay_version
        return {record for record in records if highest_version_by_name[record.name] < this_version}

    def _diverge_if_older_patch_answer_is_unknown(self) -> None:
        """Diverge at an inserted step if the branch that older code took at a patch is unknown.

        Older code may have taken the `else` of an `if run.patched(…)`, while this run took the
        `if`. The inserted step could then redo work that was already done in the `else`.
        """
        patch_with_unknown_branch = self._patches.patch_with_unknown_branch
        if patch_with_unknown_branch != "":
            self._state.raise_or_warn_divergence(
                f"a lower version may have taken the other branch of {patch_with_unknown_branch!r}"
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


def _older_records_after(operation: DurableOperation) -> list[StepRecord]:
    """Return the outcomes that older code recorded beyond the place of a new operation."""
    # The list dates from the operation's call, and a subtask may have called some records since.
    return [record for record in operation.older_records_ahead_at_call if not record.is_called]


def _is_same_work(new: Note, old: Note) -> bool:
    """Return whether the notes of two operations describe the same work.

    Two spawns must have a child in common. Two steps must have the same function and arguments.
    """
    are_spawns = bool(new.children and old.children)
    if are_spawns:
        shared_children = spawn_digests.of_any_job(new) & spawn_digests.of_any_job(old)
        return bool(shared_children)
    if not new.function_digest:
        return False  # The new operation is not a step, or its function is unknown.
    is_same_function = new.function_digest == old.function_digest
    return is_same_function and new.arguments_digest == old.arguments_digest
