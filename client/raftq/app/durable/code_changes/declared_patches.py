"""The patches of a task that declares them. See docs/decisions/replays.md.

Each record has the stages that its code declared, and the answers that preceded it. Those decide,
before the function is called, whether this code has the branches that the task has taken:

- A task on the new branch needs code that declares the patch, unless that was dropped.
- A task that is or may be on the old branch does not continue on code that has retired the patch.
"""

from typing import Final, NamedTuple, override

from raftq.app.durable.code_changes.patch_answers import (
    PatchAnswers,
    has_call_of_task_function,
    last_recorded_answer,
)
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import PatchStage, PatchStages
from raftq.client.arguments.error_messages import did_you_mean

_NAME_OF_NO_STEP: Final = "\0"
_NEXT_STAGE: Final = {PatchStage.ACTIVE: PatchStage.RETIRED, PatchStage.RETIRED: PatchStage.DROPPED}
"""Later code may omit a dropped patch, so that stage is never missing."""


class MissingCode(NamedTuple):
    """Why this worker's code cannot continue a task, and which code can."""

    needed_code_description: str
    """The declaration that resumes the task."""
    reason: str


def missing_code(records: LoadedRecords, declared: PatchStages) -> MissingCode | None:
    """Return why code that declares these patches must not continue a task, or None if it may."""
    return _missing_new_branch(records, declared) or _missing_old_branch(records, declared)


def _missing_new_branch(records: LoadedRecords, declared: PatchStages) -> MissingCode | None:
    """Find a patch whose new branch the task has taken, and that this code does not declare."""
    for patch, recorded_stage in records.required_patches.items():
        if patch not in declared:
            # Suggest the code that made the record, or its successor, which has the new branch too.
            keywords = f"{recorded_stage.keyword} or {_NEXT_STAGE[recorded_stage].keyword}"
            return MissingCode(
                f"patch {patch!r} in {keywords}",
                reason=f"the task has the patch {patch!r}, which this code lacks",
            )
    return None


def _missing_old_branch(records: LoadedRecords, declared: PatchStages) -> MissingCode | None:
    """Find a patch whose old branch the task needs, although this code has deleted that branch."""
    if not _has_calls_since_operator_override(records):
        return None  # The task is new, or an operator has just let any code continue it.
    for patch, stage in declared.items():
        if reason := _why_deleted_branch_is_needed(records, patch, stage):
            return MissingCode(f"patch {patch!r} in patches, with its old branch", reason=reason)
    return None


def _has_calls_since_operator_override(records: LoadedRecords) -> bool:
    """Return whether a call is recorded after the last operator override, or at all without one."""
    return any(record.position >= records.override_position for record in records.call_records)


def _why_deleted_branch_is_needed(
    records: LoadedRecords, patch: str, stage: PatchStage
) -> str | None:
    """Return why a task needs an old branch that code at this stage has deleted, or None."""
    if stage is PatchStage.ACTIVE:
        return None  # The code still has both branches.
    if _known_answer(records, patch) is False:
        return f"the task has taken the old branch of {patch!r}"
    if stage is PatchStage.DROPPED:
        return None  # Dropping a patch declares that code without it has the new branch too.
    if may_need_old_branch(records, patch):
        return f"code without the patch {patch!r} has run the task"
    return None


def may_need_old_branch(records: LoadedRecords, patch: str) -> bool:
    """Return whether a task has taken the old branch of a patch, or may have taken it."""
    took_new_branch = _known_answer(records, patch)
    if took_new_branch is not None:
        return not took_new_branch
    # Code from before the patch never calls `run.patched`, so it runs the old branch unrecorded.
    return _has_run_without_patch(records, patch)


def _known_answer(records: LoadedRecords, patch: str) -> bool | None:
    """Return whether a task is on a patch's new branch, or None if `run.patched` has no record."""
    recorded = last_recorded_answer(records, patch)
    if recorded is None:
        return None
    is_before_override = recorded.position < records.override_position
    if is_before_override and _has_run_without_patch_since_override(records, patch):
        return False  # An operator has moved the task to code that has only the old branch.
    return recorded.took_new_branch


def _has_run_without_patch(records: LoadedRecords, patch: str) -> bool:
    """Return whether code that did not declare a patch has recorded a call of the task."""
    return bool(_records_of_code_without_patch(records, patch))


def _has_run_without_patch_since_override(records: LoadedRecords, patch: str) -> bool:
    """Return whether code without a patch has recorded a call after the last operator override."""
    return any(
        record.position > records.override_position
        for record in _records_of_code_without_patch(records, patch)
    )


def _records_of_code_without_patch(records: LoadedRecords, patch: str) -> list[StepRecord]:
    """Return the records that were made by code that did not declare a patch."""
    # If "charge" is left unfinished three times, only the first record lists the declared patches.
    # The other two must not be mistaken for records of code without the patch.
    steps_started_with_patch = {
        record.name for record in records.unfinished_steps if record.declares_patch(patch)
    }
    return [
        record
        for record in records.call_records
        if not record.declares_patch(patch) and record.name not in steps_started_with_patch
    ]


def _has_only_new_branch(stage: PatchStage | None) -> bool:
    """Return whether code at this stage has deleted a patch's `if`. None means undeclared."""
    return stage in (PatchStage.RETIRED, PatchStage.DROPPED)


def _was_unknown_to_code_of(record: StepRecord, patch: str) -> bool:
    """Return whether the code that made a record had neither declared a patch nor asked for it."""
    return patch not in record.patch_answers and not record.declares_patch(patch)


class DeclaredPatches(PatchAnswers):
    """Answers `run.patched` for a task that lists its patches in `@app.durable`.

    Args:
        stages: Whether this code declares each patch as active, retired or dropped.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        outbox: RecordOutbox,
        state: RunState,
        stages: PatchStages,
    ) -> None:
        super().__init__(attempt, calls, records, cursor, outbox)
        self._state: Final = state
        self.declared = dict(stages)
        self._take_new_branches_without_asking()
        self._require_marker_if_retired()

    def _take_new_branches_without_asking(self) -> None:
        """Answer True for the patches that do not depend on a call of `run.patched`."""
        for patch, stage in self.declared.items():
            if _has_only_new_branch(stage) or self._was_taken_without_asking(patch):
                self.answers[patch] = True
                self._cursor.mark_patch_reached(patch)

    def _was_taken_without_asking(self, patch: str) -> bool:
        """Return whether the task is on a patch's new branch through code that had no `if` for it.

        For example, code with `retired_patches=["tax"]` starts the task, and is rolled back to code
        with `patches=["tax"]`. Even the records before that code's `if` have the answer True.
        """
        has_run_without_if = any(
            _has_only_new_branch(record.declared_patches.get(patch))
            for record in self._records.call_records
        )
        # The answer is False if an operator has since moved the task to code without the patch.
        return has_run_without_if and _known_answer(self._records, patch) is True

    def _require_marker_if_retired(self) -> None:
        """Let the next new operation record the marker of a retired patch, unless one exists.

        Code that has retired a patch never calls `run.patched`, but the task still needs a marker,
        which keeps code from before the patch from continuing it.
        """
        retired = [patch for patch, stage in self.declared.items() if stage is PatchStage.RETIRED]
        has_marker = any(patch in self._records.patch_markers for patch in retired)
        if retired and not has_marker:
            # One marker suffices, because its note lists the answers of all patches.
            self._patches_awaiting_marker.append(retired[-1])

    @override
    def answer(self, patch: str) -> bool:
        """Return the result of `run.patched`, which the first call decides for the whole run."""
        if patch not in self.declared:
            raise InvalidStep(
                f"a task that declares patches must declare all of them, so add {patch!r} to "
                f"@app.durable(patches=[…]) and retry the task{did_you_mean(patch, self.declared)}"
            )
        if patch not in self.answers:
            self.answers[patch] = self._enter_patch(patch)
        return self.answers[patch]

    def _enter_patch(self, patch: str) -> bool:
        """Handle a run's first `run.patched` for a patch, and return True for the new branch."""
        self._cursor.mark_patch_reached(patch)
        if (known_answer := _known_answer(self._records, patch)) is not None:
            return known_answer
        if _has_run_without_patch(self._records, patch):
            if self._did_earlier_run_get_further():
                return False  # Code from before the patch has passed this point, on the old branch.
        else:
            self._diverge_if_earlier_run_did_not_ask(patch)
        self._patches_awaiting_marker.append(patch)
        return True

    def _diverge_if_earlier_run_did_not_ask(self, patch: str) -> None:
        """Diverge if an earlier run declared a patch, but got past here without `run.patched`.

        This is called for a patch that all earlier runs have declared, and that has no recorded
        answer. So if one of them got further than this run, its code lacked the `if` at this point.
        """
        did_function_get_further = has_call_of_task_function(self._cursor.uncalled_required)
        if did_function_get_further and self._attempt.is_in_task_function:
            self._state.needed_code_description = (
                f"code that declares patch {patch!r} without asking for it here"
            )
            self._state.raise_or_warn_divergence(
                f"an earlier run declared {patch!r}, but did not ask at this point"
            )

    @override
    def record_answers_with(self, operation: DurableOperation) -> None:
        """Put the patches and their answers into an operation's note, and queue any new markers."""
        # A replayed operation needs these too, because its cancellation can be a new record.
        operation.note.patches = dict(self.answers) or None
        operation.note.declared_patches = self.declared
        if operation.is_new and not operation.is_nested:  # A replay may skip a nested operation.
            # Workers of 0.3.0 ignore declarations. If a real step implied the marker, they could
            # call that step and continue the task without the patch.
            self._queue_markers_before(operation, skippable_at_step=_NAME_OF_NO_STEP)

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether a record was made during a rollback to code without one of the patches.

        For example, the task took the new branch of "tax" while that was still undeclared, so
        nothing kept code without "tax" from continuing it. That code may have run the old branch.
        """
        is_from_durable_task = record.note.version > 0  # Records of `@app.task` are not checked.
        return is_from_durable_task and any(
            _was_unknown_to_code_of(record, patch) for patch in self._patches_taken_before(record)
        )

    def _patches_taken_before(self, record: StepRecord) -> list[str]:
        """Return the patches that are True in this run, and whose markers precede a record."""
        markers = self._records.patch_markers
        return [
            patch
            for patch, is_true in self.answers.items()
            if is_true and patch in markers and markers[patch].position < record.position
        ]
