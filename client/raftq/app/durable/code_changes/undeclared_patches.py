"""The patches of a task that does not declare them, whose branches are found by trials.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted. If such
code may have passed the patch, its answer is a *guess*, because only a replay of that code's
records shows which branch it has taken. If the replay diverges, the task is requeued for a *trial*
with some guesses flipped, until one combination reproduces the records. If none does, a last trial
uses the original guesses again. That replay decides, because each may run on other code.
"""

from typing import Final, NamedTuple, Self, override

from raftq.app.durable.code_changes.patch_answers import (
    PatchAnswers,
    RecordedAnswer,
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

_FLIPPED_GUESSES_MAX: Final = 6
"""Trials flip only this many of the latest guesses, which bounds the number of replays."""
_TRIAL_RECORD_NAME: Final = PATCH_PREFIX
"""No marker has this name, because a marker adds the name of its patch."""
_TRIAL_TEXT: Final = "the records did not match one branch of a patch, so the other was replayed"


class _Trial(NamedTuple):
    """The results of `run.patched` that a failed replay has stored for the next replay to try."""

    flipped_answers: dict[str, bool] | None
    """By patch, the answers that replace the original guesses. None means no trial."""
    last_outcome_position: int
    """How far the task had got. The trial is obsolete once the task has a later outcome."""

    @classmethod
    def from_note(cls, note: Note) -> Self:
        """Read a trial from the note that `to_note` has made."""
        return cls(flipped_answers=note.patches, last_outcome_position=note.called_after_position)

    def to_note(self) -> Note:
        """Return the stored form. `Note` has no fields for a trial, so two others are reused."""
        return Note(patches=self.flipped_answers, called_after_position=self.last_outcome_position)


class UndeclaredPatches(PatchAnswers):
    """Answers `run.patched` from the records, and tries other answers if the replay diverges.

    If the records do not show which branch the task has taken, the answer is a *guess*. A *trial*
    is a replay in which some guesses are *flipped* to the opposite answer.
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
        """For each guess, steps that an earlier run left unfinished. The right branch calls one."""
        self._last_outcome_position: Final = max(
            [record.position for record in records.outcomes], default=0
        )
        flipped_answers = self._stored_flipped_answers()
        self.is_in_trial: Final = flipped_answers is not None
        """Whether this run tries the results of `run.patched` that a failed replay has stored."""
        self._flipped_answers: Final = flipped_answers or {}
        """By patch, the answers that this run uses instead of the original guesses."""
        self._is_last_trial: Final = self.is_in_trial and not self._flipped_answers
        """Whether all other answers have failed, so that this run uses the original guesses."""

    def _stored_flipped_answers(self) -> dict[str, bool] | None:
        """Return the results of `run.patched` that a failed replay has stored for this run."""
        record = self._records.patch_trial
        if record is None:
            return None
        trial = _Trial.from_note(record.note)
        has_task_made_progress_since = trial.last_outcome_position != self._last_outcome_position
        return None if has_task_made_progress_since else trial.flipped_answers

    # ------------------------------------------------------------ answering

    @override
    def answer(self, patch: str) -> bool:
        """Return the result of `run.patched`, which the first call decides for the whole run."""
        patch = self._attempt.secrets.text(patch)  # The name is stored, so mask any secrets in it.
        if patch not in self.answers:
            self._raise_if_note_has_no_space_for(patch)
            self.answers[patch] = self._choose_branch(patch)
        return self.answers[patch]

    def _raise_if_note_has_no_space_for(self, patch: str) -> None:
        """Raise InvalidStep if one more answer would make the notes of records too large."""
        if len(notes.encode({**self.answers, patch: True})) > NOTE_BYTES_MAX:
            raise InvalidStep(
                f"the names of the task's patches exceed {NOTE_BYTES_MAX} bytes; delete "
                "old patches, and use one name for all iterations of a loop"
            )

    def _choose_branch(self, patch: str) -> bool:
        """Handle a run's first `run.patched(patch)`, and return True for the new branch."""
        recorded = last_recorded_answer(self._records, patch)
        self._cursor.mark_patch_reached(patch)
        if recorded is None:
            return self._choose_branch_without_recorded_answer(patch)
        return self._choose_branch_from_recorded_answer(patch, recorded)

    def _choose_branch_without_recorded_answer(self, patch: str) -> bool:
        """Return the result of a `run.patched(patch)` call that no earlier run has recorded.

        If an earlier run got past this point, its code lacked the `if`, and probably had only the
        old branch. Otherwise, the task takes the new branch, and records that in a marker.
        """
        if self._must_guess_branch(last_answer_position=0):
            if unfinished_steps := self._cursor.unfinished_steps_ahead():
                # The guess is wrong if its branch calls none of these steps again.
                self._unfinished_steps_per_guess.append(unfinished_steps)
            return self._guess_branch(patch, likely_answer=False)
        if self._did_earlier_run_get_further():
            return False
        self._patches_awaiting_marker.append(patch)
        return True

    def _choose_branch_from_recorded_answer(self, patch: str, recorded: RecordedAnswer) -> bool:
        """Return the result of a `run.patched(patch)` call that an earlier run has recorded.

        That is the recorded result, unless code without the patch has continued the task since.
        """
        if self._has_operator_moved_task_after(recorded.position):
            return False  # The task has moved to older code, which has only the old branch.
        if self._must_guess_branch(last_answer_position=recorded.position):
            return self._guess_branch(patch, likely_answer=recorded.took_new_branch)
        if recorded.took_new_branch and self._has_older_code_continued_after(recorded.position):
            # The older code may have run either branch, and no replay can find out which, because
            # its records are not checked. So this run diverges if it later inserts a step.
            self.patch_with_unknown_branch = patch
        return recorded.took_new_branch

    def _has_operator_moved_task_after(self, position: int) -> bool:
        """Return whether an operator override follows a position, and older code has used it."""
        override_position = self._records.override_position
        is_override_after_position = override_position > position
        has_outcome_after_override = self._last_outcome_position > override_position
        return is_override_after_position and has_outcome_after_override

    def _has_older_code_continued_after(self, position: int) -> bool:
        """Return whether older code has made a call after a position that is yet to be replayed.

        The calls of subtasks do not count. Subtasks overlap with the task's function, so their
        records do not show how far the function has got.
        """
        return any(
            record.position > position and not record.note.is_from_subtask
            for record in self._cursor.older_code_records_ahead()
        )

    def _must_guess_branch(self, *, last_answer_position: int) -> bool:
        """Return whether only a replay can show which branch of a patch the task has taken.

        Code that calls `run.patched` stores the answer in every later record. A record after the
        last answer therefore comes from code without the `if`. That code is either from before the
        patch and has the old branch, or has deleted the `if` and has the new branch.

        Args:
            last_answer_position: The position of the last record with the patch's answer, or 0.
        """
        if self._cursor.older_code_records_ahead():
            return False  # A replay does not check those records, so a wrong guess goes unnoticed.
        records_to_replay = (
            *self._cursor.uncalled_required,
            *self._cursor.unfinished_steps_ahead(),
        )
        return any(record.position > last_answer_position for record in records_to_replay)

    def _guess_branch(self, patch: str, *, likely_answer: bool) -> bool:
        """Remember that the result of `run.patched(patch)` is only a guess, and return the guess.

        The guess is `likely_answer`, unless a failed replay has stored the opposite for this run.
        """
        self._guessed_patches.append(patch)
        return self._flipped_answers.get(patch, likely_answer)

    @override
    def add_answers_and_queue_markers(self, operation: DurableOperation) -> None:
        """Put the results of `run.patched` into a new operation's note.

        Also queue the markers, which record the new branches that this run has just taken.
        """
        if not self.answers:
            return  # The task has not called `run.patched`.
        if operation.is_new and not operation.is_nested:  # A replay may skip a nested operation.
            operation.note.patches = dict(self.answers)
            # Later code may delete the `if` and keep the new branch. That code calls this operation
            # without calling `run.patched` first, so its replay must be able to skip the markers.
            self._queue_markers_before(operation, skippable_at_step=operation.name)

    # ------------------------------------------------------------ trials

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether this run has guessed a branch, and another replay may try the other one.

        If the guess is wrong, any record may come from the other branch, so `record` is ignored.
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

    def store_next_trial_after_failed_replay(self) -> bool:
        """Store other results of `run.patched` for the next replay, because this one has failed.

        Returns:
            Whether there was anything left to try.
        """
        if self._is_last_trial:  # Every combination of results has now failed.
            self._clear_trial()
            return False
        if not self._has_guessed:
            return False  # The records have determined every result, so none can be changed.
        self._store_trial(_Trial(self._next_flipped_answers(), self._last_outcome_position))
        return True

    def _next_flipped_answers(self) -> dict[str, bool]:
        """Return the guessed results of `run.patched` that the next replay flips to the opposite.

        Successive replays try every combination. If the patches "a" and "b" were both guessed to be
        False, the results are {"b": True}, {"a": True}, {"a": True, "b": True}, and finally {}.
        """
        flippable_patches = self._guessed_patches[-_FLIPPED_GUESSES_MAX:]
        unflipped = [patch for patch in flippable_patches if patch not in self._flipped_answers]
        if not unflipped:
            return {}
        # Flip the last unflipped patch. Earlier patches keep their flips, and later ones lose them.
        patch_to_flip = unflipped[-1]
        earlier_patches = self._guessed_patches[: self._guessed_patches.index(patch_to_flip)]
        kept_flips = {
            patch: self._flipped_answers[patch]
            for patch in earlier_patches
            if patch in self._flipped_answers
        }
        return kept_flips | {patch_to_flip: not self.answers[patch_to_flip]}

    def _clear_trial(self) -> None:
        """Remove the stored results of `run.patched`, so that newer code can try all of them."""
        self._store_trial(
            _Trial(flipped_answers=None, last_outcome_position=self._last_outcome_position)
        )

    def _store_trial(self, trial: _Trial) -> None:
        """Queue a record with the results of `run.patched` that the next replay should try.

        The record replaces that of the previous trial. The cluster lets only a failure be replaced,
        so the record is a `FailedStep`, with `is_replayed=False` so that no replay raises it.
        """
        previous_record = self._records.patch_trial
        position = previous_record.position if previous_record else self._outbox.take_position()
        note = notes.encode(trial.to_note())
        self._outbox.add_record(
            FailedStep(_TRIAL_RECORD_NAME, position, _TRIAL_TEXT, is_replayed=False, note=note)
        )


def _is_none_called(records: list[StepRecord]) -> bool:
    """Return whether this run has repeated none of the calls that made the records."""
    return not any(record.is_called for record in records)
