"""The patches of a task that declares them. See docs/decisions/replays.md.

Each record lists the patches that its code declared, and the earlier results of `run.patched`. They
show, before the function is called, whether this code has the branches that the task has taken:

- A task on the new branch needs code that declares the patch, unless the patch was dropped.
- A task that is or may be on the old branch does not continue on code that has retired the patch.
"""

from enum import Enum, auto
from typing import Final, NamedTuple, override

from raftq.app.durable.code_changes.patch_answers import PatchAnswers, last_recorded_answer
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
"""A replay may skip a marker by calling the step that it names, so this makes a marker required."""
_NEXT_STAGE: Final = {PatchStage.ACTIVE: PatchStage.RETIRED, PatchStage.RETIRED: PatchStage.DROPPED}
"""DROPPED has no entry, because a task never needs code that declares a dropped patch."""


class _Branch(Enum):
    """The side of an `if run.patched(…)` that the records show a task to be on."""

    OLD = auto()
    NEW = auto()
    NOT_RECORDED = auto()


class MissingCode(NamedTuple):
    """Why this worker's code cannot continue a task, and which code can."""

    needed_code_description: str
    """What code must declare in `@app.durable` to continue the task."""
    reason: str


def missing_code(records: LoadedRecords, declared: PatchStages) -> MissingCode | None:
    """Return why code that declares these patches must not continue a task, or None if it may."""
    return _missing_new_branch(records, declared) or _missing_old_branch(records, declared)


def _missing_new_branch(records: LoadedRecords, declared: PatchStages) -> MissingCode | None:
    """Find a patch whose new branch the task has taken, and that this code does not declare."""
    for patch, recorded_stage in records.required_patches.items():
        if patch not in declared:
            # Code at the recorded stage has the new branch, and so has code at the next stage.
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
    """Return whether a call is recorded after the last operator override, or the task's start."""
    return any(record.position >= records.override_position for record in records.call_records)


def _why_deleted_branch_is_needed(
    records: LoadedRecords, patch: str, stage: PatchStage
) -> str | None:
    """Return why a task needs a patch's old branch although this code has deleted it, or None.

    Args:
        stage: How this code declares the patch.
    """
    if stage is PatchStage.ACTIVE:
        return None  # This code still has both branches.
    if _recorded_branch(records, patch) is _Branch.OLD:
        return f"the task has taken the old branch of {patch!r}"
    # Code that lacks a retired patch may be from before the patch, and have run the old branch.
    # Code that lacks a dropped patch is assumed to have run the new branch.
    if stage is PatchStage.RETIRED and may_need_old_branch(records, patch):
        return f"code without the patch {patch!r} has run the task"
    return None


def may_need_old_branch(records: LoadedRecords, patch: str) -> bool:
    """Return whether a task has taken the old branch of a patch, or may have taken it."""
    branch = _recorded_branch(records, patch)
    if branch is _Branch.NOT_RECORDED:
        # Code from before the patch runs the old branch without recording a `run.patched` call.
        return _was_run_by_code_without_patch(records, patch)
    return branch is _Branch.OLD


def _recorded_branch(records: LoadedRecords, patch: str) -> _Branch:
    """Return the branch of a patch that a task is on, according to its records."""
    answer = last_recorded_answer(records, patch)
    if answer is None:
        return _Branch.NOT_RECORDED
    is_answer_before_override = answer.position < records.override_position
    if is_answer_before_override and _was_run_by_code_without_patch_since_override(records, patch):
        return _Branch.OLD  # An operator has moved the task to code that has only the old branch.
    return _Branch.NEW if answer.took_new_branch else _Branch.OLD


def _was_run_by_code_without_patch(records: LoadedRecords, patch: str) -> bool:
    """Return whether code that did not declare a patch has recorded a call of the task."""
    return bool(_records_of_code_without_patch(records, patch))


def _was_run_by_code_without_patch_since_override(records: LoadedRecords, patch: str) -> bool:
    """Return whether code without a patch has recorded a call after the last operator override."""
    return any(
        record.position > records.override_position
        for record in _records_of_code_without_patch(records, patch)
    )


def _records_of_code_without_patch(records: LoadedRecords, patch: str) -> list[StepRecord]:
    """Return the records that were made by code that did not declare a patch."""
    # A step that is left unfinished repeatedly lists the declared patches only in its first record.
    # So if one unfinished record lists the patch, that counts for all records of the same step.
    steps_started_with_patch = {
        record.name for record in records.unfinished_steps if record.declares_patch(patch)
    }
    return [
        record
        for record in records.call_records
        if not (record.declares_patch(patch) or record.name in steps_started_with_patch)
    ]


def _is_retired_or_dropped(stage: PatchStage | None) -> bool:
    """Return whether code has deleted a patch's `if`, and kept only the new branch."""
    return stage in (PatchStage.RETIRED, PatchStage.DROPPED)


def _is_from_code_without_patch(record: StepRecord, patch: str) -> bool:
    """Return whether a record's code neither declared a patch nor called `run.patched` for it."""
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
        self._preset_patches_known_to_be_true()
        self._require_marker_if_retired()

    def _preset_patches_known_to_be_true(self) -> None:
        """Put the task on a patch's new branch without waiting for a call of `run.patched`.

        Code that has retired or dropped the patch has deleted the `if`, and kept the new branch.
        That is either this code, or code that ran the task before a rollback.
        """
        for patch, stage in self.declared.items():
            if _is_retired_or_dropped(stage) or self._took_new_branch_while_retired(patch):
                self.answers[patch] = True
                self._cursor.mark_patch_reached(patch)  # The replay need not call `run.patched`.

    def _took_new_branch_while_retired(self, patch: str) -> bool:
        """Return whether code that had retired or dropped a patch put the task on the new branch.

        For example, code with `retired_patches=["tax"]` starts the task, and is then rolled back to
        code with `patches=["tax"]`. The task must stay on the new branch.
        """
        was_retired_or_dropped = any(
            _is_retired_or_dropped(record.declared_patches.get(patch))
            for record in self._records.call_records
        )
        # An operator override may have moved the task to the old branch since then.
        return was_retired_or_dropped and _recorded_branch(self._records, patch) is _Branch.NEW

    def _require_marker_if_retired(self) -> None:
        """Let the next new operation record the marker of a retired patch, unless one exists.

        A marker is the record that the task is on a patch's new branch. It keeps code from before
        the patch from continuing the task. `run.patched` usually adds the marker, but code that has
        retired the patch no longer calls `run.patched`.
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
            self.answers[patch] = self._choose_branch(patch)
        return self.answers[patch]

    def _choose_branch(self, patch: str) -> bool:
        """Handle a run's first `run.patched(patch)`, and return True for the new branch.

        The task stays on the branch that an earlier run has taken. The first run that reaches the
        `if` takes the new branch, and records that in a marker.
        """
        self._cursor.mark_patch_reached(patch)
        recorded_branch = _recorded_branch(self._records, patch)
        if recorded_branch is not _Branch.NOT_RECORDED:
            return recorded_branch is _Branch.NEW
        # No earlier run has called `run.patched(patch)`, but one may have got past this line.
        if _was_run_by_code_without_patch(self._records, patch):
            if self._did_earlier_run_get_further():
                return False  # Code from before the patch had only the old branch.
        elif self._has_task_function_got_further_before():
            # The earlier code declared the patch too, so the `if` has been added or moved since.
            self._raise_divergence_for_new_patched_call(patch)
        self._patches_awaiting_marker.append(patch)
        return True

    def _has_task_function_got_further_before(self) -> bool:
        """Return whether the task's function itself got past the current line in an earlier run.

        Subtasks run concurrently with the function, so their calls do not show how far it has got.
        """
        records_to_replay = self._cursor.uncalled_required
        has_later_call = any(not record.note.is_from_subtask for record in records_to_replay)
        return has_later_call and self._attempt.is_in_task_function

    def _raise_divergence_for_new_patched_call(self, patch: str) -> None:
        """Raise InvalidStep, because an earlier run passed this line without calling `run.patched`.

        That run's code also declared the patch, so only that code can continue the task.
        """
        # `NewerCode` reads this when the run ends, and suspends the task for that code.
        self._state.needed_code_description = (
            f"code that declares patch {patch!r} without asking for it here"
        )
        self._state.raise_or_warn_divergence(  # A task with patches is strict, so this raises.
            f"an earlier run declared {patch!r}, but did not ask at this point"
        )

    @override
    def add_answers_and_queue_markers(self, operation: DurableOperation) -> None:
        """Put the declared patches and the results of `run.patched` into an operation's note.

        Before a new operation, also queue the markers, which record the new branches just taken.
        """
        # Even a replayed operation needs the note, because its cancellation can be a new record.
        operation.note.patches = dict(self.answers) or None
        operation.note.declared_patches = self.declared
        if operation.is_new and not operation.is_nested:  # A replay may not reach a nested call.
            # No replay may skip these markers. Workers of raftq 0.3.0 ignore `declared_patches`,
            # so only a marker stops such a worker if its code lacks the patch.
            self._queue_markers_before(operation, optional_if_replay_calls=_NAME_OF_NO_STEP)

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether a record may come from the old branch, while this run is on the new one.

        For example, the task takes the new branch of "tax", and is then rolled back to code without
        "tax". Any record of that code may come from the old branch.
        """
        if not record.note.is_from_durable_task:
            return False  # A replay does not check the records of an `@app.task`.
        return any(
            _is_from_code_without_patch(record, patch)
            for patch in self._patches_taken_before(record)
        )

    def _patches_taken_before(self, record: StepRecord) -> list[str]:
        """Return the patches whose new branch the task took before a record, and is still on."""
        markers = self._records.patch_markers  # A marker records when `run.patched` returned True.
        return [
            patch
            for patch, is_on_new_branch in self.answers.items()
            if is_on_new_branch and patch in markers and markers[patch].position < record.position
        ]
