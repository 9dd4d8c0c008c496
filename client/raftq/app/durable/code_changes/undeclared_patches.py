"""The patches of a task that does not declare them, whose branches are found by trials.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted. A patch
is *uncertain* if such code may have passed it, because only a replay of that code's records shows
which branch it has taken. If the replay diverges, the task is requeued with a *trial* of other
answers, until one combination reproduces the records. An empty trial means that none does. That
last replay decides, because each may run on other code.
"""

from typing import Final, override

from raftq.app.durable.code_changes.patch_answers import PatchAnswers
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

_UNCERTAIN_MAX: Final = 6
"""A trial changes one of this many latest patches, which bounds the number of replays."""
_TRIAL_TEXT: Final = "the records did not match one branch of a patch, so the other was replayed"


class UndeclaredPatches(PatchAnswers):
    """Answers `run.patched` from the records, and tries other answers if the replay diverges.

    A *trial* is a replay with some answers inverted. Only *uncertain* patches are inverted: those
    that code without the patch may have passed, on a branch that no record states.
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
        self._uncertain: Final[list[str]] = []
        """The uncertain patches that this run has asked for, in order."""
        self._unfinished_after: Final[list[list[StepRecord]]] = []
        """For each one without a recorded answer, the unfinished steps that lay ahead of it. The
        right branch calls one of them."""
        self._last_outcome: Final = max([record.position for record in records.outcomes], default=0)
        self._trial: Final = self._current_trial()
        """The answers to invert in this run. None means that no trial is in progress."""
        self._is_last_trial: Final = self._trial == {}
        """Whether all inversions have failed, so that this run uses the original answers again."""

    def _current_trial(self) -> dict[str, bool] | None:
        """Return the stored trial, unless the task has recorded an outcome since."""
        trial = self._records.patch_trial
        # A trial's `called_after_position` is the position of the latest outcome when it was stored.
        if trial is None or trial.note.called_after_position != self._last_outcome:
            return None
        return trial.note.patches

    @override
    def answer(self, name: str) -> bool:
        """Return the answer of the trial, or else the one that the records suggest."""
        name = self._attempt.secrets.text(name)  # The name is stored, so mask any secrets in it.
        if name not in self.answers:
            self._check_fits_into_note(name)
            answer = self._suggested_answer(name)
            if self._trial and name in self._uncertain:
                answer = self._trial.get(name, answer)
            self.answers[name] = answer
        return self.answers[name]

    def _check_fits_into_note(self, name: str) -> None:
        """Raise InvalidStep if one more answer would make the notes of records too large."""
        if len(notes.encode({**self.answers, name: True})) > NOTE_BYTES_MAX:
            raise InvalidStep(
                f"the names of the task's patches exceed {NOTE_BYTES_MAX} bytes; delete "
                "old patches, and use one name for all iterations of a loop"
            )

    def _suggested_answer(self, name: str) -> bool:
        """Return the latest recorded answer, or else True if no earlier run got this far.

        This also notes whether that answer may be wrong, because code without the patch has
        continued the task.
        """
        latest = self._records.last_record_with_answer(name)
        self._cursor.mark_patch_reached(name)
        release_position = self._records.override_position  # An operator's release to older code.
        if latest and latest.position < release_position < self._last_outcome:
            return False  # After that answer came a release, and then the steps of older code.
        if lower_versions := self._cursor.older_code_records_ahead():
            self._flag_if_undecidable(name, latest, lower_versions)
        else:
            self._flag_if_uncertain(name, latest)
        if latest is not None:
            return latest.patch_answers.get(
                name, True
            )  # If it lists no answer, it is a record of True.
        if self._has_earlier_run_passed():
            return False  # An earlier run passed this point without the patch.
        self._unmarked.append(name)  # The next new operation records its marker.
        return True

    def _flag_if_uncertain(self, name: str, latest_answer: StepRecord | None) -> None:
        """Allow a retry with the other answer if code without the patch may have passed it.

        Code that asks for a patch stores the answer in every later record. So a record that lies
        ahead, and is newer than the latest answer, may come from code without the `if`. That code
        may be older than the patch, or newer, so it may have taken either branch.
        """
        answered_at = latest_answer.position if latest_answer else 0
        unfinished = self._cursor.unfinished_steps_ahead()
        if any(
            record.position > answered_at
            for record in (*self._cursor.uncalled_required, *unfinished)
        ):
            self._uncertain.append(name)
            if unfinished and latest_answer is None:
                self._unfinished_after.append(unfinished)  # The right branch calls one of these.

    def _flag_if_undecidable(
        self, name: str, latest_answer: StepRecord | None, lower_versions: list[StepRecord]
    ) -> None:
        """Set `undecidable` if it is impossible to find out which branch a lower version took.

        The patch was True, and then a lower version without it continued the task. Trying both
        answers cannot help: a replay does not check that version's records, so the wrong answer
        would run its steps instead of diverging.
        """
        if latest_answer is None or not latest_answer.patch_answers.get(name, True):
            return
        later = [record for record in lower_versions if record.position > latest_answer.position]
        # Only the function's own calls count, and not those of the asyncio tasks that it started.
        has_lower_version_continued = any(not record.note.is_from_subtask for record in later)
        if has_lower_version_continued:
            self.undecidable_patch_name = name

    @override
    def annotate(self, operation: DurableOperation) -> None:
        """Add the answers to the note of a new operation, and put any markers before it."""
        if not self.answers:
            return
        if operation.loaded_record or operation.enclosing_step:
            return  # It is replayed, or it was called inside a step.
        operation.note.patches = dict(self.answers)
        while self._unmarked:
            marker = PATCH_PREFIX + self._unmarked.pop(0)
            self._outbox.add_marker(marker, operation, operation.name)

    @override
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether an answer of this run is a guess that another replay may still invert.

        While that is so, any record may come from the other branch, so `record` is not examined.
        """
        return bool(self._uncertain) and not self._is_last_trial

    @property
    def has_missed_unfinished_steps(self) -> bool:
        """Whether a patch's branch has called none of the unfinished steps that lay ahead of it.

        That suggests the wrong branch. In the last trial, no other one is left to try.
        """
        return not self._is_last_trial and any(
            all(not step.is_called for step in steps) for steps in self._unfinished_after
        )

    def start_next_trial(self, *, has_diverged: bool) -> bool:
        """After a failed replay, record the answers to try next, and return whether to replay."""
        if self._is_last_trial:
            self._record_trial(None)  # No answers match. Reset, so that newer code tries again.
            return False
        if not self._uncertain:
            return False  # There is no answer to invert.
        if not (has_diverged or self._trial):
            return False  # Only a divergence starts the trials, but any failure continues them.
        self._record_trial(self._next_trial())
        return True

    def _next_trial(self) -> dict[str, bool]:
        """Return the next combination of inverted answers, or {} if all have been tried.

        It counts in binary: for the uncertain patches a and b, it inverts b, then a, then both.
        """
        inverted = self._trial or {}
        for name in reversed(self._uncertain[-_UNCERTAIN_MAX:]):
            if name not in inverted:  # Invert this one, keep the earlier ones, and reset the later.
                earlier = self._uncertain[: self._uncertain.index(name)]
                kept = {other: inverted[other] for other in earlier if other in inverted}
                return kept | {name: not self.answers[name]}
        return {}

    def _record_trial(self, answers: dict[str, bool] | None) -> None:
        """Store the answers for the next run to try, or None to end the trials.

        They are stored as a failure, because that is the only kind of record that can be replaced.
        """
        earlier = self._records.patch_trial
        position = earlier.position if earlier else self._outbox.next_position()
        note = notes.encode(Note(called_after_position=self._last_outcome, patches=answers))
        trial = FailedStep(PATCH_PREFIX, position, _TRIAL_TEXT, is_replayed=False, note=note)
        self._outbox.add_record(trial)
