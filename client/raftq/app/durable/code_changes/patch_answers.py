"""What the rules for declared and for undeclared patches have in common."""

from abc import ABC, abstractmethod
from typing import Final

from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.tasks.patch_stages import PatchStage


class PatchAnswers(ABC):
    """Chooses the answers of `run.patched` in one run: True for new code, False for old."""

    def __init__(
        self,
        attempt: DurableAttempt,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        outbox: RecordOutbox,
    ) -> None:
        self._attempt: Final = attempt
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._outbox: Final = outbox
        self._unmarked: Final[list[str]] = []
        """The patches that became True, and whose markers the next new operation must record."""
        self.answers: Final[dict[str, bool]] = {}
        """What `run.patched` has returned in this run, by the name of the patch."""
        self.declared: dict[str, PatchStage] = {}
        """The patches that this code declares."""
        self.undecidable_patch_name = ""
        """A patch that a lower version without it may have passed on either branch, or ""."""

    def _has_earlier_run_passed(self) -> bool:
        """Return whether an earlier run got past the point that the task's code has reached."""
        return self._cursor.did_earlier_run_get_further(has_open_operations=bool(self._calls.open))

    @abstractmethod
    def answer(self, name: str) -> bool:
        """Return the answer for a valid call of `run.patched`."""

    @abstractmethod
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether code without a patch may have made a record on the other branch."""

    @abstractmethod
    def annotate(self, operation: DurableOperation) -> None:
        """Add the answers to the note of an operation, and put any markers before a new one."""
