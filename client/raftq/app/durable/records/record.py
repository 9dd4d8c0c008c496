"""One record of a task, and its kind.

The cluster knows only two kinds of record: completed steps and failed ones. Workers distinguish
more kinds by the notes, so that a new kind needs no new entry version.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from raftq.app.durable.records import notes
from raftq.app.durable.records.notes import Note
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.steps import PATCH_PREFIX, FailedStep, RecordedStep


class RecordKind(Enum):
    """What a record means to a replay."""

    # The cluster stores these as completed steps.
    RESULT = auto()
    """The value of a step, the children of a spawn, or the event that ended a wait."""
    PATCH_MARKER = auto()
    """`run.patched` returned True."""
    OPERATOR_OVERRIDE = auto()
    """An operator let older code continue the task, so no earlier record is checked any more."""

    # It stores these as failures with `is_replayed`, so a replay of their call uses them.
    FAILURE = auto()
    """The operation raised an exception, which every replay raises again."""
    CANCELLATION = auto()
    """The task cancelled the operation, for example with `asyncio.timeout`."""
    FAILED_TRY = auto()
    """One try of a step with `max_attempts` failed. It is counted, but the task never saw it."""

    # It stores these as failures without `is_replayed`, so no replay raises them.
    UNFINISHED = auto()
    """The step was interrupted, or its failure was withdrawn. It may have had an effect, and it
    runs again."""
    MALFORMED_SIGNAL = auto()
    """The signal that ended the wait of this name could not be decoded."""
    PATCH_TRIAL = auto()
    """The answers of `run.patched` to try next; see `code_changes/undeclared_patches.py`."""


_COMPLETED: Final = (RecordKind.RESULT, RecordKind.PATCH_MARKER, RecordKind.OPERATOR_OVERRIDE)
_REPLAYED: Final = (*_COMPLETED, RecordKind.FAILURE, RecordKind.CANCELLATION, RecordKind.FAILED_TRY)


@dataclass(slots=True, eq=False)
class StepRecord:
    """A stored step or failure with its decoded note. `load_record` creates it."""

    kind: RecordKind
    stored: RecordedStep | FailedStep
    note: Note
    is_optional: bool = False
    """Whether the code that made it may never run again, for example the handler of a failure that
    has since been withdrawn."""
    is_required: bool = False
    """Whether every correct replay repeats the call that made it."""
    is_called: bool = False
    """Whether this run has repeated that call."""

    @property
    def name(self) -> str:
        return self.stored.name

    @property
    def position(self) -> int:
        return self.stored.position

    @property
    def is_completed(self) -> bool:
        """Whether the cluster stores it as a completed step, and not as a failure."""
        return self.kind in _COMPLETED

    @property
    def is_replayable(self) -> bool:
        """Whether a call of its name gets this record. Otherwise that call runs again."""
        return self.kind in _REPLAYED

    @property
    def is_cancellation(self) -> bool:
        return self.kind is RecordKind.CANCELLATION

    @property
    def may_be_skipped_by_any_code(self) -> bool:
        """Whether even a replay of unchanged code may omit the call that made it."""
        return self.is_optional or self.note.is_nested_or_threaded

    @property
    def step(self) -> RecordedStep:
        """The stored form of a record for which `is_completed` is True."""
        assert isinstance(self.stored, RecordedStep)
        return self.stored

    @property
    def failure(self) -> FailedStep:
        """The stored form of a record for which `is_completed` is False."""
        assert isinstance(self.stored, FailedStep)
        return self.stored

    @property
    def order(self) -> tuple[int, int]:
        """The key that sorts records in the order in which the task received them.

        The key is usually (position, 0). But a cancellation reaches the task at once, ahead of the
        outcomes that are waiting for their turn. If the task had only received position 2 when the
        cancellation got position 5, the key is (2, 5), which sorts between (2, 0) and (3, 0).
        """
        if self.note.cancellation_moment is None:
            return self.position, 0
        return self.note.cancellation_moment.last_received_position, self.position

    @property
    def patch_answers(self) -> dict[str, bool]:
        """The answers that `run.patched` had given before the call."""
        return self.note.patches or {}

    @property
    def declared_patches(self) -> dict[str, PatchStage]:
        """The patches that the code which made the record declared."""
        return self.note.declared_patches or {}

    def declares_patch(self, patch: str) -> bool:
        """Return whether the code that made this record listed a patch in `@app.durable`."""
        return patch in self.declared_patches


def load_record(stored: RecordedStep | FailedStep) -> StepRecord:
    """Decode the note of a stored step or failure, and decide which kind of record it is."""
    note = notes.decode(stored.note)
    if isinstance(stored, RecordedStep):
        kind = _kind_of_completed_step(note)
    elif stored.is_replayed:  # A replay uses this failure instead of calling the step again.
        kind = _kind_of_replayed_failure(note)
    else:
        kind = _kind_of_unreplayed_failure(stored.name, note)
    return StepRecord(kind, stored, note)


def _kind_of_completed_step(note: Note) -> RecordKind:
    if note.is_patch_marker:
        return RecordKind.PATCH_MARKER
    if note.is_operator_override:
        return RecordKind.OPERATOR_OVERRIDE
    return RecordKind.RESULT


def _kind_of_replayed_failure(note: Note) -> RecordKind:
    if note.is_followed_by_retry:
        return RecordKind.FAILED_TRY
    if note.is_cancellation:
        return RecordKind.CANCELLATION
    return RecordKind.FAILURE


def _kind_of_unreplayed_failure(name: str, note: Note) -> RecordKind:
    """Classify a record that the cluster stores as a failure, but that no replay raises."""
    if name == PATCH_PREFIX:  # The prefix without a patch's name is reserved for trials.
        return RecordKind.PATCH_TRIAL
    if note.malformed_signal_state is not None:
        return RecordKind.MALFORMED_SIGNAL
    return RecordKind.UNFINISHED
