"""`run.patched`, which chooses between old and new code. See docs/decisions/replays.md.

Each record has the answers that preceded it. True is also recorded as a step, the *marker*, before
the next operation begins, so that older code does not replace an operation that has no record yet.
"""

from typing import Final

from raftq.app.durable.code_changes.declared_patches import DeclaredPatches
from raftq.app.durable.code_changes.patch_answers import PatchAnswers
from raftq.app.durable.code_changes.undeclared_patches import UndeclaredPatches
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import NAME_CHARACTERS_MAX, PatchStage, PatchStages

NEXT_TRIAL: Final = Stop("the task is replayed with the other branch of a patch")


class Patches:
    """The patches of one run. A task declares all of them or none, and each case has its rules."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        outbox: RecordOutbox,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._outbox: Final = outbox
        self.reset()

    def reset(self) -> None:
        """Start without any answers, by the rules for a task that declares no patches."""
        self._rules: PatchAnswers = UndeclaredPatches(
            self._attempt, self._calls, self._records, self._cursor, self._outbox
        )

    def use_declared_patches(self, stages: PatchStages) -> None:
        """Start again, by the rules for a task that declares its patches in `@app.durable`."""
        self._rules = DeclaredPatches(
            self._attempt,
            self._calls,
            self._records,
            self._cursor,
            self._outbox,
            self._state,
            stages,
        )

    @property
    def answers(self) -> dict[str, bool]:
        """What `run.patched` has returned in this run, by the name of the patch."""
        return self._rules.answers

    @property
    def declared(self) -> dict[str, PatchStage]:
        """The patches that this code declares."""
        return self._rules.declared

    @property
    def undecidable_patch_name(self) -> str:
        """A patch of which older code without it may have taken either branch, or ""."""
        return self._rules.undecidable_patch_name

    def answer(self, name: str) -> bool:
        """Return the result of `run.patched(name)`: True for the new code, False for the old."""
        self._state.raise_if_ending()
        self._raise_if_call_is_invalid(name)
        return self._rules.answer(name)

    def _raise_if_call_is_invalid(self, name: str) -> None:
        """Reject `run.patched` with an invalid name, in an `@app.task`, or inside a step."""
        if len(self._attempt.checked_name(name, "patch")) > NAME_CHARACTERS_MAX:
            raise InvalidStep(f"the patch name {name!r} exceeds {NAME_CHARACTERS_MAX} characters")
        if not self._attempt.is_strict:
            raise InvalidStep(
                "run.patched needs a task that never skips its records; declare it with "
                "@app.durable(patches=[…]), which also continues the tasks that are in progress"
            )
        if (step := self._attempt.current_step) is not None:
            raise InvalidStep(
                f"run.patched cannot be used inside step {step.name!r}, whose function a replay "
                "does not call; call it in the task itself"
            )

    def store_answers_with(self, operation: DurableOperation) -> None:
        """Put the results of `run.patched` into an operation's note, and queue any new markers."""
        self._rules.record_answers_with(operation)

    def is_from_other_code(self, record: StepRecord) -> bool:
        """Return whether a record that the replay must repeat may come from different code.

        That is a higher `version=`, or the other side of an `if run.patched(…)`.
        """
        return record.is_required and (
            record.note.version > self._attempt.version
            or self._has_other_answers(record)
            or self._rules.may_be_from_other_branch(record)
        )

    def _has_other_answers(self, record: StepRecord) -> bool:
        """Return whether a record has a result of `run.patched` that this run does not share.

        This run may have got the opposite result, or may not have asked for that patch.
        """
        return any(
            self.answers.get(patch) != answer for patch, answer in binding_answers(record).items()
        )

    # ------------------------------------------------------------ trials of undeclared patches

    @property
    def should_try_other_branch(self) -> bool:
        """Whether a guessed branch has skipped unfinished steps, which the other branch may call.

        Only the branches of undeclared patches are guessed.
        """
        rules = self._rules
        return isinstance(rules, UndeclaredPatches) and rules.should_try_other_branch

    @property
    def is_in_trial(self) -> bool:
        """Whether an earlier replay has failed, and has chosen answers for this run to try."""
        rules = self._rules
        return isinstance(rules, UndeclaredPatches) and rules.is_in_trial

    def start_next_trial_if_any(self) -> bool:
        """Store other results of `run.patched` for the next replay, and return whether it did."""
        if not isinstance(self._rules, UndeclaredPatches):
            return False  # The answers of declared patches are known, and not guessed.
        lacks_declared_patch = bool(self._state.needed_code_description)
        if lacks_declared_patch:
            return False  # The task needs other code, whatever this code answers.
        return self._rules.advance_trials()


def binding_answers(record: StepRecord) -> dict[str, bool]:
    """Return the results of `run.patched` in a record that the code of a replay must share.

    That omits the patches that were in `dropped_patches`, which later code may delete entirely.
    """
    return {
        patch: answer
        for patch, answer in record.patch_answers.items()
        if record.declared_patches.get(patch) is not PatchStage.DROPPED
    }
