"""The patches of a task that does not declare them, whose branches are found by trials.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted. If such
code may have passed the patch, its answer is a *guess*, because only a replay of that code's
records shows which branch it has taken. If the replay diverges, the task is requeued for a *trial*
with some guesses inverted, until one combination reproduces the records. If none does, a last trial
uses the original guesses again. That replay decides, because each may run on other code.
"""

from typing import Final, override

from raftq.app.durable.code_changes.patch_answers import (
    PatchAnswers,
    RecordedAnswer,
    has_call_of_task_function,
    last_recorded_answer,
)
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records import notes
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import NOTE_BYTES_MAX
from raftq.protocol.steps import PATCH_PREFIX, FailedStep

_INVERTED_GUESSES_MAX: Final = 6
"""Trials invert only this many of the latest guesses, which bounds the number of replays."""
_TRIAL_TEXT: Final = "the records did not match one branch of a patch, so the other was replayed"


class UndeclaredPatches(PatchAnswers):
    """Answers `run.patched` from the records, and tries other answers if the replay diverges.

    A *trial* is a replay with some answers inverted. Only *guesses* are inverted: the answers of
    patches that code without them may have passed, on a branch that no record states.
    """

    def __init__(
        self,
        attempt: DurableAttempt,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        outbox: RecordOutbox,
    ) -> None:
        super().__init__(attempt, calls, records, cursor, outbox)
        self._guessed_patches: Final[list[str]] = []
        """The patches whose answers this run has guessed, in order."""
        self._unfinished_steps_per_guess: Final[list[list[StepRecord]]] = []
        """For each guess without a recorded answer, the unfinished steps that lay ahead of it. The
        right branch calls one of them."""
        self._last_outcome_position: Final = max(
            [record.position for record in records.outcomes], default=0
        )
        trial_answers = self._stored_trial_answers()
        self.is_in_trial: Final = trial_answers is not None
        """Whether an earlier replay has failed, and has chosen answers for this run to try."""
        self._inverted_answers: Final = trial_answers or {}
        """By patch, the answers that replace the guesses in this run."""
        self._is_last_trial: Final = self.is_in_trial and not self._inverted_answers
        """Whether all inversions have failed, so that this run uses the original guesses again."""

    def _stored_trial_answers(self) -> dict[str, bool] | None:
        """Return the answers that a failed replay has stored for this run to try, if any."""
        record = self._records.patch_trial
        if record is None:
            return None
        last_outcome_position_when_stored = record.note.called_after_position
        if last_outcome_position_when_stored != self._last_outcome_position:
            return None  # The task has made progress since, so those trials have finished.
        return record.note.patches

    # ------------------------------------------------------------ answering

    @override
    def answer(self, patch: str) -> bool:
        """Return the result of `run.patched`, which the first call decides for the whole run."""
        patch = self._attempt.secrets.text(patch)  # The name is stored, so mask any secrets in it.
        if patch not in self.answers:
            self._raise_if_note_has_no_space_for(patch)
            self.answers[patch] = self._enter_patch(patch)
        return self.answers[patch]

    def _raise_if_note_has_no_space_for(self, patch: str) -> None:
        """Raise InvalidStep if one more answer would make the notes of records too large."""
        if len(notes.encode({**self.answers, patch: True})) > NOTE_BYTES_MAX:
            raise InvalidStep(
                f"the names of the task's patches exceed {NOTE_BYTES_MAX} bytes; delete "
                "old patches, and use one name for all iterations of a loop"
            )

    def _enter_patch(self, patch: str) -> bool:
        """Handle a run's first `run.patched` for a patch, and return True for the new branch."""
        recorded = last_recorded_answer(self._records, patch)
        self._cursor.mark_patch_reached(patch)
        if recorded is not None and self._has_operator_overridden(recorded):
            return False  # The task has moved to older code, which has only the old branch.
        self._remember_if_branch_is_in_doubt(patch, recorded)
        if recorded is None:
            answer = self._take_new_branch_unless_passed(patch)
        else:
            answer = recorded.took_new_branch
        if patch in self._guessed_patches:  # A trial may replace a guess with its opposite.
            return self._inverted_answers.get(patch, answer)
        return answer

    def _has_operator_overridden(self, answer: RecordedAnswer) -> bool:
        """Return whether an operator let older code continue after an answer, and that code did."""
        override_position = self._records.override_position
        is_override_after_answer = override_position > answer.position
        has_outcome_after_override = self._last_outcome_position > override_position
        return is_override_after_answer and has_outcome_after_override

    def _take_new_branch_unless_passed(self, patch: str) -> bool:
        """Choose the branch of a patch without a recorded answer, and return True for the new."""
        if self._did_earlier_run_get_further():
            return False  # That run has passed this point without the patch.
        self._patches_awaiting_marker.append(patch)
        return True

    def _remember_if_branch_is_in_doubt(self, patch: str, recorded: RecordedAnswer | None) -> None:
        """Remember a patch if code without its `if` may have passed it, on an unknown branch."""
        older_code_records = self._cursor.older_code_records_ahead()
        if not older_code_records:
            self._remember_if_guessed(patch, recorded)
        elif recorded is not None and _did_older_code_take_over(recorded, older_code_records):
            # A trial cannot find the branch. A replay does not check the records of older code, so
            # the wrong answer would run its steps instead of diverging.
            self.undecidable_patch_name = patch

    def _remember_if_guessed(self, patch: str, recorded: RecordedAnswer | None) -> None:
        """Let trials invert a patch's answer if a record that is still to be replayed lacks it.

        Code that calls `run.patched` stores the answer in every later record. A later record
        without it may come from code before the patch, or from code that has deleted the `if`.
        """
        last_answer_position = 0 if recorded is None else recorded.position
        unfinished_steps = self._cursor.unfinished_steps_ahead()
        records_to_replay = (*self._cursor.uncalled_required, *unfinished_steps)
        if any(record.position > last_answer_position for record in records_to_replay):
            self._guessed_patches.append(patch)
            if recorded is None and unfinished_steps:
                # No answer shows the branch, but the right one calls one of these steps again.
                self._unfinished_steps_per_guess.append(unfinished_steps)

    @override
    def record_answers_with(self, operation: DurableOperation) -> None:
        """Put the results of `run.patched` into a new operation's note, and queue new markers."""
        if not self.answers:
            return  # The task has not called `run.patched`.
        if operation.is_new and not operation.is_nested:  # A replay may skip a nested operation.
            operation.note.patches = dict(self.answers)
            # Later code may delete the `if`. Its call of this operation then stands for the patch.
            self._queue_markers_before(operation, skippable_at_step=operation.name)

    # ------------------------------------------------------------ trials

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether an answer of this run is a guess that another replay may still invert.

        While that is so, any record may come from the other branch, so `record` is not examined.
        """
        return self._has_guessed and not self._is_last_trial

    @property
    def _has_guessed(self) -> bool:
        """Whether a result of `run.patched` in this run is a guess, which may be wrong."""
        return bool(self._guessed_patches)

    @property
    def should_try_other_branch(self) -> bool:
        """Whether a guessed branch seems wrong, because it skips what an earlier run has started.

        For example, an earlier run left "charge" unfinished, and this branch has not called it.
        """
        if self._is_last_trial:
            return False  # All other branches have been tried.
        return any(_is_none_called(steps) for steps in self._unfinished_steps_per_guess)

    def advance_trials(self) -> bool:
        """Store the answers for the next replay to try, or return False if there are none."""
        if self._is_last_trial:
            # No answers match the records. Clear the trial, so that newer code starts afresh.
            self._store_trial(inverted_answers=None)
            return False
        if not self._has_guessed:
            return False  # There is no answer to invert.
        self._store_trial(inverted_answers=self._next_inverted_answers())
        return True

    def _next_inverted_answers(self) -> dict[str, bool]:
        """Return the next combination of inverted guesses, or {} if all have been tried.

        It counts in binary: for the guessed patches a and b, it inverts b, then a, then both.
        """
        invertible_patches = self._guessed_patches[-_INVERTED_GUESSES_MAX:]
        for patch in reversed(invertible_patches):
            if patch not in self._inverted_answers:
                # Keep the earlier patches as they are, invert this one, and reset the later ones.
                return self._inverted_answers_before(patch) | {patch: not self.answers[patch]}
        return {}

    def _inverted_answers_before(self, patch: str) -> dict[str, bool]:
        """Return this trial's inverted answers for the patches that were guessed before `patch`."""
        earlier_patches = self._guessed_patches[: self._guessed_patches.index(patch)]
        inverted = self._inverted_answers
        return {earlier: inverted[earlier] for earlier in earlier_patches if earlier in inverted}

    def _store_trial(self, *, inverted_answers: dict[str, bool] | None) -> None:
        """Store the answers for the next run to try, or None to end the trials.

        The record replaces that of the previous trial. It has the form of a failure that no replay
        raises, because the cluster lets only a failure be replaced.
        """
        previous = self._records.patch_trial
        position = previous.position if previous else self._outbox.take_position()
        note = Note(called_after_position=self._last_outcome_position, patches=inverted_answers)
        self._outbox.add_record(
            FailedStep(
                PATCH_PREFIX, position, _TRIAL_TEXT, is_replayed=False, note=notes.encode(note)
            )
        )


def _did_older_code_take_over(answer: RecordedAnswer, older_code_records: list[StepRecord]) -> bool:
    """Return whether older code has continued the task's function after it took a new branch."""
    return answer.took_new_branch and has_call_of_task_function(
        record for record in older_code_records if record.position > answer.position
    )


def _is_none_called(records: list[StepRecord]) -> bool:
    """Return whether this run has repeated none of the calls that made the records."""
    return not any(record.is_called for record in records)
