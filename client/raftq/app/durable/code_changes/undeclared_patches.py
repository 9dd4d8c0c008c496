"""The patches of a task that does not declare them, whose branches are found by trials.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted. If such
code may have passed the patch, its answer is a *guess*, because only a replay of that code's
records shows which branch it has taken. If the replay diverges, the task is requeued for a *trial*
with some guesses flipped, until one combination reproduces the records. If none does, a last trial
uses the original guesses again, because the workers of the earlier replays may have had other code.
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
    """By patch, the answers that replace the guesses. {} is the last trial, and None no trial."""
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
        """Return the result of a `run.patched(patch)` call that no earlier run has recorded."""
        if self._has_verifiable_calls_ahead():
            # Code without the `if` got past this line. That code probably predates the patch, but
            # may have deleted the `if` and kept the new branch. The replay will test the guess.
            return self._guess_old_branch(patch)
        if self._did_earlier_run_get_further():
            return False  # No replay can test a guess, so assume that the code predates the patch.
        # This is the first run to get here. It takes the new branch, and records that in a marker.
        self._patches_awaiting_marker.append(patch)
        return True

    def _guess_old_branch(self, patch: str) -> bool:
        """Guess that `run.patched(patch)` is False, and remember which steps can confirm that."""
        if unfinished_steps := self._cursor.unfinished_steps_ahead():
            # An earlier run started these steps, so the right branch calls at least one of them.
            self._unfinished_steps_per_guess.append(unfinished_steps)
        return self._guess_branch(patch, likely_answer=False)

    def _choose_branch_from_recorded_answer(self, patch: str, recorded: RecordedAnswer) -> bool:
        """Return the result of a `run.patched(patch)` call that an earlier run has recorded.

        That is the recorded result, unless code without the `if` has continued the task since.
        `recorded` is the last record with the result, so any later record comes from such code.
        """
        if recorded.position < self._records.override_position < self._last_outcome_position:
            # An operator has since let older code continue, and that code ran the old branch.
            return False
        if self._has_verifiable_calls_ahead(after_position=recorded.position):
            # Code without the `if` may have either branch. The replay will test the guess.
            return self._guess_branch(patch, likely_answer=recorded.took_new_branch)
        if recorded.took_new_branch and self._has_older_code_call_ahead(recorded.position):
            # A replay does not check the calls of a lower `version=`, so it cannot test a guess.
            # `RepeatedWorkGuard` therefore rejects any step that this run would insert among them.
            self.patch_with_unknown_branch = patch
        return recorded.took_new_branch

    def _has_older_code_call_ahead(self, after_position: int) -> bool:
        """Return whether this run has yet to reach a call that older code made after a position.

        Subtasks run concurrently with the task's function, so their calls do not count.
        """
        return any(
            record.position > after_position and not record.note.is_from_subtask
            for record in self._cursor.older_code_records_ahead()
        )

    def _has_verifiable_calls_ahead(self, *, after_position: int = 0) -> bool:
        """Return whether recorded calls lie ahead, which a replay on the wrong branch would miss.

        Args:
            after_position: Only the records after this position count. By default, all do.
        """
        if self._cursor.older_code_records_ahead():
            return False  # Any branch may skip the calls of a lower `version=`.
        calls_to_repeat = (*self._cursor.uncalled_required, *self._cursor.unfinished_steps_ahead())
        return any(record.position > after_position for record in calls_to_repeat)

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
        if operation.is_new and not operation.is_nested:  # A replay may not reach a nested call.
            operation.note.patches = dict(self.answers)
            # Later code may delete the `if` and keep the new branch. That code calls this operation
            # without calling `run.patched` first, which must not count as a divergence.
            self._queue_markers_before(operation, optional_if_replay_calls=operation.name)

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
        if self._is_last_trial:
            # Every combination has failed. End the search, so that newer code can start its own.
            self._store_trial(flipped_answers=None)
            return False
        if not self._has_guessed:
            return False  # The records have determined every result, so none can be changed.
        self._store_trial(self._next_flipped_answers())
        return True

    def _next_flipped_answers(self) -> dict[str, bool]:
        """Return the guessed results of `run.patched` that the next replay flips to the opposite.

        Successive replays try every combination by counting in binary, with one digit per guess.
        If "a" and "b" were both guessed to be False, the results are {"b": True}, {"a": True},
        {"a": True, "b": True}, and finally {}.
        """
        current = self._flipped_answers
        next_flips = {patch: current[patch] for patch in self._guessed_patches if patch in current}
        for patch in reversed(self._guessed_patches[-_FLIPPED_GUESSES_MAX:]):
            if patch not in current:  # This digit goes from 0 to 1.
                return next_flips | {patch: not self.answers[patch]}
            next_flips.pop(patch, None)  # This digit goes from 1 to 0, and carries to the next.
        return {}

    def _store_trial(self, flipped_answers: dict[str, bool] | None) -> None:
        """Queue a record with the answers for the next replay to try. None ends the trials.

        The record replaces that of the previous trial. The cluster lets only a failure be replaced,
        so the record is a `FailedStep`, with `is_replayed=False` so that no replay raises it.
        """
        previous_record = self._records.patch_trial
        # The cluster stores one failure per position, so reusing the position replaces the record.
        position = previous_record.position if previous_record else self._outbox.take_position()
        note = notes.encode(_Trial(flipped_answers, self._last_outcome_position).to_note())
        self._outbox.add_record(
            FailedStep(_TRIAL_RECORD_NAME, position, _TRIAL_TEXT, is_replayed=False, note=note)
        )


def _is_none_called(records: list[StepRecord]) -> bool:
    """Return whether this run has called none of the recorded steps."""
    return not any(record.is_called for record in records)
