"""The patches of a task that does not declare them, whose branches are found by trials.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted, and only
a replay of its records shows which branch it has taken. So if such a replay diverges, the task is
requeued with a *trial* of other answers, until one combination reproduces the records. An empty
trial means that none does. That last replay decides, because each may run on another release.

A patch is *doubtful* if such code may have passed it. Its *usual* answer applies outside a trial.
"""

from typing import Final

from raftq.app.durable import notes
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.patches import Patches
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import NOTE_BYTES_MAX
from raftq.protocol.steps import PATCH_PREFIX, FailedStep

_DOUBTFUL_MAX: Final = 6
"""A trial changes one of this many latest patches, which bounds the number of replays."""
_TRIAL_TEXT: Final = "the records did not match one branch of a patch, so the other was replayed"


class UndeclaredPatches(Patches):
    def __init__(self, attempt: DurableAttempt, recorder: StepRecorder, replay: Replay) -> None:
        super().__init__(attempt, recorder, replay)
        self._doubtful: Final[list[str]] = []
        """The patches whose branches code without them may have chosen."""
        self._tries_after: Final[list[list[StepRecord]]] = []
        """For those without any recorded answer, the failed tries that the right branch calls."""
        self._last_position: Final = max([x.position for x in replay.records], default=0)
        trial = replay.trial.note if replay.trial else Note()
        self._trial: Final = trial.patches if trial.after == self._last_position else None
        self._is_last_trial: Final = self._trial == {}

    def _answer(self, name: str, has_open_operations: bool) -> bool:
        name = self._attempt.secrets.text(name)
        if name not in self.answers:
            if len(notes.encode({**self.answers, name: True})) > NOTE_BYTES_MAX:
                raise InvalidStep(
                    f"the names of the task's patches exceed {NOTE_BYTES_MAX} bytes; delete "
                    "old patches, and use one name for all iterations of a loop"
                )
            usual = self._usual_answer(name, has_open_operations)
            trial = self._trial if self._trial and name in self._doubtful else {}
            self.answers[name] = trial.get(name, usual)
        return self.answers[name]

    def _usual_answer(self, name: str, has_open_operations: bool) -> bool:
        """Return the latest recorded answer or else True if no earlier run got this far."""
        replay, latest = self._replay, self._replay.latest_answer(name)
        replay.reach_marker(name)
        if latest and latest.position < replay.released_until < self._last_position:
            return False  # Since that answer, an operator has let older code record more steps.
        self._note_doubt(name, latest, replay.tries_ahead())
        if latest is not None:
            return latest.patches.get(name, True)  # A marker itself means True.
        if replay.has_passed(has_open_operations=has_open_operations):
            return False  # An earlier run passed this point without the patch.
        self.unmarked.append(name)  # The next new operation records its marker.
        return True

    def _note_doubt(self, name: str, latest: StepRecord | None, tries: list[StepRecord]) -> None:
        """Note if records after the `latest` answer leave it unknown which branch the task took.

        Code without this patch may have made them, so it is doubtful, and trials find the branch. A
        lower version's records allow no trial: a patch that was True before them is *undecidable*.
        """
        replay, since = self._replay, latest.position if latest else 0
        # A wrong trial must diverge before it runs a step, which unchecked records do not ensure.
        if unchecked := [record for record in replay.older if replay.is_ahead(record)]:
            was_true = latest is not None and latest.patches.get(name, True)
            if was_true and any(x.position > since and not x.note.is_branch for x in unchecked):
                self.undecidable = name
        elif any(record.position > since for record in (*replay.unreached, *tries)):
            self._doubtful.append(name)
            if tries and latest is None:
                self._tries_after.append(tries)  # The right branch calls one of these failed steps.

    def note_call(self, operation: DurableOperation) -> None:
        if not self.answers or operation.record or operation.outer:
            return
        operation.note.patches = dict(self.answers)
        while self.unmarked:
            marker = PATCH_PREFIX + self.unmarked.pop(0)
            self._recorder.add_marker(marker, operation, operation.name)

    def _is_doubtful(self, record: StepRecord) -> bool:
        return bool(self._doubtful) and not self._is_last_trial

    @property
    def has_missed_tries(self) -> bool:
        """Whether a branch has not called the steps that failed, and another one still may."""
        is_missed = any(not any(x.is_called for x in tries) for tries in self._tries_after)
        return is_missed and not self._is_last_trial

    def start_next_trial(self, *, has_diverged: bool = True) -> bool:
        """After a failed replay, record the answers to try next, and return whether to replay."""
        if self._is_last_trial:
            self._record_trial(None)  # No answers match. Reset, so a later release tries again.
            return False
        if not (self._doubtful and (has_diverged or self._trial)):
            return False  # Only a divergence starts the trials, but any failure continues them.
        self._record_trial(self._next_trial())
        return True

    def _next_trial(self) -> dict[str, bool]:
        """Return the next combination of inverted answers, or {} if all have been tried.

        It counts in binary: for the doubtful patches a and b, it inverts b, then a, then both.
        """
        inverted = self._trial or {}
        for name in reversed(self._doubtful[-_DOUBTFUL_MAX:]):
            if name not in inverted:
                earlier = self._doubtful[: self._doubtful.index(name)]
                kept = {other: inverted[other] for other in earlier if other in inverted}
                return kept | {name: not self.answers[name]}
        return {}

    def _record_trial(self, answers: dict[str, bool] | None) -> None:
        """Store a trial, or None to clear it, as a failure: no other record can be replaced."""
        earlier = self._replay.trial
        position = earlier.position if earlier else self._recorder.next_position()
        note = notes.encode(Note(after=self._last_position, patches=answers))
        trial = FailedStep(PATCH_PREFIX, position, _TRIAL_TEXT, is_replayed=False, note=note)
        self._recorder.add_unsent(trial)
