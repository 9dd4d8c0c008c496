"""`run.patched`, which declares a change of a task's code. See docs/decisions/0071-code-changes.md.

True is recorded as a step, the *marker*, before the next operation begins. False needs no marker,
because the records that have caused it cause it again.

Code that lacks a patch is either older than it, or so new that the `if` has been deleted, and only
a replay of its records shows which branch it has taken. So if a replay diverges, the next one
*inverts* the answer. If that fails too, a third one decides with the usual answer, because each of
them may run on another release.
"""

from typing import Final

from raftq.app.durable import notes
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.notes import Inversion, Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.durable.state import Stop
from raftq.app.errors import InvalidStep
from raftq.protocol.steps import PATCH_PREFIX, FailedStep

OTHER_BRANCH: Final = Stop("the task is replayed with the other branch of a patch")
_NAME_CHARACTERS_MAX: Final = 100
_INVERTED: Final = "code without this patch has taken its other branch, so the task follows that"
_RESTORED: Final = "a replay failed with either branch, so the patch keeps its answer"


class Patches:
    def __init__(self, attempt: DurableAttempt, recorder: StepRecorder, replay: Replay) -> None:
        self._attempt: Final = attempt
        self._recorder: Final = recorder
        self._replay: Final = replay
        self.answers: Final[dict[str, bool]] = {}
        self.unmarked: Final[list[str]] = []
        """The patches that became True after the latest call of a new operation."""
        self._tried_after: Final[dict[str, list[StepRecord]]] = {}
        """By patch, the failed tries that are the only sign that the task has passed it."""
        self._checked: Final[list[str]] = []
        """The patches after which a wrong answer diverges before it can run a step."""

    def answer(self, name: str, *, has_open_operations: bool) -> bool:
        self._check(name)
        name, replay = self._attempt.secrets.text(name), self._replay
        if name in self.answers:
            return self.answers[name]
        is_inverted = name in self._inversions(Inversion.ACTIVE)
        if name in replay.markers:
            replay.reach(replay.markers[name])
            self.answers[name] = not is_inverted
        elif replay.has_records_ahead(has_open_operations=has_open_operations):
            self.answers[name] = is_inverted
        elif (tries := replay.tries_ahead()) or is_inverted:
            self.answers[name], self._tried_after[name] = is_inverted, tries
        else:
            self.answers[name] = True
            self.unmarked.append(name)
        has_evidence = replay.unreached or any(name in x.note.ignored for x in replay.tries)
        if has_evidence and not any(map(replay.is_ahead, replay.older)):
            self._checked.append(name)
        return self.answers[name]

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

    def mark_before(self, operation: DurableOperation) -> None:
        while self.unmarked:
            self._recorder.add_marker(PATCH_PREFIX + self.unmarked.pop(0), operation)

    def unknown(self) -> list[str]:
        """Return the patches that have a marker, and that this run has not asked about."""
        return [name for name in self._replay.markers if name not in self.answers]

    def declined(self) -> list[str]:
        return [name for name, answer in self.answers.items() if not answer]

    def differs_from(self, record: StepRecord) -> bool:
        """Return whether only one of this code and that of a record has an earlier patch."""
        return any(
            (name in self.answers) == (name in record.note.ignored)
            for name, marker in self._replay.markers.items()
            if marker.position < record.position
        )

    def invert_if_untried(self) -> bool:
        """Before a new operation, return whether the other branch may have the failed steps."""
        for name, tries in reversed(self._tried_after.items()):
            is_missed = bool(tries) and not any(record.is_called for record in tries)
            if is_missed and name not in self._inversions(Inversion.FAILED):
                self._record([name], Inversion.FAILED if self.answers[name] else Inversion.ACTIVE)
                return True
        return False

    def change_answers(self, *, has_diverged: bool) -> bool:
        """After a failed replay, return whether the next one gets other answers."""
        if failed := self._inversions(Inversion.FAILED):
            self._record(failed, None)  # Another release may try again.
            return False
        if has_diverged and (doubtful := self._doubtful()):
            self._record(doubtful, Inversion.ACTIVE)
            return True
        replay = self._replay
        last_position = max([record.position for record in replay.records], default=0)
        unproven = [name for name, x in replay.inversions.items() if x.position > last_position]
        if self.answers.keys().isdisjoint(unproven):
            return False
        self._record(unproven, Inversion.FAILED)
        return True

    def _doubtful(self) -> list[str]:
        """Return the latest patches whose branches code without them may have chosen."""
        usual = [name for name in self._checked if name not in self._replay.inversions]
        for record in reversed([*self._replay.records, *self._replay.tries]):
            if names := [name for name in record.note.ignored if name in usual]:
                return names
        return [name for name in usual if not self.answers[name]][-1:]

    def _inversions(self, state: Inversion) -> list[str]:
        return [name for name, x in self._replay.inversions.items() if x.note.inversion is state]

    def _record(self, names: list[str], state: Inversion | None) -> None:
        """Record the state of some patches as failures of their steps."""
        text = _INVERTED if state is Inversion.ACTIVE else _RESTORED
        note = notes.encode(Note(inversion=state)) if state else b""
        for name in names:
            earlier = self._replay.inversions.get(name)
            position = earlier.position if earlier else self._recorder.next_position()
            self._recorder.add_unsent(FailedStep(PATCH_PREFIX + name, position, text, False, note))
