"""`run.patched`, which chooses between old and new code. See docs/decisions/replays.md.

Each record has the answers that preceded it. True is also recorded as a step, the *marker*, before
the next operation begins, so that older code does not replace an operation that has no record yet.

A task declares all of its patches (`declared_patches.py`) or none (`undeclared_patches.py`).
"""

from abc import ABC, abstractmethod
from typing import Final

from raftq.app.durable.recording.outbox import Outbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import NAME_CHARACTERS_MAX, PatchStage

NEXT_TRIAL: Final = Stop("the task is replayed with the other branch of a patch")


class Patches(ABC):
    def __init__(
        self, attempt: DurableAttempt, records: LoadedRecords, cursor: ReplayCursor, outbox: Outbox
    ) -> None:
        self._attempt: Final = attempt
        self._records: Final = records
        self._cursor: Final = cursor
        self._outbox: Final = outbox
        self._unmarked: Final[list[str]] = []
        """The patches that became True after the latest call of a new operation."""
        self.answers: Final[dict[str, bool]] = {}
        """What `run.patched` has returned in this run."""
        self.stages: dict[str, PatchStage] = {}
        """The patches that this code declares."""
        self.undecidable = ""
        """A patch that a lower version without it may have passed on either branch."""
        self.needed_code = ""
        """The code to which this run must leave the task, according to the declarations."""

    def answer(self, name: str, *, has_open_operations: bool) -> bool:
        """Return the result of `run.patched(name)`."""
        self._check_may_ask(name)
        return self._answer(name, has_open_operations)

    def _check_may_ask(self, name: str) -> None:
        """Raise InvalidStep for an invalid name, a lenient task, or a call inside a step."""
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

    def is_from_other_code(self, record: StepRecord) -> bool:
        """Return whether a newer version or another branch may have made a required record."""
        return record.is_required and (
            record.note.version > self._attempt.version
            or self._has_other_answers(record)
            or self._may_be_from_other_branch(record)
        )

    def _has_other_answers(self, record: StepRecord) -> bool:
        """Return whether a record followed an answer that this run has not given."""
        return any(
            self.answers.get(name) != answer
            for name, answer in record.patches.items()
            if record.stages.get(name) is not PatchStage.DROPPED
        )

    @property
    def has_missed_unfinished_steps(self) -> bool:
        """Whether this run's branch has called no unfinished step, and another one still may."""
        return False

    def start_next_trial(self, *, has_diverged: bool = True) -> bool:
        """After a failed replay, choose other answers to try, and return whether there are any."""
        return False

    @abstractmethod
    def _answer(self, name: str, has_open_operations: bool) -> bool:
        """Return the answer for a valid call of `run.patched`."""

    @abstractmethod
    def _may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether code without a patch may have made a record on the other branch."""

    @abstractmethod
    def note_call(self, operation: DurableOperation) -> None:
        """Add the answers to the note of an operation, and put any markers before a new one."""
