"""`run.patched`, which declares a change of a task's code. See docs/decisions/replays.md.

Each record has the answers that preceded it. True is also recorded as a step, the *marker*, before
the next operation begins, so that older code does not replace an operation that has no record yet.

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
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import Stop
from raftq.app.errors import InvalidStep
from raftq.protocol.steps import PATCH_PREFIX, FailedStep

OTHER_BRANCH: Final = Stop("the task is replayed with the other branch of a patch")
_NAME_CHARACTERS_MAX: Final = 100
_ANSWERS_BYTES_MAX: Final = 3_000
"""The answers must fit into the note of the largest spawn."""
_DOUBTFUL_MAX: Final = 6
"""A trial changes one of this many latest patches, which bounds the number of replays."""
_TRIAL_TEXT: Final = "the records did not match one branch of a patch, so the other was replayed"


class Patches:
    def __init__(self, attempt: DurableAttempt, recorder: StepRecorder, replay: Replay) -> None:
        self._attempt: Final = attempt
        self._recorder: Final = recorder
        self._replay: Final = replay
        self.answers: Final[dict[str, bool]] = {}
        self.unmarked: Final[list[str]] = []
        """The patches that became True after the latest call of a new operation."""
        self.undecidable = ""
        """A patch that a lower version without it may have passed on either branch."""
        self._doubtful: Final[list[str]] = []
        """The patches whose branches code without them may have chosen."""
        self._tries_after: Final[list[list[StepRecord]]] = []
        """For those without any recorded answer, the failed tries that the right branch calls."""
        self._last_position: Final = max([x.position for x in replay.records], default=0)
        trial = replay.trial.note if replay.trial else Note()
        self._trial: Final = trial.patches if trial.after == self._last_position else None
        self._is_last_trial: Final = self._trial == {}

    def answer(self, name: str, *, has_open_operations: bool) -> bool:
        self._check(name)
        name = self._attempt.secrets.text(name)
        if name not in self.answers:
            if len(notes.encode({**self.answers, name: True})) > _ANSWERS_BYTES_MAX:
                raise InvalidStep(
                    f"the names of the task's patches exceed {_ANSWERS_BYTES_MAX} bytes; delete "
                    "old patches, and use one name for all iterations of a loop"
                )
            usual = self._usual_answer(name, has_open_operations)
            trial = self._trial if self._trial and name in self._doubtful else {}
            self.answers[name] = trial.get(name, usual)
        return self.answers[name]

    def _usual_answer(self, name: str, has_open_operations: bool) -> bool:
        """Return the latest recorded answer or else True if no earlier run got this far."""
        replay, marker = self._replay, self._replay.markers.get(name)
        if marker is not None:
            replay.reach(marker)
        records = (*replay.records, *replay.tries)
        answered = [record for record in records if name in record.patches or record is marker]
        latest = max(answered, key=lambda record: record.position, default=None)
        if latest and latest.position < replay.released_until < self._last_position:
            return False  # Since that answer, an operator has let older code record more steps.
        tries = replay.tries_ahead()
        self._note_doubt(name, latest, tries)
        if latest is not None:
            return latest.patches.get(name, True)  # A marker itself means True.
        if tries or replay.has_records_ahead(has_open_operations=has_open_operations):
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

    def _check(self, name: str) -> None:
        if len(self._attempt.checked_name(name, "patch")) > _NAME_CHARACTERS_MAX:
            raise InvalidStep(f"the patch name {name!r} exceeds {_NAME_CHARACTERS_MAX} characters")
        if not self._attempt.is_strict:
            raise InvalidStep(
                "run.patched needs a task that never skips its records; declare it with "
                "@app.durable, which also continues the tasks that are in progress"
            )
        if (step := self._attempt.current_step) is not None:
            raise InvalidStep(
                f"run.patched cannot be used inside step {step.name!r}, whose function a replay "
                "does not call; call it in the task itself"
            )

    def note_call(self, operation: DurableOperation) -> None:
        operation.note.patches = dict(self.answers)
        while self.unmarked:
            self._recorder.add_marker(PATCH_PREFIX + self.unmarked.pop(0), operation)

    def is_from_other_code(self, record: StepRecord) -> bool:
        """Return whether newer code or another trial may reproduce a binding record better."""
        is_newer = record.note.version > self._attempt.version
        has_other_answers = not record.patches.items() <= self.answers.items()
        is_doubtful = bool(self._doubtful) and not self._is_last_trial
        return (is_newer or has_other_answers or is_doubtful) and self._replay.is_binding(record)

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
