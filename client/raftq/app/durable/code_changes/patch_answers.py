"""What the rules for declared and for undeclared patches have in common."""

from abc import ABC, abstractmethod
from typing import Final, NamedTuple

from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import PATCH_PREFIX


class RecordedAnswer(NamedTuple):
    """What `run.patched` has returned in an earlier run."""

    took_new_branch: bool
    position: int
    """The position of the last record that shows this answer."""


def last_recorded_answer(records: LoadedRecords, patch: str) -> RecordedAnswer | None:
    """Return what `run.patched` has last returned for a patch, or None if no record shows it."""
    record = records.last_record_with_answer(patch)
    if record is None:
        return None
    if patch in record.patch_answers:
        return RecordedAnswer(took_new_branch=record.patch_answers[patch], position=record.position)
    # The record is the patch's marker, which is only stored when `run.patched` returns True.
    return RecordedAnswer(took_new_branch=True, position=record.position)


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
        self._patches_awaiting_marker: Final[list[str]] = []
        """The patches whose new branch this run has taken, and whose markers are not queued yet."""
        self.answers: Final[dict[str, bool]] = {}
        """What `run.patched` has returned in this run, by the name of the patch."""
        self.declared: dict[str, PatchStage] = {}
        """The patches that this code declares."""
        self.patch_with_unknown_branch = ""
        """A patch for which no replay can find out which branch older code has taken, or ""."""

    def _did_earlier_run_get_further(self) -> bool:
        """Return whether an earlier run got past the point that the task's code has reached."""
        return self._cursor.did_earlier_run_get_further(
            has_open_operations=bool(self._calls.open_operations)
        )

    def _queue_markers_before(
        self, operation: DurableOperation, *, optional_if_replay_calls: str
    ) -> None:
        """Queue a marker for each patch whose new branch this run has just taken.

        A marker is the record that `run.patched` has returned True. A replay must repeat that
        `run.patched` call, so code without the patch diverges instead of running the old branch.

        Args:
            operation: The new operation before which the markers are sent.
            optional_if_replay_calls: A replay that calls this step need not call `run.patched`.
        """
        while self._patches_awaiting_marker:
            marker_name = PATCH_PREFIX + self._patches_awaiting_marker.pop(0)
            self._outbox.add_marker(marker_name, operation, optional_if_replay_calls)

    @abstractmethod
    def answer(self, patch: str) -> bool:
        """Return the result of a valid call of `run.patched`."""

    @abstractmethod
    def may_be_from_other_branch(self, record: StepRecord) -> bool:
        """Return whether code without a patch's `if` may have made a record in another branch."""

    @abstractmethod
    def add_answers_and_queue_markers(self, operation: DurableOperation) -> None:
        """Put the results of `run.patched` into an operation's note, and queue any new markers."""
