"""`run.patched`, which chooses between old and new code. See docs/decisions/replays.md.

Each record lists the *answers*, the results of `run.patched`, that preceded it. True is also
recorded as a step, the *marker*, before the next operation begins. Otherwise older code could run
the old branch after that operation has had an effect but left no record.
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
    """Implements `run.patched` for one run, with a strategy for declared or undeclared patches."""

    is_in_use: bool
    """Whether the task declares a patch, or has called `run.patched` in this run."""
    _strategy: PatchAnswers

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
        """Start over with newly loaded records. `use_declared_patches` may follow."""
        self.is_in_use = False
        self._strategy = UndeclaredPatches(
            self._attempt, self._calls, self._records, self._cursor, self._outbox
        )

    def use_declared_patches(self, stages: PatchStages) -> None:
        """Switch to the strategy for a task that lists its patches in `@app.durable`."""
        self.is_in_use = True
        self._strategy = DeclaredPatches(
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
        return self._strategy.answers

    @property
    def declared(self) -> dict[str, PatchStage]:
        """The patches that this code declares."""
        return self._strategy.declared

    @property
    def patch_with_unknown_branch(self) -> str:
        """A patch for which no replay can find out which branch older code has taken, or ""."""
        return self._strategy.patch_with_unknown_branch

    def answer(self, name: str) -> bool:
        """Return the result of `run.patched(name)`: True for the new code, False for the old."""
        self._state.raise_if_ending()
        self._raise_if_call_is_invalid(name)
        self.is_in_use = True
        return self._strategy.answer(name)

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

    def add_answers_and_queue_markers(self, operation: DurableOperation) -> None:
        """Put the results of `run.patched` into an operation's note, and queue any new markers."""
        self._strategy.add_answers_and_queue_markers(operation)

    def may_be_from_other_code(self, record: StepRecord) -> bool:
        """Return whether a required record may come from a higher version or another branch."""
        if not record.is_required:
            return False  # This replay may skip the record's call.
        is_from_higher_version = record.note.version > self._attempt.version
        if is_from_higher_version or self._has_conflicting_stored_answer(record):
            return True
        # Code without the `if run.patched(…)` runs a branch too, but stores no result to compare.
        return self._strategy.may_be_from_other_branch(record)

    def _has_conflicting_stored_answer(self, record: StepRecord) -> bool:
        """Return whether a record stores a result of `run.patched` that this run does not share.

        This run has either received the opposite result, or not called `run.patched` for the patch.
        """
        stored_answers = answers_except_dropped_patches(record)
        return any(self.answers.get(patch) != answer for patch, answer in stored_answers.items())

    # ------------------------------------------------------------ trials of undeclared patches

    @property
    def should_try_other_branch(self) -> bool:
        """Whether `run.patched` seems to have chosen the wrong branch of an undeclared patch.

        The sign is that this run has skipped the steps that an earlier run left unfinished.
        """
        strategy = self._strategy
        return isinstance(strategy, UndeclaredPatches) and strategy.should_try_other_branch

    @property
    def is_in_trial(self) -> bool:
        """Whether this run tries the results of `run.patched` that a failed replay has stored."""
        strategy = self._strategy
        return isinstance(strategy, UndeclaredPatches) and strategy.is_in_trial

    def store_next_trial_if_any(self) -> bool:
        """After a failed replay, store other results of `run.patched` for the next replay to try.

        Returns:
            Whether any were stored. If so, the task must be requeued for that replay.
        """
        if not isinstance(self._strategy, UndeclaredPatches):
            return False  # The records show which branch of a declared patch the task has taken.
        if self._state.needed_code_description:
            return False  # The task is known to need other code, so no branch of this code helps.
        return self._strategy.store_next_trial_after_failed_replay()


def answers_except_dropped_patches(record: StepRecord) -> dict[str, bool]:
    """Return a record's results of `run.patched`, without the patches in `dropped_patches`.

    Later code may delete a dropped patch entirely, so a replay need not share its result.
    """
    return {
        patch: answer
        for patch, answer in record.patch_answers.items()
        if record.declared_patches.get(patch) is not PatchStage.DROPPED
    }
