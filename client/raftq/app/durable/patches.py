"""`run.patched`, which chooses between old and new code. See docs/decisions/replays.md.

Each record has the answers that preceded it. True is also recorded as a step, the *marker*, before
the next operation begins, so that older code does not replace an operation that has no record yet.

A task declares all of its patches (`declared_patches.py`) or none of them (`patch_trials.py`).
"""

from abc import ABC, abstractmethod
from typing import Final

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay, StepRecord
from raftq.app.errors import InvalidStep
from raftq.app.tasks.patch_stages import NAME_CHARACTERS_MAX, PatchStage


class Patches(ABC):
    def __init__(self, attempt: DurableAttempt, recorder: StepRecorder, replay: Replay) -> None:
        self._attempt: Final = attempt
        self._recorder: Final = recorder
        self._replay: Final = replay
        self.answers: Final[dict[str, bool]] = {}
        self.unmarked: Final[list[str]] = []
        """The patches that became True after the latest call of a new operation."""
        self.undecidable = ""
        """A patch that a lower version without it may have passed on either branch."""
        self.stages: dict[str, PatchStage] = {}
        self.needed = ""
        """The code to which this run must leave the task, according to the declarations."""

    def answer(self, name: str, *, has_open_operations: bool) -> bool:
        self._check(name)
        return self._answer(name, has_open_operations)

    def _check(self, name: str) -> None:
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
        """Return whether newer code or another trial may reproduce a binding record better."""
        is_newer = record.note.version > self._attempt.version
        has_other_answers = any(
            self.answers.get(name) != answer and record.stages.get(name) is not PatchStage.DROPPED
            for name, answer in record.patches.items()
        )
        is_doubtful = self._is_doubtful(record)
        return (is_newer or has_other_answers or is_doubtful) and self._replay.is_binding(record)

    @abstractmethod
    def _answer(self, name: str, has_open_operations: bool) -> bool: ...

    @abstractmethod
    def _is_doubtful(self, record: StepRecord) -> bool:
        """Return whether code without a patch may have made a record on the other branch."""

    @abstractmethod
    def note_call(self, operation: DurableOperation) -> None:
        """Add the answers to the note of an operation, and put any markers before a new one."""
